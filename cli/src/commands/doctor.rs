//! `morpheus doctor`: lists the problems of a forest with their remedies, the most urgent first. It can also write a
//! support bundle with the state and logs of all nodes.

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use forest_core::id::ForestId;
use forest_core::masks::Masks;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::time::rfc3339;
use futures::future::join_all;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use super::status::strangers;
use crate::failure::Failure;
use crate::forest::examination::{Finding, Seen};
use crate::forest::logs::Line;
use crate::forest::probe::{Http, Look, Target};
use crate::forest::provider::{Forest, Provider, Span};
use crate::forest::record::{self, Plan};
use crate::provider::{Context, OnForest};
use crate::ui::{Done, counted};

/// Arguments of `morpheus doctor`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus doctor grove
  morpheus doctor grove --bundle grove-support.json")]
pub struct Doctor {
    /// Name of the forest
    pub forest: String,
    /// Write a support bundle with the nodes' state and recent logs to a new file; passwords, keys and
    /// variable values are redacted, but addresses and names are not
    #[arg(long, value_name = "FILE")]
    pub bundle: Option<PathBuf>,
}

/// Maximum age of the log lines in a support bundle.
const LOGS: SignedDuration = SignedDuration::from_mins(15);
/// Maximum number of log lines in a support bundle. The newest are kept.
const MOST: usize = 20_000;

impl OnForest for Doctor {
    async fn run<P: Provider>(
        &self,
        provider: &P,
        registry: Registry,
        plan: Plan<P::Programs>,
        _: &Context<'_>,
    ) -> Result<Done, Failure> {
        let forest = Forest::locate(provider, &registry, plan).await;
        if forest.plan.status == record::Status::Removing {
            let name = &forest.plan.id;
            let message = format!("forest {name} is partly torn down; run `morpheus teardown {name}` to finish");
            return Err(Failure::new(Reason::NotHealthy, message));
        }
        let looks = provider.http().look(&forest.nodes.targets).await;
        let found = Seen {
            forest: forest.plan.id.as_str(),
            looks: &looks,
            absent: &forest.nodes.absent,
            orphans: &forest.nodes.orphans,
            unlocated: forest.nodes.hosts.as_ref().err(),
            now: Timestamp::now(),
        }
        .findings();
        let Some(path) = &self.bundle else { return Ok(self.told(&found, looks.len())) };
        let masks = Masks::default();
        match provider.store().secrets(&forest.plan.id) {
            Ok(secrets) => masks.hide(&secrets.values()),
            // The forest was never bootstrapped, so there are no secrets to redact.
            Err(err) if err.reason == Reason::SecretsMissing => {}
            Err(err) => {
                let message =
                    format!("cannot write a support bundle, because the secrets to redact could not be read: {}", err.message);
                return Err(Failure::new(err.reason, message));
            }
        }
        let logs = logs(provider, &forest).await;
        self.write(path, &found, &looks, provider.http(), logs, &masks).await?;
        Ok(self.told(&found, looks.len()))
    }

    async fn run_on_strangers(
        &self,
        registry: &Registry,
        forest: &ForestId,
        _: &Context<'_>,
    ) -> Result<Done, Failure> {
        let (targets, orphans) = strangers(registry, forest);
        let http = Http::new()?;
        let looks = http.look(&targets).await;
        let (forest, now) = (forest.as_str(), Timestamp::now());
        let seen = Seen { forest, looks: &looks, absent: &[], orphans: &orphans, unlocated: None, now };
        let found = seen.findings();
        if let Some(path) = &self.bundle {
            self.write(path, &found, &looks, &http, Vec::new(), &Masks::default()).await?;
        }
        Ok(self.told(&found, looks.len()))
    }
}

/// Collects the recent log lines of all nodes. A failure is appended as an `error` entry.
async fn logs<P: Provider>(provider: &P, forest: &Forest<'_, P>) -> Vec<Value> {
    let nodes = forest.nodes.targets.iter().map(|target| target.node.clone()).collect();
    let from = Timestamp::now().checked_sub(LOGS).ok();
    let mut lines = Vec::new();
    let mut tell = |line: Line| {
        lines.push(line.json());
        Ok(true)
    };
    if let Err(err) = provider.logs(forest, nodes, Span { from, follow: false, tail: None }, &mut tell).await
    {
        lines.push(json!({"error": err.message}));
    }
    lines.split_off(lines.len().saturating_sub(MOST))
}

impl Doctor {
    fn told(&self, found: &[Finding], nodes: usize) -> Done {
        let forest = &self.forest;
        let mut text = match found.len() {
            0 => {
                format!("{forest}: no problems found on {}", counted(nodes, "node"))
            }
            1 => format!("{forest}: 1 problem"),
            count => format!("{forest}: {count} problems, the most urgent first"),
        };
        for (n, Finding { nodes, message, next, .. }) in found.iter().enumerate() {
            let whom = if nodes.is_empty() { String::new() } else { format!("{}: ", nodes.join(", ")) };
            text.push_str(&format!("\n\n{}. {whom}{message}\n   next: {next}", n + 1));
        }
        if let Some(path) = &self.bundle {
            let path = path.display();
            text.push_str(&format!(
                "\n\nwrote the support bundle to {path}; it contains addresses, stream names and user \
                 names, so review it before sharing"
            ));
        }
        let problem = found.first().map(|first| {
            Failure::new(Reason::NotHealthy, format!("forest {forest} has problems; next: {}", first.next))
        });
        Done::new(json!({"forest_id": forest, "findings": found}), text).with_problem(problem)
    }

    /// Writes the support bundle to a new file with mode 0600. Fails if the file exists.
    async fn write(
        &self,
        path: &Path,
        found: &[Finding],
        looks: &[Look],
        http: &Http,
        logs: Vec<Value>,
        masks: &Masks,
    ) -> Result<(), Failure> {
        let nodes = join_all(looks.iter().map(|look| node(http, look))).await;
        let bundle = json!({
            "created_at": rfc3339(Timestamp::now()),
            "morpheus": env!("CARGO_PKG_VERSION"),
            "forest_id": self.forest,
            "findings": found,
            "nodes": nodes,
            "logs": logs,
        });
        let text = format!("{:#}\n", masked(bundle, masks));
        let file = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
        let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
        written.map_err(|err| Failure::state("write", path, &err))
    }
}

/// Collects the raw health and monitoring responses of a node. A failed request is stored as its error message.
async fn node(http: &Http, look: &Look) -> Value {
    let Target { node, ip, health_port, monitor_port, .. } = &look.target;
    let questions = [
        (health_port, "health"),
        (health_port, "events"),
        (monitor_port, "varz"),
        (monitor_port, "routez"),
        (monitor_port, "jsz?accounts=true&streams=true&consumers=true&config=true"),
    ];
    let answers = join_all(questions.map(async |(port, path)| {
        let told = http.raw(&look.target, *port, path).await;
        (path.split('?').next().unwrap_or(path).to_owned(), told.unwrap_or_else(Value::String))
    }));
    let mut all: serde_json::Map<_, _> = answers.await.into_iter().collect();
    all.insert("node_id".to_owned(), json!(node));
    all.insert("ip".to_owned(), json!(ip));
    all.into()
}

/// Redacts secrets from every string value in the JSON.
fn masked(value: Value, masks: &Masks) -> Value {
    match value {
        Value::String(text) => masks.over(text.as_bytes()).unwrap_or(text).into(),
        Value::Array(items) => items.into_iter().map(|item| masked(item, masks)).collect(),
        Value::Object(keys) => keys
            .into_iter()
            .map(|(key, value)| (key, masked(value, masks)))
            .collect::<serde_json::Map<_, _>>()
            .into(),
        other => other,
    }
}
