//! The step in which the work of NimsForest fails: its outside services, its scripts and its payloads. It runs with the real
//! NimsForest too.

use std::fs;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use forest_tests::chat_services::{API_KEY, BOT_TOKEN, ChatServices};
use forest_tests::cloud::CapturedCommandOutput;
use forest_tests::cloud::cli_host::run_command;
use forest_tests::fake_nimsforest::{AI_STATUS_FILE, TELEGRAM_DOWN_FILE, WRONG_API_KEY};
use forest_tests::nimsforest::shop::{self, Webhook};
use forest_tests::nimsforest::{self, HumusTaskCounter, NimsforestEventLog};
use forest_tests::wait::{sleep_poll_intervals, wait_for_value, wait_until};
use forest_tests::webhook::WebhookReceiver;
use serde_json::{Value, json};

use super::agreement::{Journey, doctor_findings};
use super::commands::grow_to_three_nodes;
use super::external::node_with_role;
use super::forest::{JourneyForest, OPERATOR_HOST};
use super::webhooks::{DeployedShop, assert_every_webhook_runs_once};
use crate::common::schema::assert_matches_schema;

const OUTAGE: Duration = Duration::from_mins(2);
/// With ten seconds each, they outlast the time after which a tree without progress is restarted.
const SLOW_EVENTS: u64 = 31;

const SLOW_PARTS: &str = "sources:
  slow: { type: http_webhook, path: /slow, publishes: river.slow, secret: \"${SHOP_SECRET}\" }
";
const SLOW_TREE: &str = "trees:\n  slow: { watches: river.slow, publishes: slow.done, script: slow.lua }\n";
const SLOW_SCRIPT: &str = "function process(input)\n  os.execute(\"sleep 10\")\n  return input.body\nend\n";
const FRAGILE_SCRIPT: &str = r#"function process(input)
  if input.body.throw then error("no currency") end
  if input.body.skip then return end
  if input.body.kill then os.execute("kill -9 $PPID") end
  return input.body
end
"#;
const CORRECTED_SCRIPT: &str =
    "function process(input)\n  input.body.amount = tonumber(input.body.amount)\n  return input.body\nend\n";
const THROWING_SCRIPT: &str = "function process(input)\n  error(\"a typing error\")\nend\n";
const FORGETFUL_SCRIPT: &str = "function process(input)\n  local body = input.body\nend\n";
const PROMPT: &str =
    "{{.message.text}}\n{\"platform\": \"telegram\", \"chat_id\": \"{{.message.chat.id}}\"}\n";
const REPLY_SCRIPT: &str = "function process(input)
  if input.response then return json.decode(input.response:match(\"{.*}\")) end
  return input
end
";

pub(super) fn failed_work_is_kept_tried_again_and_shown(journey: &mut Journey) {
    let app = FragileShop::deploy(&journey.forest);
    outages_lose_no_chat_and_delay_no_other_tree(&journey.forest, &app);
    wrong_key_is_not_resolved_until_it_is_corrected(&journey.forest, &app);
    only_the_event_that_gets_nimsforest_killed_is_parked(&journey.forest, &app);
    ignored_event_and_lost_task_are_shown(&journey.forest, &app);
    failed_payments_are_parked_and_replayed(&journey.forest, &app);

    grow_to_three_nodes(journey);
    let forest = &journey.forest;
    app.trust_services(forest);
    counts_and_refusals_survive_a_switchover(forest, &app);
    failing_deployment_is_rolled_back(forest, &app);
    deployment_that_ignores_every_event_is_warned_of(forest, &app);
}

pub(super) fn failed_work_of_eight_copies_is_kept_too(journey: &mut Journey) {
    journey.forest.nim_copies = 8;
    failed_work_is_kept_tried_again_and_shown(journey);
}

/// The shop with scripts that fail on request, a slow tree, and notifications.
struct FragileShop {
    shop: DeployedShop,
    receiver: WebhookReceiver,
    /// The services of the real NimsForest. The fake has its own.
    services: Option<ChatServices>,
}

impl FragileShop {
    fn deploy(forest: &JourneyForest) -> Self {
        let network = forest.network();
        let app = Self {
            shop: DeployedShop::open(forest),
            receiver: WebhookReceiver::start(
                network.listen(OPERATOR_HOST, (network.address(OPERATOR_HOST), 0)),
            ),
            services: (!nimsforest::is_fake()).then(|| ChatServices::start(forest.cloud())),
        };
        app.trust_services(forest);

        let config = fs::read_to_string(path(forest, "forest.yaml")).unwrap();
        let config = config.replace("sources:\n", SLOW_PARTS).replace("trees:\n", SLOW_TREE);
        let config = config.replace("bot_token: unused", &format!("bot_token: \"{BOT_TOKEN}\""));
        let config = config.replace("song.incoming, script: body.lua", "song.incoming, script: chat.lua");
        for (name, text) in [
            ("forest.yaml", config.as_str()),
            ("slow.lua", SLOW_SCRIPT),
            ("chat.lua", shop::SCRIPT),
            ("chat.md", PROMPT),
            ("reply.lua", REPLY_SCRIPT),
        ] {
            fs::write(path(forest, name), text).unwrap();
        }
        store_key(forest, API_KEY);
        app.deploy_script(forest, "body.lua", FRAGILE_SCRIPT).assert_exit_code(0);
        app
    }

    fn trust_services(&self, forest: &JourneyForest) {
        self.services.iter().for_each(|services| services.install_root(forest.cloud()));
    }

    fn deploy_script(&self, forest: &JourneyForest, name: &str, script: &str) -> CapturedCommandOutput {
        fs::write(path(forest, name), script).unwrap();
        let keys = shop::spec_keys().replace("env: [", "env: [ANTHROPIC_API_KEY, ");
        let mut apply =
            forest.apply_command(&format!("{keys}\nnotify: {{ url: \"{}\" }}", self.receiver.url));
        run_command(apply.envs(shop::VARIABLES).env("ANTHROPIC_API_KEY", API_KEY))
    }

    fn post(&self, forest: &JourneyForest, webhooks: impl IntoIterator<Item = Webhook>) {
        webhooks.into_iter().for_each(self.shop.poster(forest, &node_with_role(forest, "active")));
    }

    /// Makes the AI service answer with `status`, and Telegram fail every connection if it `is_down`.
    fn set_faults(&self, forest: &JourneyForest, status: Option<u16>, is_down: bool) {
        if let Some(services) = &self.services {
            let mut state = services.state();
            state.is_telegram_down = is_down;
            state.ai_status = status;
            return;
        }
        let dir = forest.data_dir(&node_with_role(forest, "active"));
        fs::write(dir.join(TELEGRAM_DOWN_FILE), is_down.to_string()).unwrap();
        fs::write(dir.join(AI_STATUS_FILE), status.map(|status| status.to_string()).unwrap_or_default())
            .unwrap();
    }

    /// Waits until each of `chats` has a reply, and returns the chat of each reply in their order. Copies of a nim
    /// keep no order between chats, so their replies are sorted.
    fn wait_for_replies(&self, forest: &JourneyForest, chats: &Range<u64>) -> Vec<u64> {
        let logs: Vec<_> =
            forest.nodes().iter().map(|node| forest.data_dir(node).join("fake-nimsforest.jsonl")).collect();
        let read_replies = || {
            let mut replies: Vec<u64> = match &self.services {
                Some(services) => {
                    services.state().replies.iter().map(|(chat, _)| chat.parse().unwrap()).collect()
                }
                None => logs.iter().flat_map(|log| NimsforestEventLog::read(log).replied_chats()).collect(),
            };
            replies.retain(|chat| chats.contains(chat));
            if forest.nim_copies > 1 {
                replies.sort_unstable();
            }
            replies
        };
        wait_for_value("each chat has a reply", read_replies, |all| {
            chats.clone().all(|chat| all.contains(&chat))
        })
    }

    /// Returns the notifications about NimsForest.
    fn alerts(&self) -> Vec<String> {
        self.receiver.summary().into_iter().filter(|alert| alert.contains(" nimsforest_")).collect()
    }

    #[track_caller]
    fn wait_for_alerts(&self, expected: &[&str]) {
        wait_for_value("the owner is notified", || self.alerts(), |alerts| alerts.len() >= expected.len());
        assert_eq!(self.alerts(), expected);
    }
}

fn path(forest: &JourneyForest, name: &str) -> PathBuf {
    forest.home().join("shop").join(name)
}

fn store_key(forest: &JourneyForest, key: &str) {
    run_command(forest.command("env grove ANTHROPIC_API_KEY").env("ANTHROPIC_API_KEY", key))
        .assert_exit_code(0);
}

fn payment(number: u64, fields: &Value) -> Webhook {
    let mut body = json!({"customer_id": format!("cus_{number}"), "amount": 25, "currency": "eur"});
    body.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    Webhook::new("/shop", &body.to_string())
}

fn events(forest: &JourneyForest) -> Value {
    forest.health(&node_with_role(forest, "active"))["nimsforest_events"].take()
}

fn list(forest: &JourneyForest, flags: &str) -> Vec<Value> {
    let output = forest.run_ok(&format!("queue list grove --limit 1000 {flags}"));
    assert_matches_schema("queue", &output);
    output["events"].as_array().unwrap().clone()
}

/// Waits until each of `payments` has a task, and returns the number of further ones.
fn wait_for_tasks(forest: &JourneyForest, payments: &[u64]) -> usize {
    let client = forest.connect();
    let mut tasks = HumusTaskCounter::default();
    wait_until("each payment has a task", || {
        (tasks.refresh(&client) && tasks.missing(payments).is_empty()).then_some(())
    });
    tasks.duplicates(payments)
}

/// Lets a fault that began at `start` last for `duration`.
fn let_last(start: Instant, duration: Duration) {
    while start.elapsed() < duration {
        sleep_poll_intervals(10);
    }
}

fn outages_lose_no_chat_and_delay_no_other_tree(forest: &JourneyForest, app: &FragileShop) {
    let node = node_with_role(forest, "active");
    let pid = || forest.health(&node)["engine"]["pid"].take();
    let first_pid = pid();
    app.post(forest, (0..SLOW_EVENTS).map(|_| Webhook::new("/slow", "{}")));
    let payments = app.shop.start_payments(forest, 2);

    app.set_faults(forest, Some(529), false);
    let started_at = Instant::now();
    let chats = 1..41;
    app.shop.send_chats(forest, chats.clone(), "hello");
    app.wait_for_alerts(&["firing nimsforest_ai_unavailable"]);
    let alert = app.receiver.state().messages.last().unwrap()["text"].to_string();
    assert!(alert.contains("40 waiting events") && alert.contains("529"), "{alert}");
    let_last(started_at, OUTAGE);

    app.set_faults(forest, None, true);
    let_last(started_at, OUTAGE * 2);
    let waiting = list(forest, "--state waiting --source telegram");
    let error = waiting[0]["error"].to_string();
    assert!(
        waiting.len() == 40 && error.contains("Telegram is unavailable") && !error.contains(BOT_TOKEN),
        "{error}"
    );
    assert_every_webhook_runs_once(forest, payments);

    app.set_faults(forest, None, false);
    assert_eq!(app.wait_for_replies(forest, &chats), Vec::from_iter(chats));
    let log = fs::read_to_string(forest.state_dir(&node).join("log/engine.log")).unwrap();
    let answers = log.lines().filter(|line| line.contains("[Nim:chat") && line.contains("] Dropped leaf to"));
    assert_eq!(answers.count(), 40, "an answer was paid for twice");

    let mut alerts = wait_for_value("both outages are resolved", || app.alerts(), |alerts| alerts.len() >= 4);
    alerts.sort_by_key(|alert| alert.contains("telegram"));
    let expected = ["ai", "telegram"]
        .map(|it| ["firing", "resolved"].map(|status| format!("{status} nimsforest_{it}_unavailable")));
    assert_eq!(alerts, expected.concat());

    let count_slow = || list(forest, "--state finished --source slow").len() as u64;
    wait_for_value("the slow tree has finished", count_slow, |count| *count == SLOW_EVENTS);
    assert_eq!(pid(), first_pid);
    assert_eq!(app.alerts().len(), 4);
    app.receiver.state().messages.clear();
}

fn wrong_key_is_not_resolved_until_it_is_corrected(forest: &JourneyForest, app: &FragileShop) {
    let set_key = |key: &str| {
        store_key(forest, key);
        forest.run_ok("node restart grove --timeout 5m");
    };
    set_key(WRONG_API_KEY);
    app.shop.send_chats(forest, 50..52, "hello");
    app.wait_for_alerts(&["firing nimsforest_ai_unavailable"]);
    let finding = doctor_findings(forest).remove(0);
    assert!(finding["next"].to_string().contains("`morpheus env grove ANTHROPIC_API_KEY`"), "{finding:#}");

    forest.run_ok("node restart grove --timeout 5m");
    let_last(Instant::now(), Duration::from_secs(100));
    assert_eq!(app.alerts().len(), 1);

    set_key(API_KEY);
    assert_eq!(app.wait_for_replies(forest, &(50..52)), [50, 51]);
    app.wait_for_alerts(&["firing nimsforest_ai_unavailable", "resolved nimsforest_ai_unavailable"]);
}

fn only_the_event_that_gets_nimsforest_killed_is_parked(forest: &JourneyForest, app: &FragileShop) {
    app.post(forest, [payment(1, &json!({"kill": true}))]);

    let list_parked = || forest.run("queue list grove --state parked").json()["events"].take();
    let parked = wait_for_value("the event is parked", list_parked, |parked| parked[0].is_object());
    assert_eq!(parked[0]["cause"], "exits", "{parked:#}");

    app.post(forest, [Webhook::payment(2)]);
    wait_for_tasks(forest, &[2]);
    assert_eq!(
        forest.run_ok(&format!("queue discard grove --id {}", parked[0]["id"].as_str().unwrap()))["count"],
        1
    );
}

fn ignored_event_and_lost_task_are_shown(forest: &JourneyForest, app: &FragileShop) {
    app.post(
        forest,
        [payment(3, &json!({"skip": true})), payment(4, &json!({"customer_id": "a@example.org"}))],
    );

    let show = || forest.run_ok("queue show grove --state ignored")["events"].take();
    let ignored = wait_for_value("the event is ignored", show, |ignored| ignored[0].is_object());
    assert!(
        ignored[0]["source"] == "shop" && ignored[0]["body"].to_string().contains("cus_3"),
        "{ignored:#}"
    );

    let is_lost = |finding: &Value| finding["reason"] == "nimsforest_write_lost";
    let finding = wait_until("doctor names the task", || doctor_findings(forest).into_iter().find(is_lost));
    assert!(finding.to_string().contains("invalid key"), "{finding:#}");
}

fn failed_payments_are_parked_and_replayed(forest: &JourneyForest, app: &FragileShop) {
    let numbers = Vec::from_iter(1000..2000);
    let fields = |number: u64| match number % 100 {
        17 => json!({"throw": true}),
        63 => json!({"amount": "25.00"}),
        _ => json!({}),
    };
    // They arrive faster than NimsForest takes them, so most batches are full.
    let post = app.shop.poster(forest, &node_with_role(forest, "active"));
    std::thread::scope(|scope| {
        for part in numbers.chunks(125) {
            scope.spawn(|| part.iter().for_each(|number| post(payment(*number, &fields(*number)))));
        }
    });

    let (good, bad): (Vec<_>, Vec<_>) = numbers.iter().partition(|number| fields(**number) == json!({}));
    assert_eq!(wait_for_tasks(forest, &good), 0);
    let show = || forest.run_ok("queue show grove --limit 100")["events"].as_array().unwrap().clone();
    let parked = wait_for_value("the others are parked", show, |parked| parked.len() >= bad.len());
    assert_eq!(parked.len(), bad.len());
    for number in bad {
        let event =
            parked.iter().find(|event| event["body"].to_string().contains(&format!("cus_{number}"))).unwrap();
        let error = if number % 100 == 17 { "no currency" } else { "failed to unmarshal payment" };
        assert!(event["error"].to_string().contains(error), "{event:#}");
    }

    let counts_all = |finding: &Value| finding.to_string().contains("20 parked events");
    let finding = wait_until("doctor counts them", || doctor_findings(forest).into_iter().find(counts_all));
    assert!(finding["next"].to_string().contains("`morpheus queue replay grove`"), "{finding:#}");
    app.deploy_script(forest, "body.lua", CORRECTED_SCRIPT).assert_exit_code(0);
    assert_eq!(forest.run_ok("queue replay grove")["count"], 20);
    assert_eq!(wait_for_tasks(forest, &numbers), 0);
}

fn counts_and_refusals_survive_a_switchover(forest: &JourneyForest, app: &FragileShop) {
    let node = node_with_role(forest, "standby");
    let forged = Webhook::payment(0).with_header("x-signature-256", "sha256=00");
    app.shop.post(forest, &node, forged).unwrap_err();
    let is_idle = |events: &Value| events["waiting"] == 0 && events["refusing_sources"]["shop"].is_object();
    let before = wait_for_value("the refusal is counted", || events(forest), is_idle);
    assert!(
        before["finished"]["count"].as_u64() > Some(1000) && before["finished"]["ignored"] == 1,
        "{before:#}"
    );

    forest.run_ok(&format!("node promote grove {} --timeout 5m", node.id));

    let after = wait_for_value("the new node counts", || events(forest), is_idle);
    assert_eq!(after["finished"], before["finished"]);
    assert_eq!(after["refusing_sources"]["shop"]["status"], 401);
}

/// Runs `work` while a chat is sent every second, and returns its result and the chats.
fn under_chats<T>(
    forest: &JourneyForest,
    app: &FragileShop,
    first: u64,
    work: impl FnOnce() -> T,
) -> (T, Range<u64>) {
    let is_done = AtomicBool::new(false);
    let post = app.shop.poster(forest, &forest.nodes()[0]);
    std::thread::scope(|scope| {
        let sender = scope.spawn(|| {
            let mut next = first;
            // The limit ends the thread if `work` panics.
            while !is_done.load(Ordering::Relaxed) && next < first + 300 {
                let sent_at = Instant::now();
                post(Webhook::chat(next, "hello"));
                next += 1;
                let_last(sent_at, Duration::from_secs(1));
            }
            first..next
        });
        app.wait_for_replies(forest, &(first..first + 1));
        let result = work();
        is_done.store(true, Ordering::Relaxed);
        (result, sender.join().unwrap())
    })
}

fn failing_deployment_is_rolled_back(forest: &JourneyForest, app: &FragileShop) {
    let (output, chats) =
        under_chats(forest, app, 1000, || app.deploy_script(forest, "chat.lua", THROWING_SCRIPT));

    let error = output.assert_exit_code(1).json()["error"].to_string();
    for part in ["tree chat-parser", "a typing error", "rolled back", "`morpheus queue replay grove`"] {
        assert!(error.contains(part), "{error}");
    }
    assert!(forest.run_ok("queue replay grove")["count"].as_u64() >= Some(3));

    let mut replies = app.wait_for_replies(forest, &chats);
    replies.sort_unstable();
    assert_eq!(replies, Vec::from_iter(chats));
}

fn deployment_that_ignores_every_event_is_warned_of(forest: &JourneyForest, app: &FragileShop) {
    let (output, chats) =
        under_chats(forest, app, 2000, || app.deploy_script(forest, "chat.lua", FORGETFUL_SCRIPT));
    let output = output.assert_exit_code(0);
    assert!(output.stderr.contains("tree chat-parser has ignored"), "{output:?}");

    app.deploy_script(forest, "chat.lua", &format!("{}-- Corrected.\n", shop::SCRIPT)).assert_exit_code(0);
    forest.run_ok("queue replay grove --state ignored --source telegram");

    assert_eq!(app.wait_for_replies(forest, &chats).len(), chats.count());
    wait_for_value("no problem is left", || doctor_findings(forest), Vec::is_empty);
}
