//! The debug log of `-vv`, which shows outgoing requests. It contains names and addresses, but never secrets.

use std::io;

use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

/// The modules whose events are shown. Other libraries may log the data that they send.
const LOGGED_MODULES: &[&str] =
    &[env!("CARGO_CRATE_NAME"), "forest_basics::http", "forest_hetzner", "forest_webdav"];

/// Starts logging to stderr.
pub(super) fn init() {
    let layer = tracing_subscriber::fmt::layer().with_writer(io::stderr).with_ansi(false).with_target(false);
    let filter =
        Targets::new().with_targets(LOGGED_MODULES.iter().map(|module| (*module, LevelFilter::DEBUG)));
    // An error only means that logging is already initialized.
    let _ = tracing_subscriber::registry().with(filter).with(layer).try_init();
}
