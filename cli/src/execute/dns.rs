//! Publishes the nodes' addresses in DNS, and waits for resolvers to notice.

use std::time::Duration;

use forest_basics::id::NodeId;

use super::Executor;
use crate::error::CliError;
use crate::ui::progress::ProgressReporter;

/// Publishes the active members and withdraws the `withdrawn` ones. Returns the time for which clients may still use
/// the earlier records.
pub(super) async fn publish_addresses(
    executor: &Executor<'_>,
    withdrawn: &[NodeId],
) -> Result<Duration, CliError> {
    let has_hostnames = !executor.document.spec.clients.hostnames.is_empty();
    match &executor.forest.provider.services.dns {
        Some(dns) if has_hostnames => dns.publish(&executor.forest.record, withdrawn).await,
        _ => Ok(Duration::ZERO),
    }
}

/// Waits for the `ttl` of records, and shows the `change` to them as the progress of `subject`.
#[expect(clippy::disallowed_methods, reason = "the caches of resolvers cannot be observed")]
pub(super) async fn wait_for_resolvers(
    subject: &str,
    change: &str,
    ttl: Duration,
    progress: &mut ProgressReporter,
) {
    progress.set_status(subject, &format!("{change}; waiting {} s for caches to expire", ttl.as_secs()));
    tokio::time::sleep(ttl).await;
}
