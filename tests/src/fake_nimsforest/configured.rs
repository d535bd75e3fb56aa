//! Emulates the components that `forest.yaml` configures: trees with their own observers, webhooks and NimsForest's
//! HTTP API. A failure here is only a warning, and the process continues without them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::anyhow;
use async_nats::HeaderMap;
use axum::Router;
use axum::http::StatusCode;
use axum::routing::{get, post};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use super::application::{FakeNimsforestApplication, observer_error};
use super::fault::InjectedNimsforestFault;
use super::settings::FakeNimsforestConfig;
use super::{log, print_line};

const OK_BODY: &str = r#"{"status":"ok"}"#;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct NimsforestConfigFile {
    sources: BTreeMap<String, NimsforestDataSourceConfig>,
    trees: BTreeMap<String, NimsforestTreeConfig>,
    treehouses: BTreeMap<String, NimsforestComponentConfig>,
    nims: BTreeMap<String, NimsforestComponentConfig>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct NimsforestDataSourceConfig {
    r#type: String,
    publishes: String,
    path: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct NimsforestTreeConfig {
    watches: String,
    publishes: String,
    script: PathBuf,
}

/// The configuration of a NimsForest component: a script for a "treehouse", or an AI prompt for a "nim".
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct NimsforestComponentConfig {
    script: PathBuf,
    prompt: PathBuf,
}

/// Finds NimsForest's configuration file: the given path if it exists, otherwise the first default location that does.
fn find_config(explicit_path: Option<&Path>) -> Option<PathBuf> {
    let defaults = ["config/forest.yaml", "/etc/nimsforest/forest.yaml", "forest.yaml"].map(Path::new);
    explicit_path.into_iter().chain(defaults).find(|path| path.exists()).map(Path::to_owned)
}

/// Starts the NimsForest components that are configured in `forest.yaml`, if that file exists.
pub(super) async fn start(settings: &FakeNimsforestConfig, application: &FakeNimsforestApplication) {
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
    if let Err(err) = start_trees(settings, &config, config_dir, application).await {
        webhooks.iter().for_each(JoinHandle::abort);
        return log(&format!("⚠️  Failed to start runtime forest: {err}"));
    }
    let houses = config.treehouses.len();
    let nims = config.nims.len();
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
        if !script.is_file() {
            log(&format!(
                "[Forest] Warning: failed to create tree {name}: failed to load script {}",
                script.display()
            ));
            continue;
        }
        let start_error = |err: &dyn std::fmt::Display| {
            anyhow!("failed to start tree {name}: {}", observer_error(&tree.watches, &err.to_string()))
        };
        if settings.fault == Some(InjectedNimsforestFault::HalfStart) {
            tokio::time::sleep(settings.timeout / 2).await;
            return Err(start_error(&"context deadline exceeded"));
        }
        application
            .start_observer(&tree.watches, Some(&tree.publishes))
            .await
            .map_err(|err| start_error(&err))?;
    }
    Ok(())
}

/// Starts the webhook server. A webhook publishes the request body to NimsForest's input stream RIVER, and its status
/// code shows whether that succeeded.
async fn start_webhooks(
    settings: &FakeNimsforestConfig,
    config: &NimsforestConfigFile,
    application: &FakeNimsforestApplication,
) -> Option<JoinHandle<()>> {
    let sources: Vec<_> =
        config.sources.iter().filter(|(_, source)| source.r#type == "http_webhook").collect();
    if sources.is_empty() {
        return None;
    }
    let mut router = Router::new().route("/health", get(OK_BODY));
    for (name, source) in sources {
        let library = application.library.clone();
        let publishes = source.publishes.clone();
        let name = name.clone();
        let handler = move |body: String| async move {
            let body: Value = serde_json::from_str(&body).unwrap_or_default();
            let payload = BASE64.encode(json!({ "body": body, "source": name }).to_string());
            let data = json!({ "subject": publishes, "data": payload }).to_string();
            match library.publish(&publishes, HeaderMap::new(), data.into_bytes()).await {
                Ok(()) => (StatusCode::OK, OK_BODY),
                Err(_) => (StatusCode::INTERNAL_SERVER_ERROR, "Failed to process webhook"),
            }
        };
        router = router.route(&source.path, post(handler));
    }
    serve("WebhookServer", &settings.webhook_address, router).await
}

/// Serves `router` at `address`. A failure to bind is only logged.
async fn serve(name: &str, address: &str, router: Router) -> Option<JoinHandle<()>> {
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
