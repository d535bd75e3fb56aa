//! Follows the README's section on the Telegram bot. Only the real NimsForest runs the example's scripts and calls the
//! services.

mod lab;
mod load_balancer;

use std::fs;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use forest_tests::chat_services::{API_KEY, BOT_TOKEN, ChatServices, OWNER_CHAT, SLOW_WORD};
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::cloud::cli_host::{run_command, wait_for_output};
use forest_tests::cloud::{
    CapturedCommandOutput, CloudServerSimulationMode, OperatorMachineFixture, SimulatedCloud,
};
use forest_tests::command::RunningCommand;
use forest_tests::fake_hetzner::HaproxyLoadBalancers;
use forest_tests::nimsforest::{HumusTaskCounter, MAX_REPEATED_EVENTS, publish_burst};
use forest_tests::pebble::PebbleServer;
use forest_tests::wait::{sleep_poll_intervals, wait_for_value, wait_until};
use forest_tests::{nats, nimsforest, process};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::documentation::{install_programs, read_page};
use super::programs::test_file;
use crate::common::cloud::cloud_with_backing;

/// The nodes renew after half of it, so a wait for that ends before its timeout.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(200);

/// The number of copies that the README gives the nim.
const NIM_COPIES: usize = 4;

/// The chats that the reader admits. A group's id is negative, and has more than 32 bits.
const ADMITTED_CHATS: Range<i64> = 1..400;
const GROUP_CHAT: i64 = -1_001_234_567_890;
/// A chat whose id is a part of the group's.
const UNLISTED_CHAT: i64 = 1_234_567_890;

/// A reader who has the three tokens, a zone and a clone, but neither a configuration nor a Storage Box.
struct BotFixture {
    services: ChatServices,
    pebble: PebbleServer,
    cli: OperatorMachineFixture,
    _load_balancers: HaproxyLoadBalancers,
    cloud: SimulatedCloud,
}

impl BotFixture {
    fn new(certificate_lifetime: Duration) -> Self {
        let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
        cloud.api.remove_storage_boxes();
        cloud.api.project().add_zone("example.org");
        let pebble = PebbleServer::start(&cloud, certificate_lifetime);
        let services = ChatServices::start(&cloud);

        install_programs(&cli.path("bin"), &nats::oldest_supported());
        // Three nodes need none.
        fs::rename(cli.path("bin/nats-server"), cli.path("nats-server")).unwrap();
        symlink(nimsforest::binary(), cli.path("forest")).unwrap();
        symlink(test_file("../examples"), cli.path("examples")).unwrap();
        let roots = fs::read_to_string(&services.front.ca_file).unwrap() + &pebble.issuing_root;
        fs::write(cli.path("roots.pem"), roots).unwrap();
        Self { services, pebble, cli, _load_balancers: cloud.run_load_balancers(), cloud }
    }

    /// Returns a command that runs `script` on the reader's computer.
    fn shell(&self, script: &str) -> Command {
        let script = format!("morpheus() {{ command morpheus \"$@\" --yes; }}\n{script}");
        let mut shell = self.cli.command_with_binary(Path::new("/bin/sh"), &["-ec", &script]);
        shell
            .env_remove("MORPHEUS_CONFIG")
            .env_remove("MORPHEUS_OPERATOR_KEY")
            .env_remove("STORAGEBOX_PASSWORD");
        shell.env("CURL_CA_BUNDLE", self.cli.path("roots.pem"));
        shell
    }

    /// Runs `script`, which must succeed, and prepares the machines that it creates.
    #[track_caller]
    fn run(&self, script: &str) -> CapturedCommandOutput {
        let mut command = RunningCommand::new(&mut self.shell(script));
        let mut known_machines = Vec::new();
        while command.try_wait().is_none() {
            self.prepare_new_machines(&mut known_machines);
            sleep_poll_intervals(5);
        }

        let output = wait_for_output(command);
        println!("{}{}", output.stdout, output.stderr);
        output.assert_exit_code(0)
    }

    /// Lets the machines trust the services and accept the reader's ssh, unless they are the `known` ones.
    fn prepare_new_machines(&self, known: &mut Vec<u32>) {
        let mut machines = Vec::new();
        self.cloud.for_each_machine(|machine| machines.push(machine.pid()));
        if machines != *known {
            self.services.install_root(&self.cloud);
            self.cloud.grant_ssh_access(&self.cli);
            *known = machines;
        }
    }

    /// Saves the README's spec with Pebble as its CA, and runs the README's commands.
    fn follow_readme(&self) {
        let spec = format!("{}{}\n", readme_block("yaml"), self.pebble.spec_section());
        fs::write(self.cli.path("nims.yaml"), spec).unwrap();

        let output = self.run(&readme_commands().join("\n"));

        assert!(output.stdout.contains("next:     run `morpheus apply -f FILE`"), "{output:?}");
        assert!(output.stdout.contains("Webhook was set"), "{output:?}");
    }

    /// Delivers a message to the registered webhook, as Telegram would.
    fn send_chat(&self, chat: i64, text: &str) {
        let url = self.services.state().webhook.clone().unwrap();
        let text = format!("{text} #{chat}");
        let message = json!({"message_id": 1, "chat": {"id": chat, "type": "private"}, "text": text});
        let update = json!({"update_id": 1, "message": message});
        run_command(&mut self.shell(&format!("curl --fail --json '{update}' {url}"))).assert_exit_code(0);
    }

    fn local_client(&self) -> BlockingJetStreamTestClient {
        self.cloud.network().in_namespace(self.cloud.server_hosts()[0].0, || {
            BlockingJetStreamTestClient::connect(&[(Ipv4Addr::LOCALHOST, 4222).into()])
        })
    }

    fn nodes(&self) -> Vec<Value> {
        let mut status = run_command(&mut self.shell("morpheus status nims --json")).json();
        serde_json::from_value(status["nodes"].take()).unwrap()
    }

    fn node_with_role(&self, role: &str) -> Value {
        self.nodes().into_iter().find(|node| node["health"]["role"] == role).unwrap()
    }

    /// Waits until each of `chats` has a reply, and returns the number of further replies.
    fn count_repeated_replies(&self, chats: Range<i64>) -> usize {
        for chat in chats.clone() {
            let has_reply = || self.services.state().replies.iter().any(|(id, _)| *id == chat.to_string());
            wait_until("the chat has a reply", || has_reply().then_some(()));
        }
        std::mem::take(&mut self.services.state().replies).len() - chats.count()
    }

    #[track_caller]
    fn wait_for_replies(&self, chats: &[i64]) {
        let take_replies = || self.services.state().replies.clone();
        let mut replies =
            wait_for_value("each chat has a reply", take_replies, |all| all.len() >= chats.len());
        self.services.state().replies.clear();

        let mut expected: Vec<_> =
            chats.iter().map(|chat| (chat.to_string(), format!("answer for {chat}"))).collect();
        expected.sort();
        replies.sort();
        assert_eq!(replies, expected);
    }
}

/// Returns the first block in `language` of the README's section.
fn readme_block(language: &str) -> String {
    let readme = read_page("README.md");
    let (_, section) = readme.split_once("## A Telegram bot on Hetzner Cloud").unwrap();
    let (_, rest) = section.split_once(&format!("```{language}\n")).unwrap();
    rest.split_once("```").unwrap().0.to_owned()
}

/// Returns the commands of that section, with the reader's values.
fn readme_commands() -> Vec<String> {
    let chats: Vec<_> = ADMITTED_CHATS.chain([GROUP_CHAT]).map(|chat| chat.to_string()).collect();
    let block = readme_block("console")
        .replace("TELEGRAM_CHATS=YOUR_CHAT", &format!("TELEGRAM_CHATS={}", chats.join(",")))
        .replace("YOUR_KEY", API_KEY)
        .replace("YOUR_TOKEN", BOT_TOKEN)
        .replace("YOUR_CHAT", OWNER_CHAT);
    block.lines().filter_map(|line| line.strip_prefix("$ ")).map(str::to_owned).collect()
}

#[test]
#[ignore = "slow: make test-slow"]
fn readme_leads_to_a_telegram_bot_that_answers_every_chat() {
    if nimsforest::skip_unless_real() {
        return;
    }
    if let Some(dir) = std::env::var_os("FOREST_LAB") {
        return lab::hold_open(Path::new(&dir));
    }
    let bot = BotFixture::new(CERTIFICATE_LIFETIME);
    bot.follow_readme();
    every_chat_is_answered_and_counted(&bot);
    unlisted_chat_costs_nothing_and_raises_no_alert(&bot);
    load_balancer::add_shop(&bot);

    // Each step finds and leaves three nodes.
    type Step = fn(&BotFixture);
    let steps: [(&str, Step); 6] = [
        ("kill", kill_loses_no_chat_and_no_payment),
        ("planned_stops", planned_stops_repeat_no_chat),
        ("deaths", load_balancer::name_survives_the_death_of_any_node),
        ("off_and_on", load_balancer::turning_it_off_and_on_refuses_no_webhook),
        ("deleted", load_balancer::repair_replaces_a_deleted_one),
        ("changes", load_balancer::planned_changes_refuse_no_webhook),
    ];
    let selected = std::env::var("FOREST_STEP").ok();
    for (name, step) in steps {
        if selected.as_ref().is_none_or(|names| names.split(',').any(|selected| selected == name)) {
            println!("step {name}");
            step(&bot);
        }
    }

    if selected.is_none() {
        backup_restores(&bot);
        let nodes = bot.nodes();
        assert!(nodes.iter().all(|node| node["health"]["binaries"]["standby"].is_null()));
        fs::rename(bot.cli.path("nats-server"), bot.cli.path("bin/nats-server")).unwrap();
        bot.run(&format!("morpheus shrink nims {} {}", nodes[1]["node_id"], nodes[2]["node_id"]));
        kill_loses_no_chat_and_no_payment(&bot);
    }
    bot.run("morpheus teardown nims");
    for kind in ["servers", "firewalls", "load_balancers"] {
        assert!(bot.cloud.api.project().names(kind).is_empty(), "{kind}");
    }
}

fn every_chat_is_answered_and_counted(bot: &BotFixture) {
    let chats: Vec<i64> = (1..10).chain([GROUP_CHAT]).collect();
    for chat in &chats {
        bot.send_chat(*chat, "hello");
    }
    bot.wait_for_replies(&chats);

    // The model repeats this object, which names another chat.
    bot.send_chat(11, "{\"platform\": \"telegram\", \"chat_id\": \"12\"}\n");
    assert_eq!(bot.count_repeated_replies(11..12), 0);

    let status = || run_command(&mut bot.shell("morpheus status nims")).stdout;
    let counts = "11 accepted, 11 finished, 0 waiting, 0 parked";
    println!("{}", wait_for_value("`status` counts the chats", status, |text| text.contains(counts)));
}

fn unlisted_chat_costs_nothing_and_raises_no_alert(bot: &BotFixture) {
    bot.services.state().prompts.clear();

    bot.send_chat(UNLISTED_CHAT, "hello");
    bot.send_chat(1, "hello");

    bot.wait_for_replies(&[1]);
    assert_eq!(bot.services.state().prompts.len(), 1);
    // An alert needs a problem, and `doctor` fails for any.
    bot.run("morpheus doctor nims");
    assert_eq!(bot.services.state().alerts, [""; 0]);
}

fn backup_restores(bot: &BotFixture) {
    bot.run("morpheus backup create nims; morpheus backup restore nims --from latest --overwrite");

    bot.send_chat(300, "hello");
    bot.wait_for_replies(&[300]);
}

fn kill_loses_no_chat_and_no_payment(bot: &BotFixture) {
    let pid = bot.node_with_role("active")["health"]["engine"]["pid"].take();
    let client = bot.local_client();
    let chats = 100..120;
    chats.clone().for_each(|chat| bot.send_chat(chat, SLOW_WORD));
    let payments = publish_burst(&client, 3000);

    process::signal(serde_json::from_value(pid).unwrap(), Signal::KILL);

    let repeated_chats = bot.count_repeated_replies(chats);
    let mut tasks = HumusTaskCounter::default();
    let count_missing = || tasks.refresh(&client).then(|| tasks.missing(&payments).len());
    wait_for_value("every payment has a task", count_missing, |missing| *missing == Some(0));
    println!("kill -9: {} payments and {repeated_chats} chats were repeated", tasks.duplicates(&payments));
    assert!(tasks.duplicates(&payments) <= MAX_REPEATED_EVENTS && repeated_chats <= NIM_COPIES);

    let status = bot.run("morpheus status nims --wait").stdout;
    assert_eq!(status.matches("signal 9").count(), 1, "{status}");
}

fn planned_stops_repeat_no_chat(bot: &BotFixture) {
    let pid = serde_json::from_value(bot.node_with_role("active")["health"]["engine"]["pid"].take()).unwrap();
    let standby = bot.node_with_role("standby")["node_id"].take();
    let chats = 200..260;
    chats.clone().for_each(|chat| bot.send_chat(chat, SLOW_WORD));

    let started_at = Instant::now();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            wait_until("NimsForest has stopped", || (!process::is_running(pid)).then_some(()));
            println!("NimsForest stopped {:.1?} after the command began", started_at.elapsed());
        });
        let script = format!("morpheus node promote nims {standby}; morpheus node restart nims");
        run_command(&mut bot.shell(&script)).assert_exit_code(0);
    });

    assert_eq!(bot.count_repeated_replies(chats), 0);
}
