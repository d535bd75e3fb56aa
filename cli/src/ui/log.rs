//! The debug log of `--verbose`, which shows outgoing requests. It contains names and addresses, but never secrets.

use std::io;

use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

/// Starts logging to stderr. Only this crate's events are enabled, because libraries may log the data that they send.
pub(super) fn init() {
    let layer = tracing_subscriber::fmt::layer().with_writer(io::stderr).with_ansi(false).with_target(false);
    let filter = Targets::new().with_target(env!("CARGO_CRATE_NAME"), LevelFilter::DEBUG);
    // An error only means that logging is already initialized.
    let _ = tracing_subscriber::registry().with(filter).with(layer).try_init();
}
