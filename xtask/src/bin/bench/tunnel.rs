//! Measures what the tunnel for NimsForest's routes costs, by turning it on and off in one forest of three ssh machines. It
//! needs root, sshd, sudo and wireguard-tools, and wireguard-go if the kernel has no WireGuard.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Instant;

use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::ssh::SimulatedSshMachines;
use forest_tests::wait::{round_count, wait_until};
use forest_tests::{http, nats, nimsforest};
use serde_json::{Value, json};

use crate::build::builds_to_compare;
use crate::queue::measure_task_rate;
use crate::ssh_latency::time;

const RUNS: u64 = 3;
const MESSAGE_BYTES: usize = 256 << 10;
const STREAM_MEBIBYTES: u32 = 128;
const MACHINES: [usize; 3] = [1, 2, 3];

pub(crate) fn run() -> anyhow::Result<()> {
    let device = if Path::new("/sys/module/wireguard").exists() { "the kernel" } else { "wireguard-go" };
    println!("== NimsForest on three nodes, with WireGuard from {device}");
    let build = builds_to_compare().remove(0);
    let morpheus = build.morpheus_binary().canonicalize()?.display().to_string();
    let machines = SimulatedSshMachines::without_config(MACHINES.len());

    // The fake runs the standby binary as its embedded server. The real program ignores the variable.
    let variable = "FAKE_NIMSFOREST_NATS_SERVER";
    let run_morpheus = |line: &str| {
        time(&machines, "env", &format!("{variable}=/opt/nimsforest/bin/nats-server {morpheus} {line} --yes"))
    };
    run_morpheus(&format!(
        "plant ssh m1 m2 m3 --name grove --agent-binary {} --forest-binary {} --standby-binary {} --env {variable}",
        build.agent_binary().canonicalize()?.display(),
        nimsforest::binary().display(),
        nats::oldest_supported().display()
    ))?;

    for round in 0..round_count(RUNS, RUNS) {
        for is_encrypted in [true, false] {
            let spec =
                format!("name: grove\nengine: {{ kind: nimsforest, encrypt_routes: {is_encrypted} }}\n");
            fs::write(machines.path("grove.yaml"), spec)?;
            run_morpheus("apply -f grove.yaml")?;
            if !is_encrypted {
                for n in MACHINES {
                    machines.renew_wireguard(n);
                }
            }
            wait_until("the forest is healthy", || run_morpheus("status grove").ok());

            let connect = || BlockingJetStreamTestClient::connect(&[(Ipv4Addr::LOCALHOST, 4222).into()]);
            let client = machines.network.in_namespace(MACHINES[0] + 1, connect);
            let tasks = measure_task_rate(&client)?;
            let label = if is_encrypted { "tunnel" } else { "plain" };
            let copy = measure_copy_rate(&machines, &client, &format!("{label}-{round}"))?;
            println!("  {label:<6}: {tasks:.0} tasks a second; a replica is copied at {copy:.1} MiB/s");
        }
    }
    Ok(())
}

/// Returns the mebibytes a second at which the new stream `name` gets its second replica.
fn measure_copy_rate(
    machines: &SimulatedSshMachines,
    client: &BlockingJetStreamTestClient,
    name: &str,
) -> anyhow::Result<f64> {
    let count = (usize::try_from(STREAM_MEBIBYTES)? << 20) / MESSAGE_BYTES;
    let config = |replicas: u8| json!({"name": name, "num_replicas": replicas});
    client.request(&format!("STREAM.CREATE.{name}"), &config(1));
    client.run(async |jetstream| {
        for _ in 0..count {
            let payload: Vec<u8> = rand::random_iter().take(MESSAGE_BYTES).collect();
            jetstream.publish(name.to_owned(), payload.into()).await?.await?;
        }
        anyhow::Ok(())
    })?;

    // The leader can report a new replica as current before it has the messages.
    let started_at = Instant::now();
    client.request(&format!("STREAM.UPDATE.{name}"), &config(2));
    wait_until("two nodes have all messages", || {
        let complete =
            MACHINES.into_iter().filter(|n| count_messages(machines, *n, name) == Some(json!(count)));
        (complete.count() == 2).then_some(())
    });
    Ok(f64::from(STREAM_MEBIBYTES) / started_at.elapsed().as_secs_f64())
}

/// Returns the number of messages in the replica of the stream `name` on machine `n`.
fn count_messages(machines: &SimulatedSshMachines, n: usize, name: &str) -> Option<Value> {
    let get = || http::get((Ipv4Addr::LOCALHOST, 8222).into(), "/jsz?streams=true");
    let jsz: Value = serde_json::from_str(&machines.network.in_namespace(n + 1, get).ok()?.body).ok()?;
    let mut streams = jsz["account_details"]
        .as_array()?
        .iter()
        .filter_map(|account| account["stream_detail"].as_array())
        .flatten();
    streams.find(|stream| stream["name"] == name).map(|stream| stream["state"]["messages"].clone())
}
