//! The steps that stop NimsForest while its nim `chat` is slow or hangs. They need the fake, and do nothing with the real
//! NimsForest.

use std::fs;
use std::time::{Duration, Instant};

use forest_tests::cloud::CapturedCommandOutput;
use forest_tests::cloud::cli_host::run_command;
use forest_tests::command::RunningCommand;
use forest_tests::nimsforest::shop::{self, Webhook};
use forest_tests::nimsforest::{self, is_input_paused};
use forest_tests::wait::{wait_for_value, wait_until};
use serde_json::Value;

use super::agreement::{Expectation, Journey, doctor_findings, names};
use super::deploy::wait_until_in_soil;
use super::external::{node_with_role, read_log};
use super::forest::{JourneyForest, JourneyNode};
use super::webhooks::{DeployedShop, assert_one_reply_each};

/// The `--timeout` of the commands that meet a busy nim.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The time within which the input must flow again after a command has ended. It allows for a busy machine.
const RESUME_LIMIT: Duration = Duration::from_secs(20);

pub(super) fn backlog_that_progresses_outlasts_the_timeout(journey: &mut Journey) {
    if !nimsforest::is_fake() {
        return;
    }
    let forest = &journey.forest;
    let shop = DeployedShop::open(forest);
    let standby = node_with_role(forest, "standby");
    let chats = 100..130;
    shop.send_chats(forest, chats.clone(), "DELAY=1");

    // The timeout also limits the start of the next NimsForest, so it cannot be much shorter.
    forest.run_ok(&format!("node promote grove {} --timeout 15s", standby.id));

    assert_one_reply_each(forest, chats);
}

pub(super) fn hung_nim_blocks_a_stop_until_its_loss_is_accepted(journey: &mut Journey) {
    if !nimsforest::is_fake() {
        return;
    }
    let forest = &journey.forest;
    let hung = HungNimsforest::cause(forest);
    let standby = node_with_role(forest, "standby");
    let promote = format!("node promote grove {}", standby.id);

    for line in [&promote, &format!("node restart grove {}", hung.node.id)] {
        hung.assert_command_gives_up(&forest.run(&with_timeout(line)));
        cancel_unfinished_operation(forest);
    }

    kill_while_it_waits(forest, &promote);
    hung.assert_input_flows_again();
    cancel_unfinished_operation(forest);

    hung.accept_loss(&promote);
    assert_eq!(forest.health(&standby)["role"], "active");
    journey.expect(Expectation::Degraded);
}

pub(super) fn hung_nim_leaves_a_deployment_to_be_resumed(journey: &mut Journey) {
    if !nimsforest::is_fake() {
        return;
    }
    let forest = &journey.forest;
    let hung = HungNimsforest::cause(forest);
    fs::write(forest.home().join("shop/body.lua"), format!("{}-- The second version.\n", shop::SCRIPT))
        .unwrap();
    let apply = |flags: &str| {
        let mut command = forest.command(&with_timeout(&format!("apply -f spec.yaml {flags}")));
        run_command(command.envs(shop::VARIABLES))
    };

    hung.assert_command_gives_up(&apply(""));
    hung.accept_loss("node repair grove");

    assert_eq!(apply("--dry-run").assert_exit_code(0).json()["changes"], Value::Array(Vec::new()));
    journey.expect(Expectation::Degraded);
}

fn with_timeout(line: &str) -> String {
    format!("{line} --timeout {}s", TIMEOUT.as_secs())
}

/// Ends the operation that a failed or killed command may have left unfinished.
fn cancel_unfinished_operation(forest: &JourneyForest) {
    let output = forest.run("node repair grove --cancel");
    println!("morpheus node repair --cancel exited with {:?}", output.code);
}

/// Kills `morpheus LINE` once it has paused NimsForest's input.
fn kill_while_it_waits(forest: &JourneyForest, line: &str) {
    let client = forest.connect();
    let mut command = RunningCommand::new(&mut forest.command(&format!("{line} --timeout 5m")));

    wait_until("the command has paused the input", || is_input_paused(&client).then_some(()));

    assert_eq!(command.kill().code(), None, "the command should still have been waiting");
}

/// A NimsForest process whose nim `chat` will never finish.
struct HungNimsforest<'a> {
    forest: &'a JourneyForest,
    shop: DeployedShop,
    node: JourneyNode,
    pid: Value,
}

impl<'a> HungNimsforest<'a> {
    /// Sends the chat on which the nim hangs, and waits until the nim has taken it.
    fn cause(forest: &'a JourneyForest) -> Self {
        let shop = DeployedShop::open(forest);
        let node = node_with_role(forest, "active");
        let count_leaves = || read_log(forest, &node, "engine").matches("[Nim:chat] Processing leaf").count();
        let earlier_count = count_leaves();

        shop.post(forest, &node, Webhook::chat(666, "HANG")).unwrap();
        wait_for_value("the nim has taken the chat", count_leaves, |count| *count > earlier_count);

        let pid = forest.health(&node)["engine"]["pid"].take();
        Self { forest, shop, node, pid }
    }

    fn current_pid(&self) -> Value {
        self.forest.health(&self.node)["engine"]["pid"].take()
    }

    /// Asserts that a command has named the nim, rolled nothing back, and left NimsForest working.
    #[track_caller]
    fn assert_command_gives_up(&self, output: &CapturedCommandOutput) {
        assert_ne!(output.code, Some(0), "{output:?}");
        let error = output.json()["error"].take();
        assert_eq!(error["reason"], "nimsforest_busy", "{output:?}");
        let message = error["message"].as_str().unwrap();
        assert!(message.contains("chat") && !message.contains("was rolled back"), "{message}");

        self.assert_input_flows_again();
    }

    /// Asserts that the same process soon turns a payment into a task.
    #[track_caller]
    fn assert_input_flows_again(&self) {
        let started_at = Instant::now();
        let number = rand::random();

        self.shop.post(self.forest, &self.node, Webhook::payment(number)).unwrap();
        wait_until_in_soil(self.forest, &[number]);

        let elapsed = started_at.elapsed();
        assert!(elapsed < RESUME_LIMIT, "the input stayed paused for {elapsed:.1?}");
        assert_eq!(self.current_pid(), self.pid, "NimsForest should have kept running");
    }

    /// Runs `morpheus LINE --accept-data-loss`, which must wait, stop the process, and leave a report of the lost work.
    #[track_caller]
    fn accept_loss(&self, line: &str) {
        // The timeout also limits the start of the next NimsForest.
        let timeout = TIMEOUT * 4;
        let started_at = Instant::now();

        self.forest.run_ok(&format!("{line} --accept-data-loss --timeout {}s", timeout.as_secs()));

        assert!(started_at.elapsed() >= timeout, "the command should first have waited for the nim");
        assert_ne!(self.current_pid(), self.pid);
        let is_report =
            |finding: &Value| finding["reason"] == "nimsforest_work_lost" && names(finding, &self.node.id);
        wait_for_value(
            "doctor reports the lost work",
            || doctor_findings(self.forest),
            |findings| findings.iter().any(is_report),
        );
    }
}
