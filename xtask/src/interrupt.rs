//! Defers Ctrl-C and termination signals, so that a command can clean up before it exits.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use anyhow::Context as _;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

static RECEIVED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Stops interrupt signals such as Ctrl-C from terminating the process, for the rest of its run. The caller must poll
/// [`received`].
pub(crate) fn defer() -> anyhow::Result<()> {
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        signal_hook::flag::register(signal, Arc::clone(&RECEIVED)).context("failed to handle signals")?;
    }
    Ok(())
}

/// Returns whether an interrupt signal has arrived since [`defer`].
pub(crate) fn received() -> bool {
    RECEIVED.load(Ordering::Relaxed)
}
