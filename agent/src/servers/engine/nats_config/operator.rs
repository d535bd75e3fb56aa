//! Combines the operator's options for one server with those of the agent that have the same name.

use forest_core::nats::account::{DEFAULT_ACCOUNT, GLOBAL_ACCOUNT};
use forest_core::spec::ClientProtocol;
use forest_core::spec::server_config::{ConfiguredServer, ResolvedServerOptions};
use forest_jetstream::api::node_tag;
use serde_json::Value;

use super::accounts::add_anonymous_login;
use super::{NatsConfigTextBuilder, NatsServerConfigInputs, NatsServerRole, UNLIMITED_CONSUMERS, protocols};
use crate::servers::engine::server_options::NodeServerOptions;

/// Writes the operator's top-level options for the server of `inputs`, and makes `text` add the others to their blocks.
///
/// Call this before the client gate is included: the last value of an option wins, and the gate sets `max_connections`.
pub(super) fn add_options(
    text: &mut NatsConfigTextBuilder,
    inputs: &NatsServerConfigInputs<'_>,
    node: &NodeServerOptions,
) {
    let server = match inputs.role {
        NatsServerRole::Engine { .. } => ConfiguredServer::Engine,
        NatsServerRole::Ingress { .. } => ConfiguredServer::Ingress,
        NatsServerRole::Witness => ConfiguredServer::Witness,
    };

    let mut options = node.options.for_server(server);
    match inputs.role {
        NatsServerRole::Engine { accepts_streams, .. } => {
            if let Some(mut tags) = options.get("server_tags").and_then(Value::as_array).cloned() {
                if accepts_streams {
                    tags.push(Value::from(node_tag(inputs.name)));
                }
                options.set("server_tags", tags);
            }
            add_anonymous_login(&mut options, node);
        }
        NatsServerRole::Ingress { clients, limits, .. } => {
            // Without this option, the server keeps `$JS.API` from crossing a leaf node connection. As one of `options`, it
            // makes the server restart for a new account, which a reload refuses.
            if clients.accepts(ClientProtocol::LeafNodes) {
                let mut accounts: Vec<_> = node.accounts.keys().map(String::as_str).collect();
                if accounts.is_empty() {
                    accounts.push(GLOBAL_ACCOUNT);
                }
                let domains: Value = accounts.into_iter().map(|name| (name, "")).collect();
                options.set("default_js_domain", domains);
            }

            if let Some(required) = options.raised_ingress_pending(limits.max_pending_bytes) {
                options.set("max_pending", required);
            }
            if let Some(domain) = node.jetstream_domain() {
                add_domain_mappings(&mut options, domain);
            }
        }
        NatsServerRole::Witness => add_anonymous_login(&mut options, node),
    }

    for line in &node.comments(server, &options) {
        text.line(line);
    }
    if let Some(Value::Object(mappings)) = options.remove("mappings") {
        text.default_mappings = mappings;
    }
    if !node.accounts.is_empty() {
        bind_remotes_to_default_account(&mut options);
    }
    for line in &options.lines(None) {
        text.line(line);
    }

    // The agent itself has such a block only for the listener of an ingress server.
    let has_listener = match inputs.role {
        NatsServerRole::Ingress { clients, .. } => clients.accepts(ClientProtocol::LeafNodes),
        _ => false,
    };
    let has_remotes = !has_listener && !options.lines(Some("leafnodes")).is_empty();
    text.operator_options = options;
    if has_remotes {
        text.block("leafnodes", |_| {});
    }
}

/// Writes the agent's JetStream limits and then the operator's, which win. A second block would replace the first.
pub(super) fn add_jetstream_limits(block: &mut NatsConfigTextBuilder) {
    block.line(UNLIMITED_CONSUMERS);
    if let Some(Value::Object(limits)) = block.operator_options.remove("jetstream.limits") {
        // The server would choose at random between keys that differ only in case.
        block.entries(&limits.into_iter().map(|(key, value)| (key.to_lowercase(), value)).collect());
    }
}

/// Lets external clients address the engines' JetStream `domain`, which a server without JetStream does not know.
fn add_domain_mappings(options: &mut ResolvedServerOptions, domain: &str) {
    let mut mappings = options.get("mappings").and_then(Value::as_object).cloned().unwrap_or_default();
    mappings.extend(protocols::domain_mappings(domain));
    options.set("mappings", mappings);
}

/// Binds each leaf node remote that names no account to the default one. The server would choose `$G`, which has no clients.
fn bind_remotes_to_default_account(options: &mut ResolvedServerOptions) {
    let Some(mut remotes) = options.get("leafnodes.remotes").and_then(Value::as_array).cloned() else {
        return;
    };
    for remote in remotes.iter_mut().filter_map(Value::as_object_mut) {
        // `local` is the server's other name for this key.
        let account = remote.shift_remove("account").or(remote.shift_remove("local"));
        let account = account.filter(|account| account != GLOBAL_ACCOUNT).unwrap_or(DEFAULT_ACCOUNT.into());
        remote.insert("account".to_owned(), account);
    }
    options.set("leafnodes.remotes", remotes);
}
