//! Detects whether the engine's routes use TLS.

use crate::config::AgentSettings;
use crate::engine::nats_server;

/// The start of the `tls` block inside `cluster` in a rendered server config.
const ROUTE_TLS_BLOCK: &str = "\n  tls {\n";

/// Returns whether the engine's config file enables TLS on routes. Returns `false` if there is no such file.
pub fn routes_use_tls(settings: &AgentSettings) -> bool {
    let config = settings.runtime_dir.join(nats_server::CONFIG_FILE_NAME);
    std::fs::read_to_string(config).is_ok_and(|text| text.contains(ROUTE_TLS_BLOCK))
}
