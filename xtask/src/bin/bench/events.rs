//! Compares the way from a webhook to its result in a forest with that in NimsForest alone. It needs root, and the chats
//! need the real NimsForest.

use std::fs::{self, File};
use std::net::{IpAddr, Ipv4Addr};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use forest_core::nimsforest::relayed_nim::NimSpec;
use forest_core::spec::engine_files::EngineFiles;
use forest_tests::chat_services::{API_KEY, BOT_TOKEN, ChatServices};
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::nimsforest::shop::{self, Webhook};
use forest_tests::nimsforest::{self, NimsforestFixture, WebhookTransport};
use forest_tests::process;
use forest_tests::wait::{round_count, wait_until};
use serde_json::{Value, json};

use crate::build::{BenchmarkedBinaries, builds_to_compare};
use crate::median;
use crate::queue::start_nodes;

const RUNS: u64 = 3;
const WEBHOOKS: u32 = 4000;
const CONNECTIONS: usize = 32;
const CHATS: u32 = 16;
const MESSAGES_PER_CHAT: u32 = 5;
const COPIES: usize = 8;
const PROXY_PORT: u16 = 3128;
const PROMPT: &str =
    "{{.message.text}}\n{\"platform\": \"telegram\", \"chat_id\": \"{{.message.chat.id}}\"}\n";
const REPLY_SCRIPT: &str = "function process(input)
  return input.response and json.decode(input.response:match(\"{.*}\")) or input
end\n";

/// What runs the application.
#[derive(Clone, Copy)]
enum Runner<'a> {
    Alone,
    Forest { build: &'a BenchmarkedBinaries, nodes: usize, copies: usize },
}

/// The [`shop`] application on host 1. Dropping it stops it.
struct RunningShop {
    client: BlockingJetStreamTestClient,
    alone: Option<Child>,
    services: ChatServices,
    forest: NimsforestFixture,
}

impl RunningShop {
    fn start(runner: Runner<'_>) -> anyhow::Result<Self> {
        let (nodes, copies) = match runner {
            Runner::Alone => (1, 1),
            Runner::Forest { nodes, copies, .. } => (nodes, copies),
        };
        let mut forest = NimsforestFixture::new(nodes);
        let services =
            ChatServices::start_as_proxy(forest.network.listen(1, (Ipv4Addr::LOCALHOST, PROXY_PORT)));
        let mut variables = json!({
            "FOREST_CONFIG": write_files(&forest, copies)?, "ANTHROPIC_API_KEY": API_KEY,
            "HTTPS_PROXY": format!("http://127.0.0.1:{PROXY_PORT}"), "SSL_CERT_FILE": services.front.ca_file,
        });
        for (name, value) in shop::VARIABLES {
            variables[name] = value.into();
        }

        if let Runner::Forest { build, .. } = runner {
            let client = start_nodes(&mut forest, build, nodes, &format!("env: {variables}"));
            return Ok(Self { client, alone: None, services, forest });
        }
        let log = File::create(forest.path("alone.log"))?;
        let mut command = Command::new(nimsforest::binary());
        for (name, value) in variables.as_object().into_iter().flatten() {
            command.env(name, value.as_str().unwrap_or_default());
        }
        command.env("TMPDIR", forest.dir.path());
        command.arg("standalone").current_dir(forest.dir.path()).stdout(log.try_clone()?).stderr(log);
        let alone = Some(forest.network.in_namespace(1, || command.spawn())?);
        let shop = Self { client: forest.client(1), alone, services, forest };
        wait_until("NimsForest takes webhooks", || shop.post([Webhook::payment(0)].into_iter(), 1).ok());
        shop.wait_for(|| shop.count_tasks(), 1)?;
        Ok(shop)
    }

    fn post(&self, webhooks: impl Iterator<Item = Webhook> + Send, connections: usize) -> anyhow::Result<()> {
        let address = IpAddr::from(self.forest.network.address(1));
        self.forest
            .network
            .in_namespace(1, || WebhookTransport::Http.post_all(address, webhooks, connections))
    }

    fn count_tasks(&self) -> u64 {
        self.client.request("STREAM.INFO.KV_SOIL", &Value::Null)["state"]["last_seq"].as_u64().unwrap_or(0)
    }

    /// Waits until `count` has reached `goal`, for as long as it rises.
    fn wait_for(&self, count: impl Fn() -> u64, goal: u64) -> anyhow::Result<()> {
        let mut last = count();
        while last < goal {
            last = wait_until("the work goes on", || Some(count()).filter(|now| *now > last));
        }
        ensure!(last == goal, "some work was repeated on {} nodes", self.forest.nodes.len());
        Ok(())
    }

    /// Posts `count` payments that are longer by `bytes`. Returns the times until all were accepted and had a task.
    fn time_payments(&self, count: u32, bytes: usize) -> anyhow::Result<[Duration; 2]> {
        let goal = self.count_tasks() + u64::from(count);
        let started_at = Instant::now();
        self.post((1..=count.into()).map(|number| Webhook::padded_payment(number, bytes)), CONNECTIONS)?;
        let accepted_after = started_at.elapsed();
        self.wait_for(|| self.count_tasks(), goal)?;
        Ok([accepted_after, started_at.elapsed()])
    }

    /// Lets the chats write in turn, and returns the time until all have their answers. Fails if any are out of order.
    fn time_chats(&self) -> anyhow::Result<[Duration; 1]> {
        let count = CHATS * MESSAGES_PER_CHAT;
        let message = |number: u32| {
            // The answers take 1 to 5 seconds, and each time occurs equally often.
            let seconds = 1 + (number * 7 + number / CHATS * 4) % 5;
            Webhook::chat((1 + number % CHATS).into(), &format!("{number} DELAY={seconds}"))
        };
        let started_at = Instant::now();
        self.post((0..count).map(message), 1)?;
        self.wait_for(|| self.services.state().replies.len() as u64, count.into())?;
        let elapsed = started_at.elapsed();

        let prompts = std::mem::take(&mut self.services.state().prompts);
        let numbers: Vec<u32> = prompts.iter().filter_map(|it| it.split(' ').next()?.parse().ok()).collect();
        let is_in_order = |chat| numbers.iter().filter(|number| *number % CHATS == chat).is_sorted();
        ensure!(numbers.len() == prompts.len() && (0..CHATS).all(is_in_order), "out of order: {numbers:?}");
        Ok([elapsed])
    }
}

impl Drop for RunningShop {
    fn drop(&mut self) {
        if let Some(child) = &mut self.alone {
            let _ = child.kill().and_then(|()| child.wait());
        }
    }
}

/// Writes the application's files as a node would install them, and returns the path of forest.yaml.
fn write_files(forest: &NimsforestFixture, copies: usize) -> anyhow::Result<String> {
    let path = forest.path("shop/forest.yaml");
    shop::write_files(&forest.path("shop"));
    fs::write(forest.path("shop/chat.md"), PROMPT)?;
    fs::write(forest.path("shop/reply.lua"), REPLY_SCRIPT)?;

    let text = fs::read_to_string(&path)?.replace("bot_token: unused", &format!("bot_token: '{BOT_TOKEN}'"));
    let mut files: EngineFiles = serde_json::from_value(json!({"forest.yaml": text}))?;
    if copies > 1 {
        let spec = NimSpec { copies: Some(copies), order_by: Some(shop::CHAT_FIELD.to_owned()) };
        files = files.with_nims(&[("chat".to_owned(), spec)].into());
    }
    fs::write(&path, files.as_installed()?.forest_yaml_text())?;
    Ok(path.display().to_string())
}

/// Lets both `runners` do the `work` in turn. Prints the median rate of each of its `figures`, which `count` units make up.
fn compare<const N: usize>(
    runners: [Runner<'_>; 2],
    figures: [(&str, f64); N],
    work: impl Fn(&RunningShop) -> anyhow::Result<[Duration; N]>,
) -> anyhow::Result<()> {
    let mut times = [Vec::new(), Vec::new()];
    for _ in 0..round_count(RUNS, RUNS) {
        for (runner, times) in runners.iter().zip(&mut times) {
            times.push(work(&RunningShop::start(*runner)?)?);
        }
    }

    for (index, (label, count)) in figures.into_iter().enumerate() {
        let [ours, theirs] =
            times.each_ref().map(|runs| count / median(runs.iter().map(|run| run[index])).as_secs_f64());
        println!("  {label:<28} {ours:7.0}  reference {theirs:7.0}  ratio {:.2}", ours / theirs);
    }
    Ok(())
}

fn compare_payments(runners: [Runner<'_>; 2]) -> anyhow::Result<()> {
    let figures = ["accepted webhooks a second", "tasks a second"].map(|label| (label, f64::from(WEBHOOKS)));
    compare(runners, figures, |shop| shop.time_payments(WEBHOOKS, 0))
}

pub(crate) fn run_chats() -> anyhow::Result<()> {
    println!("== {CHATS} chats in order with {COPIES} copies of the nim, beside NimsForest alone");
    if nimsforest::skip_unless_real() {
        return Ok(());
    }
    let forest = Runner::Forest { build: &builds_to_compare()[0], nodes: 1, copies: COPIES };
    let figures = [("chats a minute", f64::from(60 * CHATS * MESSAGES_PER_CHAT))];
    compare([forest, Runner::Alone], figures, RunningShop::time_chats)
}

pub(crate) fn run_one_node() -> anyhow::Result<()> {
    println!("== {WEBHOOKS} webhooks over {CONNECTIONS} connections to one node, beside NimsForest alone");
    if nimsforest::skip_unless_real() {
        return Ok(());
    }
    compare_payments([Runner::Forest { build: &builds_to_compare()[0], nodes: 1, copies: 1 }, Runner::Alone])
}

pub(crate) fn run_three_nodes() -> anyhow::Result<()> {
    println!("== {WEBHOOKS} webhooks over {CONNECTIONS} connections to three nodes, beside another build");
    let [now, before] = &builds_to_compare()[..] else {
        println!("  skipped: it needs FOREST_BEFORE");
        return Ok(());
    };
    compare_payments([now, before].map(|build| Runner::Forest { build, nodes: 3, copies: 1 }))
}

pub(crate) fn run_large() -> anyhow::Result<()> {
    println!("== more and larger webhooks to one node");
    for (count, bytes) in [(10_000, 0), (100_000, 0), (200, 200_000), (2000, 200_000)] {
        let shop =
            RunningShop::start(Runner::Forest { build: &builds_to_compare()[0], nodes: 1, copies: 1 })?;
        let [accepted, finished] = shop.time_payments(count, bytes)?;
        let node = shop.forest.nodes.first().context("the forest has no node")?;
        let [agent, engine] =
            [node.agent_pid(), node.engine_pid()].map(|pid| process::peak_memory(pid) >> 10);
        println!(
            "  {count:6} with {bytes:6} more bytes: accepted in {accepted:.1?}, finished in {finished:.1?}; \
             peak RSS of the agent {agent} MB, of NimsForest {engine} MB"
        );
    }
    Ok(())
}
