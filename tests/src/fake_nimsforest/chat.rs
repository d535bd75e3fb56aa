//! Emulates the nims, the treehouses and the Telegram songbirds of `forest.yaml`, with [`FakeAnthropic`] as the AI service.
//!
//! Each handles one leaf at a time from a queue in memory, and writes nothing to HUMUS. A sent
//! reply is recorded in the event log. These words in a message's text decide how long it takes:
//!
//! | Word | Effect |
//! | --- | --- |
//! | `DELAY=SECONDS` | The nim takes that long. |
//! | `HANG` | The nim never finishes, and handles no further leaf. |
//! | `SEND_DELAY=SECONDS` | The songbird takes that long. |

use std::fs;
use std::path::Path;
use std::time::Duration;

use async_nats::SubscribeError;
use serde::Deserialize;
use serde_json::{Value, json};

use super::application::FakeNimsforestApplication;
use super::record::NimsforestEventLogWriter;
use super::{goroutines, log};
use crate::anthropic::{FakeAnthropic, RETIRED_MODEL};

/// The file in the data directory with the status that the AI service gives every request, if it has one.
pub const AI_STATUS_FILE: &str = "fake-ai-status";
/// The file in the data directory that makes Telegram refuse connections while it says `true`.
pub const TELEGRAM_DOWN_FILE: &str = "fake-telegram-down";
/// The only key that the AI service refuses.
pub const WRONG_API_KEY: &str = "sk-ant-mistyped";
/// The time that a call of the AI service or of Telegram takes, unless the message sets another.
const DEFAULT_DELAY: Duration = Duration::from_millis(50);

/// A nim of `forest.yaml`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct NimConfig {
    subscribes: String,
    /// The subject of its answers, in which `{chat_id}` stands for the chat.
    publishes: String,
    pub(super) prompt: std::path::PathBuf,
}

/// A treehouse of `forest.yaml`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct TreehouseConfig {
    subscribes: String,
    publishes: String,
    pub(super) script: std::path::PathBuf,
}

/// A songbird of `forest.yaml`. NimsForest has them only for Telegram.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct SongbirdConfig {
    listens: String,
    bot_token: String,
}

/// Starts a nim that answers each leaf with the leaf's own text.
pub(super) async fn start_nim(
    application: &FakeNimsforestApplication,
    name: &str,
    config: &NimConfig,
    data_dir: &Path,
) -> Result<(), SubscribeError> {
    let status_file = data_dir.join(AI_STATUS_FILE);
    let mut leaves = application.catch_leaves(&config.subscribes, goroutines::NIM).await?;
    log(&format!(
        "[Nim:{name}] Started - subscribes: {}, publishes: {}",
        config.subscribes, config.publishes
    ));

    let application = application.clone();
    let name = name.to_owned();
    let config = config.clone();
    tokio::task::spawn(async move {
        let mut service = FakeAnthropic::default();
        while let Some(message) = leaves.next().await {
            let leaf = serde_json::from_slice(&message.payload).unwrap_or_default();
            answer(&application, &mut service, &name, &config, &status_file, &leaf).await;
        }
    });
    Ok(())
}

async fn answer(
    application: &FakeNimsforestApplication,
    service: &mut FakeAnthropic,
    name: &str,
    config: &NimConfig,
    status_file: &Path,
    leaf: &Value,
) {
    let source = leaf["source"].as_str().unwrap_or_default();
    log(&format!("[Nim:{name}] Processing leaf from {} (source: {source})", config.subscribes));

    let message = &leaf["data"]["message"];
    let text = message["text"].as_str().unwrap_or_default();
    if text.split_whitespace().any(|word| word == "HANG") {
        return std::future::pending().await;
    }
    imitate_call(text, "DELAY=").await;

    let chat_id = message["chat"]["id"].to_string();
    let reply = json!({ "platform": "telegram", "chat_id": chat_id, "text": text });
    let model = std::env::var("ANTHROPIC_MODEL").unwrap_or(RETIRED_MODEL.to_owned());
    let has_wrong_key = std::env::var("ANTHROPIC_API_KEY").is_ok_and(|key| key == WRONG_API_KEY);
    let answer = match fs::read_to_string(status_file).unwrap_or_default().parse() {
        Ok(status) => Err((status, json!({"type": "error"}))),
        Err(_) if has_wrong_key => Err((401, json!({"type": "error"}))),
        Err(_) => service.answer(&model, &reply).map_err(|body| (404, body)),
    };
    let output: Value = match answer {
        Ok(answer) => serde_json::from_str(&answer).unwrap_or_else(|_| json!({ "response": answer })),
        Err((status, body)) => {
            let cause = format!("claude API request failed with status {status}: {body}");
            return log(&format!("[Nim:{name}] Error processing: error calling brain: {cause}"));
        }
    };

    let subject = config.publishes.replace("{chat_id}", output["chat_id"].as_str().unwrap_or("{chat_id}"));
    application.drop_leaf(&subject, &format!("nim:{name}"), &output).await;
    log(&format!("[Nim:{name}] Dropped leaf to {subject}"));
}

/// Starts a treehouse. The fake has no interpreter, so it takes the fence off an answer, whatever its script says.
pub(super) async fn start_treehouse(
    application: &FakeNimsforestApplication,
    name: &str,
    config: &TreehouseConfig,
) -> Result<(), SubscribeError> {
    let TreehouseConfig { subscribes, publishes, .. } = config.clone();
    let mut leaves = application.catch_leaves(&subscribes, goroutines::TREEHOUSE).await?;

    let application = application.clone();
    let name = name.to_owned();
    tokio::task::spawn(async move {
        while let Some(message) = leaves.next().await {
            let leaf: Value = serde_json::from_slice(&message.payload).unwrap_or_default();
            let source = leaf["source"].as_str().unwrap_or_default();
            log(&format!("[TreeHouse:{name}] Processing leaf from {subscribes} (source: {source})"));

            let fenced = leaf["data"]["response"].as_str().unwrap_or_default();
            let json = fenced.trim_start_matches("```json").trim_end_matches("```");
            let output = serde_json::from_str(json).unwrap_or_else(|_| leaf["data"].clone());
            application.drop_leaf(&publishes, &format!("treehouse:{name}"), &output).await;
            log(&format!("[TreeHouse:{name}] Dropped leaf to {publishes}"));
        }
    });
    Ok(())
}

/// Starts a songbird that records its replies in `event_log`.
pub(super) async fn start_songbird(
    application: &FakeNimsforestApplication,
    name: &str,
    config: &SongbirdConfig,
    data_dir: &Path,
    event_log: &NimsforestEventLogWriter,
) -> Result<(), SubscribeError> {
    let mut leaves = application.catch_leaves(&config.listens, goroutines::SONGBIRD).await?;
    log(&format!("[TelegramSongbird] Started: {name} (listening: {})", config.listens));

    let name = name.to_owned();
    let event_log = event_log.clone();
    let down_file = data_dir.join(TELEGRAM_DOWN_FILE);
    let url = format!("https://api.telegram.org/bot{}/sendMessage", config.bot_token);
    tokio::task::spawn(async move {
        while let Some(message) = leaves.next().await {
            let leaf: Value = serde_json::from_slice(&message.payload).unwrap_or_default();
            if leaf["data"]["platform"] != "telegram" {
                log(&format!("[TelegramSongbird] {name}: Ignoring non-telegram chirp (platform: )"));
                continue;
            }
            let chat_id = leaf["data"]["chat_id"].as_str().unwrap_or_default();
            imitate_call(leaf["data"]["text"].as_str().unwrap_or_default(), "SEND_DELAY=").await;

            if fs::read_to_string(&down_file).is_ok_and(|text| text == "true") {
                let cause =
                    format!("failed to send request: Post {url:?}: dial tcp: connect: connection refused");
                log(&format!("[TelegramSongbird] {name}: Failed to send message: {cause}"));
                continue;
            }
            event_log.record_reply(chat_id);
            log(&format!("[TelegramSongbird] {name}: Chirped to chat {chat_id}"));
        }
    });
    Ok(())
}

/// Takes the number of seconds that follows `prefix` in a word of `text`.
#[expect(clippy::disallowed_methods, reason = "the delay imitates a call of another service")]
async fn imitate_call(text: &str, prefix: &str) {
    let seconds = text.split_whitespace().find_map(|word| word.strip_prefix(prefix)?.parse().ok());
    tokio::time::sleep(seconds.map_or(DEFAULT_DELAY, Duration::from_secs_f64)).await;
}
