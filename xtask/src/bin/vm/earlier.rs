//! A node of a release whose agent mounted the share itself and whose servers were root's: taken over by the agent and
//! the units of today. The engine is not restarted for that; its next start is another user's, with all messages.
//!
//! `FOREST_VM_EARLIER` names the forest-agent of such a release; without it today's plays its part, under the unit of then.

use std::fs;
use std::time::Duration;

use crate::machines::Guest;
use anyhow::{Context, ensure};
use async_nats::jetstream::stream;
use forest_tests::client::Client;

use crate::stage::{Stage, saw};
use crate::unit::{confined, property, shared};

/// The unit as that release had it.
const UNIT: &str = include_str!("../../../vm/earlier.service");
const MESSAGES: u64 = 400;
/// Longer than systemd waits for a start.
const START: Duration = Duration::from_secs(120);

pub(super) fn play(stage: &mut Stage, guests: &mut Vec<Guest>) -> anyhow::Result<()> {
    guests.push(stage.planted(1, &stage.plan(1))?);
    let guest = &mut guests[0];
    guest.healthy()?;
    guest.booted()?;
    as_it_was(stage, guest)?;
    publish(guest)?;
    let before = engine(guest)?;
    ensure!(before.ends_with(" 0"), "the engine of then is root's: {before}");
    saw("before, the engine's pid and user", &before);

    // As `forest-agent upgrade` does it.
    guest.sh("mv /usr/local/bin/today /usr/local/bin/forest-agent && systemctl reload forest-agent")?;
    guest.healthy()?;
    ensure!(engine(guest)? == before, "{before} became {}", engine(guest)?);
    saw("today's agent under the unit of then", "healthy, with the same engine");
    let agent = property(guest, "MainPID")?;
    saw("install", guest.sh("forest-agent install")?);
    guest.wait("an agent runs by the unit of today", |guest| {
        let another = property(guest, "MainPID")? != agent && property(guest, "SubState")? == "running";
        Ok(another.then_some(()))
    })?;
    guest.healthy()?;
    ensure!(engine(guest)? == before, "{before} became {}", engine(guest)?);
    saw("the agent under the unit of today", "healthy, with the same engine");

    guest.sh("forest-agent restart")?;
    confined(guest)?;
    ensure!(messages(guest)? == MESSAGES, "{} of {MESSAGES} messages are left", messages(guest)?);
    guest.reboot()?;
    guest.healthy()?;
    confined(guest)?;
    shared(guest)?;
    ensure!(messages(guest)? == MESSAGES, "{} of {MESSAGES} messages are left", messages(guest)?);
    saw("messages after the engine's restart, and after a reboot", MESSAGES);
    hung(stage, guest)
}

/// Takes out what is new since, and lets everything be root's, in closed directories.
fn as_it_was(stage: &Stage, guest: &mut Guest) -> anyhow::Result<()> {
    let earlier = std::env::var_os("FOREST_VM_EARLIER").map_or_else(|| stage.agent(), Into::into);
    stage.lab.storage.put("bin/earlier", &fs::read(&earlier)?)?;
    saw("the earlier agent", earlier.display());
    guest.sh("mv /usr/local/bin/forest-agent /usr/local/bin/today && \
         install -m 755 /mnt/forest/bin/earlier /usr/local/bin/forest-agent")?;
    guest.sh("systemctl stop forest-agent forest-share.socket forest-share.service; umount /mnt/forest")?;
    guest.sh(
        "rm /etc/systemd/system/forest-share.* /etc/sysusers.d/nimsforest.conf; rm -r /var/lib/nimsforest/home; \
         userdel nimsforest; chown -R root:root /var/lib/nimsforest /var/lib/forest-agent; \
         chmod 700 /opt/nimsforest /opt/nimsforest/bin /var/lib/nimsforest /var/lib/forest-agent /run/forest-agent",
    )?;
    guest.sh_with("cat >/etc/systemd/system/forest-agent.service", UNIT)?;
    guest.sh("systemctl daemon-reload; systemctl start forest-agent")?;
    guest.healthy().map(drop)
}

/// Pid and user of the engine; not of one that only tests a configuration.
fn engine(guest: &Guest) -> anyhow::Result<String> {
    guest.sh("ps -eo pid=,uid=,args= | awk '/[n]ats-server -c .*nats-server.conf$/ { print $1, $2 }'")
}

fn publish(guest: &Guest) -> anyhow::Result<()> {
    let _tunnel = guest.forward(4222)?;
    let client = Client::connect(&["127.0.0.1:4222".parse()?]);
    client.run(|js| async move {
        let name = "orders".to_owned();
        js.create_stream(stream::Config { name, ..stream::Config::default() }).await?;
        for number in 0..MESSAGES {
            js.publish("orders", number.to_string().into()).await?.await?;
        }
        Ok(())
    })
}

fn messages(guest: &Guest) -> anyhow::Result<u64> {
    let _tunnel = guest.forward(4222)?;
    let client = Client::connect(&["127.0.0.1:4222".parse()?]);
    client.run(|js| async move { Ok(js.get_stream("orders").await?.cached_info().state.messages) })
}

/// A share that is mounted and silent: the agent's start, which makes a view of all mounts, is not held up by it.
fn hung(stage: &Stage, guest: &mut Guest) -> anyhow::Result<()> {
    let (agent, engine_before) = (property(guest, "MainPID")?, engine(guest)?);
    stage.lab.storage.reachable(false)?;
    guest.until_health("the share is missed", |health| {
        health["checks"]["share:mounted"][0]["status"] == "warn"
    })?;
    let begun = std::time::Instant::now();
    guest.sh(&format!("kill -KILL {agent}"))?;
    guest.wait("another agent runs", |guest| {
        let another = property(guest, "MainPID")? != agent && property(guest, "SubState")? == "running";
        Ok(another.then_some(()))
    })?;
    saw("an agent started beside a silent share", format!("{:.1} s", begun.elapsed().as_secs_f32()));
    ensure!(begun.elapsed() < START, "it took too long");
    ensure!(engine(guest)? == engine_before, "the engine was restarted");
    stage.lab.storage.reachable(true)?;
    guest.healthy().context("once the share answers again").map(drop)
}
