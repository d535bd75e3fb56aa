//! Combines the operator's options for one server with those of the agent that have the same name.

use forest_core::server_config::{ConfiguredServer, ResolvedServerOptions};
use forest_jetstream::api::node_tag;
use serde_json::Value;

use super::{NatsConfigTextBuilder, NatsServerConfigInputs, NatsServerRole, protocols};
use crate::engine::server_options::NodeServerOptions;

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
        NatsServerRole::Admin => return,
    };
    let mut options = node.options.for_server(server);
    match inputs.role {
        NatsServerRole::Engine { accepts_streams, .. } => {
            if let Some(mut tags) = options.get("server_tags").and_then(Value::as_array).cloned() {
                tags.extend(accepts_streams.then(|| Value::from(node_tag(inputs.name))));
                options.set("server_tags", tags);
            }
        }
        NatsServerRole::Ingress { limits, .. } => {
            if let Some(required) = options.raised_ingress_pending(limits.max_pending_bytes) {
                options.set("max_pending", required);
            }
            if let Some(domain) = node.options.get("jetstream.domain").and_then(Value::as_str) {
                add_domain_mappings(&mut options, domain);
            }
        }
        NatsServerRole::Witness | NatsServerRole::Admin => {}
    }
    for line in node.comments(server, &options).into_iter().chain(options.lines(None)) {
        text.line(&line);
    }
    // The agent itself has no such block in the engine's configuration.
    let has_remotes = server == ConfiguredServer::Engine && !options.lines(Some("leafnodes")).is_empty();
    text.operator_options = options;
    if has_remotes {
        text.block("leafnodes", |_| {});
    }
}

/// Lets external clients address the engines' JetStream `domain`, which a server without JetStream does not know.
fn add_domain_mappings(options: &mut ResolvedServerOptions, domain: &str) {
    let mut mappings = options.get("mappings").and_then(Value::as_object).cloned().unwrap_or_default();
    mappings.extend(
        protocols::domain_mappings(domain).map(|(source, destination)| (source, Value::from(destination))),
    );
    options.set("mappings", mappings);
}
