//! Reads the ingress servers, which have clients but no streams.

use std::collections::BTreeMap;
use std::time::Duration;

use forest_core::nats::account::{DEFAULT_ACCOUNT, GLOBAL_ACCOUNT, account_of};
use forest_core::nats::monitor::{ConnectionUsage, Varz};
use forest_core::streams::{StreamInventory, StreamServerResponses, is_mqtt_stream};
use futures::future::join_all;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::gather::StreamInventoryGatherer;
use super::timeouts::within_timeout;
use crate::servers::ingress::{ingress_monitor_address, ingress_server_name};

/// Timeout for asking a server whether it serves MQTT. One that does not answer is not counted.
const MQTT_QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for asking an ingress server for the number of its clients.
const INGRESS_QUERY_TIMEOUT: Duration = Duration::from_millis(500);

impl StreamInventoryGatherer {
    /// Counts, for each account, the ingress servers that have served one of its MQTT clients. The others need no consumer
    /// of retained messages yet. Returns `None` if this node's server cannot be asked.
    pub(super) async fn count_mqtt_servers(
        &self,
        inventory: &StreamInventory,
    ) -> Option<BTreeMap<String, usize>> {
        let streams = inventory.streams.iter().filter(|stream| is_mqtt_stream(&stream.name));
        let mut counts: BTreeMap<_, _> =
            streams.map(|stream| (account_of(&stream.name).to_owned(), 0)).collect();
        if counts.is_empty() {
            return Some(counts);
        }

        let reader = within_timeout(self.connect_reader()).await.ok()?;
        let mut ingress_servers = Vec::from_iter(&reader.routed);
        ingress_servers.retain(|server| inventory.node_ids().all(|node| node != *server));
        let uses_global_account = self
            .context
            .observed
            .borrow()
            .share
            .cluster_record()
            .is_none_or(|record| !record.has_named_accounts);
        for (account, count) in &mut counts {
            let account =
                if uses_global_account && account == DEFAULT_ACCOUNT { GLOBAL_ACCOUNT } else { account };
            let queries = ingress_servers
                .iter()
                .map(|server| timeout(MQTT_QUERY_TIMEOUT, reader.serves_mqtt(server, account)));
            *count = join_all(queries).await.into_iter().filter(|answer| *answer == Ok(true)).count();
        }
        Some(counts)
    }

    /// Returns the clients of the ingress servers on the nodes in `responses`, by node id. One that does not answer is omitted.
    pub(super) async fn count_ingress_clients(
        &self,
        responses: &StreamServerResponses,
    ) -> BTreeMap<String, ConnectionUsage> {
        let mut servers = Vec::new();
        for node in responses.servers.keys() {
            let Ok(id) = node.parse() else { continue };
            let server = ingress_server_name(&id);
            if responses.routed_servers.contains(&server) {
                servers.push((node.clone(), server));
            }
        }

        let mut clients = BTreeMap::new();
        if servers.is_empty() {
            return clients;
        }
        let Ok(reader) = within_timeout(self.connect_reader()).await else { return clients };
        let Some(system) = &reader.system else { return clients };

        let mut queries = Vec::new();
        for (_, server) in &servers {
            queries.push(timeout(
                INGRESS_QUERY_TIMEOUT,
                reader.request::<Varz>(system, server, "VARZ", json!({})),
            ));
        }
        let answers = join_all(queries).await;
        for ((node, _), answer) in servers.iter().zip(answers) {
            if let Ok(Ok(varz)) = answer {
                clients.insert(node.clone(), varz.connection_usage());
            }
        }
        clients
    }

    /// Returns the `/varz` of this node's ingress server, if that responds.
    pub async fn read_ingress_varz(&self) -> Option<Value> {
        let reader = self.connect_reader().await.ok()?;
        let name = ingress_server_name(&self.context.settings.node);
        match ingress_monitor_address(&self.context.settings) {
            Some(address) => reader.monitor.complete_varz(address).await.ok(),
            None => reader.request(reader.system.as_ref()?, &name, "VARZ", json!({})).await.ok(),
        }
    }
}
