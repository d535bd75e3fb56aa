//! Follows the README's section on the Telegram bot. Only the real NimsForest runs the example's scripts and calls the
//! services.

use std::fs;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use forest_tests::chat_services::{API_KEY, BOT_TOKEN, ChatServices, PLAIN_TEXT_WORD, SLOW_WORD};
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::cloud::cli_host::run_command;
use forest_tests::cloud::{CloudServerSimulationMode, OperatorMachineFixture, SimulatedCloud};
use forest_tests::nimsforest::{HumusTaskCounter, MAX_REPEATED_EVENTS, publish_burst};
use forest_tests::pebble::{PebbleServer, SHORTLIVED_LIFETIME};
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::{nats, nimsforest, process};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::documentation::{install_programs, read_page};
use super::programs::test_file;
use crate::common::cloud::cloud_with_backing;

/// A reader who has the three tokens, a zone and a clone, but neither a configuration nor a Storage Box.
struct BotFixture {
    services: ChatServices,
    pebble: PebbleServer,
    cli: OperatorMachineFixture,
    cloud: SimulatedCloud,
}

impl BotFixture {
    fn new() -> Self {
        let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
        cloud.api.remove_storage_boxes();
        cloud.api.project().add_zone("example.org");
        let pebble = PebbleServer::start(&cloud, SHORTLIVED_LIFETIME);
        let services = ChatServices::start(&cloud);

        install_programs(&cli.path("bin"), &nats::oldest_supported());
        symlink(nimsforest::binary(), cli.path("forest")).unwrap();
        symlink(test_file("../examples"), cli.path("examples")).unwrap();
        let roots = fs::read_to_string(&services.front.ca_file).unwrap() + &pebble.issuing_root;
        fs::write(cli.path("roots.pem"), roots).unwrap();
        Self { services, pebble, cli, cloud }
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

    /// Saves the README's spec with Pebble as its CA, and runs the README's commands.
    fn follow_readme(&self) {
        let readme = read_page("README.md");
        let (_, section) = readme.split_once("## A Telegram bot on Hetzner Cloud").unwrap();
        let block = |language| section.split_once(language).unwrap().1.split_once("```").unwrap().0;
        let spec = format!("{}{}\n", block("```yaml\n"), self.pebble.spec_section());
        fs::write(self.cli.path("nims.yaml"), spec).unwrap();
        let commands: Vec<_> =
            block("```console\n").lines().filter_map(|line| line.strip_prefix("$ ")).collect();
        let script = commands.join("\n").replace("YOUR_KEY", API_KEY).replace("YOUR_TOKEN", BOT_TOKEN);

        let output = run_command(&mut self.shell(&script)).assert_exit_code(0);

        assert!(output.stdout.contains("Webhook was set"), "{output:?}");
        self.services.install_root(&self.cloud);
        self.cloud.grant_ssh_access(&self.cli);
    }

    /// Delivers a message to the registered webhook, as Telegram would.
    fn send_chat(&self, chat: i64, text: &str) {
        let url = self.services.state().webhook.clone().unwrap();
        let message = json!({"message_id": 1, "chat": {"id": chat, "type": "private"}, "text": text});
        let update = json!({"update_id": 1, "message": message});
        run_command(&mut self.shell(&format!("curl --fail --json '{update}' {url}"))).assert_exit_code(0);
    }

    fn node_with_role(&self, role: &str) -> Value {
        let status = run_command(&mut self.shell("morpheus status nims --json")).json();
        status["nodes"]
            .as_array()
            .unwrap()
            .iter()
            .find(|node| node["health"]["role"] == role)
            .unwrap()
            .clone()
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

#[test]
#[ignore = "slow: make test-slow"]
fn readme_leads_to_a_telegram_bot_that_answers_every_chat() {
    if nimsforest::skip_unless_real() {
        return;
    }
    let bot = BotFixture::new();
    bot.follow_readme();

    // A group's id is negative, and has more than 32 bits.
    let chats: Vec<i64> = (1..10).chain([-1_001_234_567_890]).collect();
    for chat in &chats {
        bot.send_chat(*chat, "hello");
    }
    bot.wait_for_replies(&chats);

    bot.send_chat(11, PLAIN_TEXT_WORD);
    bot.wait_for_replies(&[11]);

    kill_loses_no_chat_and_no_payment(&bot);
    planned_stops_repeat_no_chat(&bot);

    run_command(&mut bot.shell("morpheus shrink nims nims-node-2 nims-node-3")).assert_exit_code(0);
    kill_loses_no_chat_and_no_payment(&bot);
}

fn kill_loses_no_chat_and_no_payment(bot: &BotFixture) {
    let pid = bot.node_with_role("active")["health"]["engine"]["pid"].take();
    let client = bot.cloud.network().in_namespace(bot.cloud.server_hosts()[0].0, || {
        BlockingJetStreamTestClient::connect(&[(Ipv4Addr::LOCALHOST, 4222).into()])
    });
    let chats = 100..120;
    chats.clone().for_each(|chat| bot.send_chat(chat, SLOW_WORD));
    let payments = publish_burst(&client, 3000);

    process::signal(serde_json::from_value(pid).unwrap(), Signal::KILL);

    let repeated_chats = bot.count_repeated_replies(chats);
    let mut tasks = HumusTaskCounter::default();
    let count_missing = || tasks.refresh(&client).then(|| tasks.missing(&payments).len());
    wait_for_value("every payment has a task", count_missing, |missing| *missing == Some(0));
    println!("kill -9: {} payments and {repeated_chats} chats were repeated", tasks.duplicates(&payments));
    assert!(tasks.duplicates(&payments) <= MAX_REPEATED_EVENTS && repeated_chats <= 1);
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
