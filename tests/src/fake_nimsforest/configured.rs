//! Emulates the components that `forest.yaml` configures: trees with their own observers, webhooks, timed sources,
//! nims, songbirds and NimsForest's HTTP API. A failure here is only a warning, and the process continues
//! without them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::anyhow;
use aws_lc_rs::hmac;
use axum::Router;
use axum::body::Bytes;
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::{self, Next};
use axum::routing::{get, post};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use super::application::{EmulatedTreeKind, FakeNimsforestApplication, observer_error};
use super::chat::{self, NimConfig, SongbirdConfig, TreehouseConfig};
use super::fault::InjectedNimsforestFault;
use super::record::NimsforestEventLogWriter;
use super::script::EmulatedScript;
use super::settings::FakeNimsforestConfig;
use super::{log, print_line};

const OK_BODY: &str = r#"{"status":"ok"}"#;
/// The key of a webhook's body whose text the fake logs as a line of its own. A sender can achieve that with the real
/// NimsForest too.
const LOG_LINE_KEY: &str = "fake_log_line";
/// The largest event that fits into a message of 1 MiB, in base64 and with its envelope.
const MAX_EVENT_BYTES: usize = ((1 << 20) - 80) / 4 * 3;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct NimsforestConfigFile {
    sources: BTreeMap<String, NimsforestDataSourceConfig>,
    trees: BTreeMap<String, NimsforestTreeConfig>,
    treehouses: BTreeMap<String, TreehouseConfig>,
    nims: BTreeMap<String, NimConfig>,
    songbirds: BTreeMap<String, SongbirdConfig>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct NimsforestDataSourceConfig {
    r#type: String,
    publishes: String,
    path: String,
    /// The key of a webhook's signature, or `${NAME}` for the value of an environment variable.
    secret: String,
    /// The headers of a webhook that its event includes.
    headers: Vec<String>,
    /// The interval of a timed source, such as `30s`.
    interval: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct NimsforestTreeConfig {
    watches: String,
    publishes: String,
    script: PathBuf,
}

/// Finds NimsForest's configuration file: the given path if it exists, otherwise the first default location that does.
fn find_config(explicit_path: Option<&Path>) -> Option<PathBuf> {
    let defaults = ["config/forest.yaml", "/etc/nimsforest/forest.yaml", "forest.yaml"].map(Path::new);
    explicit_path.into_iter().chain(defaults).find(|path| path.exists()).map(Path::to_owned)
}

/// Starts the NimsForest components that are configured in `forest.yaml`, if that file exists.
pub(super) async fn start(
    settings: &FakeNimsforestConfig,
    application: &FakeNimsforestApplication,
    event_log: &NimsforestEventLogWriter,
) {
    let Some(path) = find_config(settings.config.as_deref()) else { return };
    print_line(&format!("\n🌳 Loading YAML-configured runtime...\n   Config: {}", path.display()));
    let config = match read_config(&path) {
        Ok(config) => config,
        Err(err) => return log(&format!("⚠️  Failed to load runtime config: {err}")),
    };
    if !settings.has_api_key {
        log("⚠️  Failed to create AI brain: no AI API key found (set ANTHROPIC_API_KEY or OPENAI_API_KEY)");
        log("   Using simple fallback brain (set ANTHROPIC_API_KEY for AI)");
    }
    let config_dir = path.parent().unwrap_or(Path::new(""));
    if let Err(err) = check_component_files(&config, config_dir) {
        return log(&format!("⚠️  Failed to create runtime forest: {err}"));
    }
    let webhooks = start_webhooks(settings, &config, application).await;
    let started = async {
        start_trees(settings, &config, config_dir, application).await?;
        start_subscribers(&config, &settings.jetstream_dir, application, event_log).await
    };
    if let Err(err) = started.await {
        webhooks.iter().for_each(JoinHandle::abort);
        return log(&format!("⚠️  Failed to start runtime forest: {err}"));
    }
    start_timed_sources(&config, application);
    let houses = config.treehouses.len();
    let nims = config.nims.len();
    log(&format!(
        "[Forest] Started with {} sources, {} trees, {houses} treehouses, {nims} nims and {} songbirds",
        config.sources.len(),
        config.trees.len(),
        config.songbirds.len()
    ));
    print_line(&format!("   ✅ Runtime started with {houses} TreeHouses and {nims} Nims"));
    serve("API", &settings.api_address, Router::new().route("/health", get(OK_BODY))).await;
    print_line(&format!("   🔧 Management API at http://{}", settings.api_address));
}

fn read_config(path: &Path) -> anyhow::Result<NimsforestConfigFile> {
    let text = std::fs::read_to_string(path).map_err(|err| anyhow!("failed to read config file: {err}"))?;
    let config: NimsforestConfigFile =
        serde_saphyr::from_str(&text).map_err(|err| anyhow!("failed to parse config YAML: {err}"))?;
    for (name, tree) in &config.trees {
        let missing = [("watches", tree.watches.is_empty()), ("publishes", tree.publishes.is_empty())];
        if let Some((key, _)) = missing.iter().find(|(_, missing)| *missing) {
            return Err(anyhow!("invalid config: tree {name:?}: missing {key}"));
        }
    }
    Ok(config)
}

/// Checks that the script and prompt files of the configured NimsForest components exist.
fn check_component_files(config: &NimsforestConfigFile, config_dir: &Path) -> anyhow::Result<()> {
    let houses = config.treehouses.iter().map(|(name, component)| ("treehouse", name, &component.script));
    let nims = config.nims.iter().map(|(name, component)| ("nim", name, &component.prompt));
    for (kind, name, file) in houses.chain(nims) {
        let file = config_dir.join(file);
        if !file.is_file() {
            let file = file.display();
            return Err(anyhow!("failed to create {kind} {name}: open {file}: no such file or directory"));
        }
    }
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "the delay imitates NimsForest's timeout")]
async fn start_trees(
    settings: &FakeNimsforestConfig,
    config: &NimsforestConfigFile,
    config_dir: &Path,
    application: &FakeNimsforestApplication,
) -> anyhow::Result<()> {
    for (name, tree) in &config.trees {
        let script = config_dir.join(&tree.script);
        let kind = match EmulatedScript::load(&script) {
            Ok(script) => {
                EmulatedTreeKind::Configured { name: name.clone(), publishes: tree.publishes.clone(), script }
            }
            Err(err) => {
                let script = script.display();
                log(&format!(
                    "[Forest] Warning: failed to create tree {name}: failed to load script {script}: {err}"
                ));
                continue;
            }
        };
        let start_error = |err: &dyn std::fmt::Display| {
            anyhow!("failed to start tree {name}: {}", observer_error(&tree.watches, &err.to_string()))
        };
        if settings.fault == Some(InjectedNimsforestFault::HalfStart) {
            tokio::time::sleep(settings.request_timeout).await;
            return Err(start_error(&"context deadline exceeded"));
        }
        application.start_observer(&tree.watches, kind).await.map_err(|err| start_error(&err))?;
    }
    Ok(())
}

async fn start_subscribers(
    config: &NimsforestConfigFile,
    data_dir: &Path,
    application: &FakeNimsforestApplication,
    event_log: &NimsforestEventLogWriter,
) -> anyhow::Result<()> {
    for (name, treehouse) in &config.treehouses {
        chat::start_treehouse(application, name, treehouse).await?;
    }
    for (name, nim) in &config.nims {
        chat::start_nim(application, name, nim, data_dir).await?;
    }
    for (name, songbird) in &config.songbirds {
        chat::start_songbird(application, name, songbird, data_dir, event_log).await?;
    }
    Ok(())
}

/// Starts the sources that publish to RIVER at an interval. Unless a tree watches their subject, RIVER is never empty.
fn start_timed_sources(config: &NimsforestConfigFile, application: &FakeNimsforestApplication) {
    for (name, source) in config.sources.iter().filter(|(_, source)| source.r#type == "ceremony") {
        let interval = source.interval.parse::<jiff::SignedDuration>().ok();
        let Some(interval) = interval.filter(jiff::SignedDuration::is_positive) else {
            log(&format!("[Forest] Warning: failed to create source {name}: invalid interval"));
            continue;
        };
        let application = application.clone();
        let subject = source.publishes.clone();
        let payload = json!({ "source": name });
        tokio::task::spawn(async move {
            let mut ticks = tokio::time::interval(interval.unsigned_abs());
            ticks.tick().await;
            loop {
                ticks.tick().await;
                if let Err(err) = application.publish_to_river(&subject, &payload).await {
                    log(&format!("[CeremonySource] Failed to flow data: {err}"));
                }
            }
        });
    }
}

/// Returns whether a webhook request has the HMAC-SHA256 signature that `secret` requires. An empty secret requires
/// none.
fn has_valid_signature(secret: &str, headers: &HeaderMap, body: &[u8]) -> bool {
    let signature = headers.get("X-Signature-256").and_then(|value| value.to_str().ok()).unwrap_or_default();
    let signature = const_hex::decode(signature.trim_start_matches("sha256=")).unwrap_or_default();
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
    secret.is_empty() || hmac::verify(&key, body, &signature).is_ok()
}

/// Publishes the body of a request for the source `name` to NimsForest's input stream RIVER. The status shows whether that
/// succeeded, and is 500 also if it never can.
async fn handle_webhook(
    application: &FakeNimsforestApplication,
    name: &str,
    source: &NimsforestDataSourceConfig,
    headers: &HeaderMap,
    body: &[u8],
) -> (StatusCode, &'static str) {
    let secret = match source.secret.strip_prefix("${").and_then(|rest| rest.strip_suffix('}')) {
        Some(variable) => std::env::var(variable).unwrap_or_default(),
        None => source.secret.clone(),
    };
    if !has_valid_signature(&secret, headers, body) {
        return (StatusCode::UNAUTHORIZED, "Invalid signature\n");
    }

    let body: Value = match serde_json::from_slice(body) {
        Ok(body) => body,
        Err(_) if source.r#type == "telegram" => return (StatusCode::BAD_REQUEST, "Invalid update\n"),
        Err(_) => return (StatusCode::INTERNAL_SERVER_ERROR, "Failed to process payload\n"),
    };
    if let Some(line) = body[LOG_LINE_KEY].as_str() {
        log(line);
    }

    let mut event = json!({ "body": body, "timestamp": jiff::Timestamp::now().to_string(), "source": name });
    for header in &source.headers {
        if let Some(value) = headers.get(header) {
            event["headers"][header] = String::from_utf8_lossy(value.as_bytes()).into();
        }
    }

    // Go's encoder writes each of these characters as an escape of six bytes.
    let text = event.to_string();
    let fits = text.len() + 5 * text.matches(['<', '>', '&']).count() <= MAX_EVENT_BYTES;
    if fits && application.publish_to_river(&source.publishes, &event).await.is_ok() {
        (StatusCode::OK, OK_BODY)
    } else {
        (StatusCode::INTERNAL_SERVER_ERROR, "Failed to process webhook\n")
    }
}

/// Starts the webhook server.
async fn start_webhooks(
    settings: &FakeNimsforestConfig,
    config: &NimsforestConfigFile,
    application: &FakeNimsforestApplication,
) -> Option<JoinHandle<()>> {
    let sources: Vec<_> = config
        .sources
        .iter()
        .filter(|(_, source)| matches!(&*source.r#type, "http_webhook" | "telegram"))
        .collect();
    if sources.is_empty() {
        return None;
    }
    let mut router = Router::new().route("/health", get(OK_BODY));
    for (name, source) in sources {
        let application = application.clone();
        let name = name.clone();
        let own_source = source.clone();
        let handler = move |headers: HeaderMap, body: Bytes| async move {
            handle_webhook(&application, &name, &own_source, &headers, &body).await
        };
        router = router.route(&source.path, post(handler));
    }
    log(&format!("[WebhookServer] Listening on {}", settings.webhook_address));
    serve("WebhookServer", &settings.webhook_address, router).await
}

/// Serves `router` at `address` and logs every request. A failure to bind is only logged.
async fn serve(name: &'static str, address: &str, router: Router) -> Option<JoinHandle<()>> {
    let router = router.layer(middleware::from_fn(move |request: Request, next: Next| {
        // Go's HTTP server answers `OPTIONS *` itself, so NimsForest never sees it.
        if request.uri().path() != "*" {
            log(&format!("[{name}] {} {}", request.method(), request.uri().path()));
        }
        next.run(request)
    }));
    match tokio::net::TcpListener::bind(address).await {
        Ok(listener) => Some(tokio::task::spawn(async move {
            let _ = axum::serve(listener, router).await;
        })),
        Err(err) => {
            let cause = if err.kind() == std::io::ErrorKind::AddrInUse {
                "bind: address already in use"
            } else {
                "bind failed"
            };
            log(&format!("[{name}] Server error: listen tcp {address}: {cause}"));
            None
        }
    }
}
