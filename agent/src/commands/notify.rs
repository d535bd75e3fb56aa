//! Sends a test message and a heartbeat from this node, for `morpheus notify`.

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;

use super::{CommandResult, try_block_on};
use crate::config::AgentSettings;
use crate::health::notifier::webhook;
use crate::share;

/// Returns the keys of the spec whose URLs have accepted a request.
pub(super) fn perform(settings: &AgentSettings) -> CommandResult<Vec<String>> {
    let urls = share::authorized_document(settings).and_then(|document| document.content().notify_urls());
    let urls = urls.ok_or_else(|| {
        Fault::new(Reason::NotificationFailed, format!("forest {} has no URL to notify", settings.forest))
            .with_remedy("set notify.url in its spec, and run `morpheus apply -f FILE`")
    })?;
    try_block_on(webhook::send_test(&urls, settings))
}
