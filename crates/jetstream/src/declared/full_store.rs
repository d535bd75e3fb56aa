//! Frees a full store by lowering the `max_bytes` of a declared stream, which has no leader then.
//!
//! A server above its limit stands for no election (`outOfResources` in its `raft.go`), so the stream can be neither read
//! nor drained. The meta leader still passes an update on to each replica, although the request may get no response.
//!
//! With `discard: new`, a replica keeps the messages beyond a new limit (see
//! `findings/nats-server-keeps-messages-beyond-a-lowered-limit-with-discard-new.sh`). The update therefore has `discard: old`,
//! and the next round restores the declared value.

use std::collections::{BTreeMap, BTreeSet};

use forest_basics::size::format_bytes;
use forest_core::nats::account::qualify;
use forest_core::nats::monitor::{StreamConfig, StreamState};
use forest_core::rpc::PlanDeclarations;
use forest_core::streams::declared::{DeclarationAction, DeclarationChange};
use forest_core::streams::{DataEffectKind, StreamInventory};
use serde::Deserialize;
use serde_json::json;

use super::plan::{DeclarationSteps, Trim, defaults_for};
use super::{DeclaredStreams, READ_TIMEOUT};

/// The part of a `JSZ` response with the complete configuration of each stream.
#[derive(Deserialize)]
struct StoredConfigs {
    #[serde(default)]
    account_details: Vec<AccountConfigs>,
}

#[derive(Deserialize)]
struct AccountConfigs {
    name: String,
    #[serde(default)]
    stream_detail: Vec<StoredStream>,
}

#[derive(Deserialize)]
struct StoredStream {
    config: StreamConfig,
    state: StreamState,
}

impl DeclaredStreams {
    /// Returns a trim for each `unavailable` stream on a full store whose declaration lowers `max_bytes` below its size, by
    /// qualified name. A stream that cannot be examined is left out.
    pub(super) async fn find_trims(
        &self,
        request: &PlanDeclarations,
        unavailable: &BTreeSet<String>,
    ) -> BTreeMap<String, Trim> {
        let mut trims = BTreeMap::new();
        if unavailable.is_empty() {
            return trims;
        }
        let Ok(inventory) = self.observer.inventory().await else { return trims };

        for declared in
            request.spec.declared_streams().filter(|declared| unavailable.contains(&declared.stream_name()))
        {
            let name = declared.stream_name();
            let defaults = defaults_for(&request.spec, declared.account, request.nodes, self.limits);
            let wanted = defaults.stream_config(declared, None);
            let Some(limit) = size_limit(&wanted) else { continue };
            let Some(node) = find_full_replica(&inventory, &name) else { continue };
            let Some(StoredStream { config, state }) = self.read_replica(node, &name).await else { continue };
            if state.bytes <= limit || size_limit(&config).is_some_and(|present| present <= limit) {
                continue;
            }

            let old_limit = size_limit(&config).map_or_else(|| "unlimited".to_owned(), format_bytes);
            let change = DeclarationChange {
                action: DeclarationAction::Update,
                key: declared.key(),
                field: Some("max_bytes".to_owned()),
                detail: format!("{old_limit} → {} (frees the full store)", format_bytes(limit)),
            };
            trims.insert(name, Trim { change, stored: config, wanted });
        }
        trims
    }

    /// Sends the trims of `plan`. Only the next reading shows whether they have worked.
    pub(super) async fn run_trims(&self, plan: &DeclarationSteps) {
        for (stream, trim) in &plan.trims {
            if let Err(err) = self.nats.trim_stream(stream, trim.stored.clone(), trim.wanted.max_bytes).await
            {
                tracing::debug!(stream, %err, "the update of a stream on a full store was not confirmed");
            }
        }
    }

    /// Returns `stream` as the server of `node` has it.
    async fn read_replica(&self, node: &str, stream: &str) -> Option<StoredStream> {
        let options = json!({"server_name": node, "exact_match": true, "accounts": true, "streams": true, "config": true});
        let request =
            self.system.as_ref()?.request_monitoring("$SYS.REQ.SERVER.PING.JSZ", &options, READ_TIMEOUT);
        let stored: StoredConfigs = request.await.ok()?;

        stored.account_details.into_iter().find_map(|account| {
            let mut streams = account.stream_detail.into_iter();
            streams.find(|stored| qualify(&account.name, &stored.config.name) == stream)
        })
    }
}

impl DeclarationSteps {
    /// Adds `trims` and their losses to the plan. Those streams are compared in full only in the next round.
    pub(super) fn add_trims(&mut self, trims: BTreeMap<String, Trim>) {
        for (stream, trim) in &trims {
            let loss =
                "an unknown number of its oldest messages is deleted, whether or not they were consumed";
            self.predict(DataEffectKind::Lost, stream, None, loss.to_owned());
            self.changes.push(trim.change.clone());
            self.warn_if_full_after_trim(stream, &trim.wanted);
            self.unavailable.remove(stream);
        }
        self.trims = trims;
    }

    /// Warns that `stream` is at its limit once it is trimmed, if its `config` then refuses messages.
    pub(super) fn warn_if_full_after_trim(&mut self, stream: &str, config: &StreamConfig) {
        if config.discards_new_messages() {
            self.warnings.insert(format!(
                "{stream} is then at its new limit, and with `discard: new` it refuses messages until you raise that \
                 limit or messages are removed"
            ));
        }
    }
}

fn size_limit(config: &StreamConfig) -> Option<u64> {
    u64::try_from(config.max_bytes).ok().filter(|bytes| *bytes > 0)
}

/// Returns a node on which the store that holds a replica of the stream `name` is full.
fn find_full_replica<'a>(inventory: &'a StreamInventory, name: &str) -> Option<&'a str> {
    inventory.full_replicas_of(inventory.stream(name)?).into_iter().next()
}
