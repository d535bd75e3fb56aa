//! `forest-agent leave`: asks the local daemon to remove its node from the forest, and reports progress. The daemon
//! continues even if this command is interrupted.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::anyhow;
use forest_core::health::CheckName;
use forest_core::reason::Reason;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::output::{explain, print, print_json};
use super::{CommandResult, Failure, block_on, status};
use crate::cli::Common;
use crate::cluster::leave::intent::{Intent, IntentFile, State};
use crate::engine::store::{self, Store};
use crate::removal::RemovalMarker;
use crate::settings::Settings;

/// Interval between progress polls.
const PAUSE: Duration = Duration::from_millis(50);
/// Time after which an unresponsive agent is considered dead. An agent that is being replaced is briefly unresponsive.
const SILENT: Duration = Duration::from_secs(30);

pub(super) fn run(settings: &Settings, common: &Common, force: bool) -> CommandResult {
    let file = IntentFile::new(settings);
    let Some(request) = ask(settings, &file, force)? else {
        return Ok(done(settings, common, &already(settings, &file)));
    };
    let intent = block_on(follow(settings, &file, &request))??;
    if intent.state == State::Refused {
        return Ok(refused(common, &intent));
    }
    Ok(done(settings, common, &intent))
}

/// Writes a leave request or joins the one in progress, and returns its id. Returns `None` if the node has already
/// left.
fn ask(settings: &Settings, file: &IntentFile, force: bool) -> Result<Option<String>, Failure> {
    let known = file.read();
    let under_way = known.filter(|intent| intent.state == State::Wanted);
    if RemovalMarker::new(settings).read().is_some() && under_way.is_none() {
        return Ok(None);
    }
    block_on(status::ask(settings))??;
    let intent = match under_way {
        Some(intent) if intent.force || !force => return Ok(Some(intent.request)),
        Some(intent) => Intent { force, ..intent },
        None => file.request(force),
    };
    file.write(&intent)?;
    Ok(Some(intent.request))
}

fn already(settings: &Settings, file: &IntentFile) -> Intent {
    let mut message = format!("{} has already left forest {}", settings.node, settings.forest);
    let intent = file.read().unwrap_or_else(|| file.request(false));
    if store::look(&settings.engine.data_dir) != Ok(Store::Empty) {
        let dir = settings.engine.data_dir.display();
        message.push_str(&format!("; it was removed by other nodes, so the data in {dir} was not evacuated"));
    }
    Intent { message, state: State::Left, ..intent }
}

/// Returns whether the node was evacuated and its store is still empty. If so, deleting the machine loses no data.
fn is_emptied(settings: &Settings, intent: &Intent) -> bool {
    intent.emptied && store::look(&settings.engine.data_dir) == Ok(Store::Empty)
}

/// Waits until the request has completed or been refused, and prints progress to stderr.
async fn follow(settings: &Settings, file: &IntentFile, request: &str) -> Result<Intent, Failure> {
    let mut heard = Instant::now();
    let mut said = String::new();
    loop {
        match file.read() {
            Some(intent) if intent.request != request => {
                let error = anyhow!("the leave request in {} was replaced by another one", file.path().display());
                return Err(Failure::new(Reason::Busy.code(), error));
            }
            Some(intent) if intent.state != State::Wanted => return Ok(intent),
            _ => {}
        }
        match status::look(settings).await {
            Ok(report) => {
                heard = Instant::now();
                let check = &report.checks[CheckName::NatsJetstream];
                if check.is(Reason::Leaving) && check.output != said {
                    said.clone_from(&check.output);
                    explain(&said);
                }
            }
            Err(failure) if heard.elapsed() > SILENT => return Err(failure),
            Err(_) => {}
        }
        tokio::time::sleep(PAUSE).await;
    }
}

fn shape(intent: &Intent, status: &str, emptied: bool, error: &Value) -> Value {
    json!({
        "forest_id": intent.forest_id, "node_id": intent.node_id, "status": status,
        "moved": intent.moved, "scaled_down": intent.lowered, "lost": intent.lost, "evacuated": emptied, "error": error,
    })
}

fn refused(common: &Common, intent: &Intent) -> ExitCode {
    let code = intent.reason.clone().unwrap_or_default();
    let remedy = Reason::of_code(&code).map_or("", Reason::remedy);
    if common.json {
        print_json(&shape(intent, "refused", false, &json!({"reason": code, "message": intent.message})));
    }
    explain(&format!("{} cannot leave: {}; {remedy}", intent.node_id, intent.message));
    ExitCode::FAILURE
}

fn done(settings: &Settings, common: &Common, intent: &Intent) -> ExitCode {
    if common.json {
        print_json(&shape(intent, "left", is_emptied(settings, intent), &Value::Null));
        return ExitCode::SUCCESS;
    }
    let mut text = intent.message.clone();
    for (what, streams) in [
        ("streams moved to the remaining nodes", &intent.moved),
        ("streams scaled down to fit the remaining nodes", &intent.lowered),
        ("streams lost because of --force", &intent.lost),
    ] {
        if !streams.is_empty() {
            text.push_str(&format!("\n{what}: {}", streams.join(", ")));
        }
    }
    print(&text);
    ExitCode::SUCCESS
}
