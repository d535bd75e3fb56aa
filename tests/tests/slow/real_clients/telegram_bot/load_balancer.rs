//! The steps in which a shop sends payments to the bot's load balancer, and never retries one.

use std::fs;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use forest_tests::cloud::CLI_HOST;
use forest_tests::cloud::cli_host::run_command;
use forest_tests::nimsforest::{
    HumusTaskCounter, WebhookLoadSender, WebhookLoadStats, WebhookTransport, shop, tls_config_trusting,
};
use forest_tests::process;
use forest_tests::wait::{sleep_poll_intervals, wait_for_value, wait_until};
use jiff::Timestamp;
use rustix::process::Signal;
use serde_json::Value;

use super::{BotFixture, readme_commands};

const WEBHOOKS_PER_SECOND: u32 = 15;
/// The time after a death from which the webhook guide promises that no request fails.
const DETECTION_TIME: Duration = Duration::from_secs(10);
/// The sender keeps an address for almost as long as the records' TTL allows.
const DNS_CACHE_TIME: Duration = Duration::from_secs(55);

impl BotFixture {
    fn edit(&self, file: &str, from: &str, to: &str) {
        let text = fs::read_to_string(self.cli.path(file)).unwrap();
        assert!(text.contains(from), "{text}");
        fs::write(self.cli.path(file), text.replacen(from, to, 1)).unwrap();
    }

    /// Applies the spec with the README's variables and the shop's secret, and returns the output.
    #[track_caller]
    fn apply(&self, flags: &str) -> String {
        let mut script = readme_commands();
        script.retain(|line| line.starts_with("export "));
        let (name, secret) = shop::VARIABLES[1];
        script.push(format!("export {name}={secret}\nmorpheus apply -f nims.yaml {flags}"));
        let output = self.run(&script.join("\n"));
        output.stdout + &output.stderr
    }

    fn resolve_shop(&self) -> Vec<IpAddr> {
        let records = self.cloud.api.project().resolve(shop::HOSTNAME, "AAAA");
        records.iter().map(|record| record.parse().unwrap()).collect()
    }

    fn name_with_role(&self, role: &str) -> String {
        self.node_with_role(role)["node_id"].as_str().unwrap().to_owned()
    }

    /// Runs `action` while payments arrive at the shop's name, and checks that each accepted one becomes a task.
    fn under_traffic(&self, action: impl FnOnce(&WebhookLoadSender) + Send) -> WebhookLoadStats {
        let transport = WebhookTransport::Https(Box::new(tls_config_trusting(&self.pebble.issuing_root)));
        let sender = WebhookLoadSender::start(
            self.cloud.network(),
            CLI_HOST,
            transport,
            self.resolve_shop(),
            WEBHOOKS_PER_SECOND,
        );
        sender.wait_for_more();

        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut resolved_at = Instant::now();
                while !is_done.load(Ordering::SeqCst) {
                    if resolved_at.elapsed() > DNS_CACHE_TIME {
                        sender.set_nodes(self.resolve_shop());
                        resolved_at = Instant::now();
                    }
                    sleep_poll_intervals(10);
                }
            });
            let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| action(&sender)));
            is_done.store(true, Ordering::SeqCst);
            result.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        });
        sender.wait_for_more();
        let stats = sender.stop();

        let accepted = stats.accepted();
        println!("{} webhooks were accepted, and {} refused", accepted.len(), stats.refused_count());
        let client = self.local_client();
        let mut tasks = HumusTaskCounter::default();
        let missing = || tasks.refresh(&client).then(|| tasks.missing(&accepted).len());
        wait_for_value("every accepted payment has a task", missing, |missing| *missing == Some(0));
        stats
    }
}

#[track_caller]
fn assert_none_refused(stats: &WebhookLoadStats) {
    let refusals = stats.refusals();
    assert!(refusals.is_empty(), "{refusals:#?}");
}

/// Gives the bot a source for payments, under a second name.
pub(super) fn add_shop(bot: &BotFixture) {
    fs::write(bot.cli.path("bot/shop.lua"), shop::SCRIPT).unwrap();
    let source =
        r#"shop: { type: http_webhook, path: /shop, publishes: river.shop, secret: "${SHOP_SECRET}" }"#;
    let tree = "shop: { watches: river.shop, publishes: payment.completed, script: shop.lua }";
    bot.edit("bot/forest.yaml", "sources:\n", &format!("sources:\n  {source}\n"));
    bot.edit("bot/forest.yaml", "trees:\n", &format!("trees:\n  {tree}\n"));
    bot.edit("nims.yaml", "env: [", "env: [SHOP_SECRET, ");
    bot.edit("nims.yaml", "hostnames: [", &format!("hostnames: [{}, ", shop::HOSTNAME));

    bot.apply("");

    assert_eq!(bot.resolve_shop().len(), 1);
    assert!(bot.apply("").contains("no changes"));
    bot.run("morpheus doctor nims");
}

pub(super) fn name_survives_the_death_of_any_node(bot: &BotFixture) {
    for role in ["active", "standby"] {
        let node = bot.name_with_role(role);
        let mut died_at = Instant::now();

        let stats = bot.under_traffic(|_| {
            died_at = Instant::now();
            bot.cloud.power_off(&node);
            let alerts = || bot.services.state().alerts.clone();
            let is_reported = |text: &String| text.contains(&format!("{node}: the node is unreachable"));
            wait_for_value("the owner is alerted", alerts, |alerts| alerts.iter().any(is_reported));
        });

        println!("the {role} node died: {:#?}", stats.refusals().last());
        assert_none_refused(&stats.sent_after(died_at + DETECTION_TIME));
        wait_for_renewals(bot, Timestamp::now() - died_at.elapsed() + DETECTION_TIME);
        bot.run(&format!("morpheus node replace nims {node}"));
    }
    println!("{}", bot.services.state().alerts.join("\n\n"));
}

/// Waits until the two surviving nodes have certificates that were issued after `time`.
fn wait_for_renewals(bot: &BotFixture, time: Timestamp) {
    let issue_times = || -> Vec<Timestamp> {
        let issued_at =
            |node: &Value| node["health"]["acme"]["certificate"]["not_before"].as_str()?.parse().ok();
        bot.nodes().iter().filter_map(issued_at).collect()
    };
    wait_for_value("the survivors have renewed their certificates", issue_times, |times| {
        times.len() == 2 && times.iter().all(|issued_at| *issued_at > time)
    });
}

pub(super) fn planned_changes_refuse_no_webhook(bot: &BotFixture) {
    let mut stopped = String::new();

    let stats = bot.under_traffic(|sender| {
        bot.run("morpheus node restart nims");
        bot.run("morpheus grow nims --nodes 1");
        bot.run(&format!("morpheus node replace nims {}", bot.name_with_role("active")));

        // The agent is the first process of a simulated machine, and gets this signal at a shutdown.
        stopped = bot.name_with_role("standby");
        let mut agent = 0;
        bot.cloud.for_each_machine(|machine| {
            if machine.name == stopped {
                agent = machine.pid();
            }
        });
        process::signal(agent, Signal::TERM);
        wait_until("the agent has stopped", || (!process::is_running(agent)).then_some(()));
        bot.cloud.power_off(&stopped);
        sender.wait_for_more();
    });

    assert_none_refused(&stats);
    bot.run(&format!("morpheus shrink nims {stopped} --force"));
}

pub(super) fn turning_it_off_and_on_refuses_no_webhook(bot: &BotFixture) {
    let stats = bot.under_traffic(|_| {
        bot.edit("nims.yaml", "load_balancer: true", "load_balancer: false");
        let output = bot.apply("--prune");
        assert!(output.contains("Telegram keeps") && output.contains("1 in 3 requests"), "{output}");
        assert_eq!((bot.resolve_shop().len(), bot.cloud.api.project().names("load_balancers").len()), (3, 0));

        bot.edit("nims.yaml", "load_balancer: false", "load_balancer: true");
        assert!(bot.apply("").contains("5.39 EUR per month"));
        assert_eq!(bot.resolve_shop().len(), 1);
    });

    assert_none_refused(&stats);
}

pub(super) fn repair_replaces_a_deleted_one(bot: &BotFixture) {
    bot.cloud.api.project().table("load_balancers").clear();
    let doctor = run_command(&mut bot.shell("morpheus doctor nims")).assert_exit_code(4);
    assert!(doctor.stdout.contains("the load balancer does not exist"), "{doctor:?}");

    bot.run("morpheus node repair nims");

    bot.send_chat(300, "hello");
    bot.wait_for_replies(&[300]);
}
