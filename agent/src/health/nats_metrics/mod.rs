//! The part of `/metrics` that describes this node's servers, streams and consumers, under the names and labels of
//! prometheus-nats-exporter. The servers are read at each scrape, and nothing is kept in between.

mod jetstream;

use std::net::IpAddr;
use std::time::Duration;

use forest_core::spec::{ANY_NETWORK, MetricsSpec};
use forest_jetstream::monitor::MonitoringClient;
use ipnet::IpNet;
use jiff::Timestamp;
use serde_json::{Map, Value};
use tokio::time::timeout;

use self::jetstream::JetStreamSamples;
use super::prometheus::MetricFamilies;
use crate::config::{AgentSettings, FirewallAllowedSources};
use crate::data::stream_inventory::StreamInventoryGatherer;
use crate::node::NodeStatus;

/// Timeout for reading the servers. The health port must begin its response within five seconds.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// The texts in `/varz` that become a metric, with the text as the label `value`.
const VARZ_TEXTS: [&str; 6] = ["server_id", "server_name", "version", "domain", "leader", "name"];
/// The times in `/varz` that become a metric, in Unix milliseconds.
const VARZ_TIMES: [&str; 2] = ["start", "config_load_time"];

/// Returns whether `ip` may read the engine's monitoring port, which reveals all that these metrics do.
pub(super) fn is_monitoring_source(ip: IpAddr, settings: &AgentSettings, node_status: &NodeStatus) -> bool {
    let contains = |network: &IpNet| network.contains(&ip.to_canonical());
    let mut signed =
        node_status.authorized_spec().into_iter().flat_map(|spec| spec.monitoring_from.iter().flatten());
    match &settings.firewall.monitoring_from {
        FirewallAllowedSources::Any => true,
        FirewallAllowedSources::Nets(networks) => networks.iter().any(contains),
        FirewallAllowedSources::Peers(networks) => {
            networks.iter().any(contains)
                || signed
                    .any(|text| text == ANY_NETWORK || text.parse().is_ok_and(|network| contains(&network)))
        }
    }
}

/// Reads the servers, and returns their metrics in pieces. Each is rendered on demand, because the whole text is many
/// times larger than its data.
pub(super) async fn scrape(
    settings: &AgentSettings,
    servers: &StreamInventoryGatherer,
    node_status: &NodeStatus,
) -> impl Iterator<Item = String> + use<> {
    let address = settings.listen.monitor;
    let monitor = MonitoringClient::new(READ_TIMEOUT).ok();
    let has_ingress = node_status.network.ingress_endpoint.is_some();
    let (engine, jsz, ingress) = tokio::join!(
        async { monitor.as_ref()?.complete_varz(address).await.ok() },
        async { monitor.as_ref()?.jsz_with_consumers(address).await.ok() },
        async {
            if !has_ingress {
                return None;
            }
            timeout(READ_TIMEOUT, servers.read_ingress_varz()).await.ok()?
        },
    );
    let is_complete = engine.is_some() && jsz.is_some() && ingress.is_some() == has_ingress;

    let limit =
        node_status.authorized_spec().map_or(&MetricsSpec::default(), |spec| &spec.metrics).series_limit();
    let jetstream =
        jsz.map(|jsz| JetStreamSamples::new(jsz, node_status.agent.node.as_str(), limit)).unwrap_or_default();

    let mut metrics = MetricFamilies::default();
    for varz in engine.iter().chain(&ingress) {
        if let (Some(server), Some(fields)) = (varz["server_name"].as_str(), varz.as_object()) {
            add_varz_fields(&mut metrics, "gnatsd_varz", server, fields);
        }
    }
    let help = "1 if all servers of this node reported their metrics, otherwise 0";
    metrics.add("nats_scrape_complete", help, Some(u8::from(is_complete)));
    let help = "Stream and consumer series beyond metrics.max_series";
    metrics.add("nats_series_omitted", help, Some(jetstream.omitted));
    std::iter::once(metrics.into_text()).chain(jetstream.into_text())
}

/// Adds each number in the `/varz` of `server` as `PREFIX_PATH`. A server is identified by its name, because its id
/// changes at every start.
fn add_varz_fields(metrics: &mut MetricFamilies, prefix: &str, server: &str, fields: &Map<String, Value>) {
    const HELP: &str = "A field of the server's /varz";
    let id = ("server_id", server);

    // Some objects have URL paths or the operator's own words as keys.
    let is_metric_name = |key: &str| key.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    for (key, value) in fields.iter().filter(|(key, _)| is_metric_name(key)) {
        let name = format!("{prefix}_{key}");
        match value {
            Value::Number(number) => metrics.add_gauge(&name, HELP, &[id], number),
            Value::String(text) if VARZ_TEXTS.contains(&key.as_str()) => {
                metrics.add_gauge(&name, HELP, &[id, ("value", text)], 1);
            }
            Value::String(text) if VARZ_TIMES.contains(&key.as_str()) => {
                metrics.add_gauge(&name, HELP, &[id], text.parse().map_or(0, Timestamp::as_millisecond));
            }
            Value::Object(fields) => add_varz_fields(metrics, &name, server, fields),
            _ => {}
        }
    }
}
