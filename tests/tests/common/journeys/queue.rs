//! The steps that kill and stop NimsForest while events wait for it. Only the fake can answer chats, so with the real
//! NimsForest the backlog has only payments.

use std::fs;
use std::ops::Range;
use std::time::Instant;

use forest_tests::client::publish_with_retry;
use forest_tests::cloud::cli_host::run_command;
use forest_tests::nimsforest::shop::{self, Webhook};
use forest_tests::nimsforest::{self, HumusTaskCounter, MAX_REPEATED_EVENTS, publish_burst};
use forest_tests::process;
use forest_tests::wait::{WAIT_TIMEOUT, wait_for_value, wait_until};
use futures::StreamExt as _;
use rustix::process::Signal;
use serde_json::Value;
use tokio::time::timeout;

use super::agreement::{Journey, doctor_findings};
use super::deploy::wait_until_in_soil;
use super::external::node_with_role;
use super::forest::JourneyForest;
use super::webhooks::{DeployedShop, assert_every_webhook_runs_once, wait_for_replies};

/// Sends chats of three seconds each, and returns those that were sent.
fn send_slow_chats(forest: &JourneyForest, shop: &DeployedShop, chats: Range<u64>) -> Range<u64> {
    let chats = if nimsforest::is_fake() { chats } else { 0..0 };
    shop.send_chats(forest, chats.clone(), "DELAY=3");
    chats
}

fn nimsforest_pid(forest: &JourneyForest) -> u32 {
    serde_json::from_value(forest.health(&node_with_role(forest, "active"))["engine"]["pid"].take()).unwrap()
}

/// Leaves the nim with eight copies.
pub(super) fn copies_answer_several_chats_at_once_and_each_in_order(journey: &mut Journey) {
    let forest = &journey.forest;
    let shop = DeployedShop::open(forest);
    let chats = send_slow_chats(forest, &shop, 10..18);
    if !chats.is_empty() {
        let names_setting = |line| forest.run(line).stdout.contains("engine.nims.chat.copies");
        wait_until("`grow` names the setting", || names_setting("grow grove").then_some(()));
    }

    journey.forest.nim_copies = 8;
    let forest = &journey.forest;
    let shop = DeployedShop::open(forest);
    let spec = forest.run_ok("export grove").to_string();
    assert!(spec.contains(shop::CHAT_FIELD), "{spec}");
    assert_eq!(wait_for_replies(forest, chats.clone()), Vec::from_iter(chats.clone()));
    if chats.is_empty() {
        return;
    }

    let client = forest.connect();
    let mut answers = client.run(async |js| js.client().subscribe("song.telegram.reply").await.unwrap());
    let post = shop.poster(forest, &forest.nodes()[0]);
    let sent = [(1, "DELAY=6"), (1, "second"), (2, "DELAY=1"), (2, "second"), (1, "third")];
    for (chat, text) in sent {
        post(Webhook::chat(chat, text));
    }

    let texts = sent.map(|_| {
        let answer = client.run(async |_| timeout(WAIT_TIMEOUT, answers.next()).await.unwrap().unwrap());
        let leaf: Value = serde_json::from_slice(&answer.payload).unwrap();
        format!("{} {}", leaf["data"]["chat_id"].as_str().unwrap(), leaf["data"]["text"].as_str().unwrap())
    });
    assert_eq!(texts, ["2 DELAY=1", "2 second", "1 DELAY=6", "1 second", "1 third"]);
    client.run(async move |_| drop(answers));
}

pub(super) fn kill_loses_no_event(journey: &mut Journey) {
    let forest = &journey.forest;
    let shop = DeployedShop::open(forest);
    let first_chat = 1000 * forest.nodes().len() as u64;
    let chats = send_slow_chats(forest, &shop, first_chat..first_chat + 20);
    let payments = publish_burst(&forest.connect(), 3000);

    process::signal(nimsforest_pid(forest), Signal::KILL);

    let read_notes = || forest.run("doctor grove").json()["notes"].take();
    wait_for_value("doctor names the exit", read_notes, |it| it.to_string().contains("signal 9"));
    wait_until_in_soil(forest, &payments);
    let replies = wait_for_replies(forest, chats.clone());

    let client = forest.connect();
    let mut tasks = HumusTaskCounter::default();
    wait_until("HUMUS is readable", || tasks.refresh(&client).then_some(()));
    let repeated_chats = replies.len() - chats.count();
    println!("kill -9: {} payments and {repeated_chats} chats were repeated", tasks.duplicates(&payments));
    assert!(tasks.duplicates(&payments) <= MAX_REPEATED_EVENTS && repeated_chats <= forest.nim_copies);
}

pub(super) fn planned_stops_repeat_nothing_and_wait_for_no_backlog(journey: &mut Journey) {
    let forest = &journey.forest;
    let shop = DeployedShop::open(forest);
    let sender = shop.start_payments(forest, 10);
    let chats = send_slow_chats(forest, &shop, 100..160);
    let waiting = || forest.stream_info("RIVER")["state"]["messages"].as_u64().unwrap();

    let pid = nimsforest_pid(forest);
    let promote = format!("node promote grove {} --timeout 5m", node_with_role(forest, "standby").id);
    let started_at = Instant::now();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            wait_until("NimsForest has stopped", || (!process::is_running(pid)).then_some(()));
            println!("NimsForest stopped {:.1?} after the command began", started_at.elapsed());
        });
        forest.run_ok(&promote);
    });
    assert!(waiting() >= (chats.end - chats.start) / 2, "the command has waited for the backlog");

    let script = format!("{}-- The second version.\n", shop::SCRIPT);
    fs::write(forest.home().join("shop/body.lua"), script).unwrap();
    run_command(forest.command("apply -f spec.yaml --timeout 5m").envs(shop::VARIABLES)).assert_exit_code(0);
    forest.run_ok("node restart grove --timeout 5m");

    assert_every_webhook_runs_once(forest, sender);
    assert_eq!(wait_for_replies(forest, chats.clone()), Vec::from_iter(chats), "a chat got several replies");
}

pub(super) fn undecodable_event_is_parked_until_it_is_discarded(journey: &mut Journey) {
    let forest = &journey.forest;
    forest.connect().run(async |js| publish_with_retry(&js, "river.general.canary", "not JSON").await);

    let is_parked = |finding: &Value| finding["reason"] == "nimsforest_events_parked";
    let finding =
        wait_until("doctor names the event", || doctor_findings(forest).into_iter().find(is_parked));
    assert!(finding["next"].as_str().unwrap().contains("`morpheus queue show grove`"), "{finding:#}");
    let shown = forest.run_ok("queue show grove");
    let event = &shown["events"][0];
    assert!(event["body"] == "not JSON" && event["subject"] == "river.general.canary", "{shown:#}");

    assert_eq!(forest.run("queue replay grove --id 999999").json()["error"]["reason"], "event_unknown");
    assert_eq!(
        forest.run_ok(&format!("queue replay grove --id {}", event["id"].as_str().unwrap()))["count"],
        1
    );
    let list = || forest.run_ok("queue list grove --state parked")["events"][0]["id"].take();
    wait_for_value("the event is parked again", list, |id| id.is_string() && *id != event["id"]);

    assert_eq!(forest.run_ok("queue discard grove")["count"], 1);
    wait_for_value("the finding has ended", || doctor_findings(forest), |all| !all.iter().any(is_parked));
}
