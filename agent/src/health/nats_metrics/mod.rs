//! The part of `/metrics` that describes this node's servers, streams and consumers, under the names and labels of
//! prometheus-nats-exporter. The servers are read at each scrape, and nothing is kept in between.

mod jetstream;

use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};
use std::net::IpAddr;
use std::time::Duration;

use forest_core::spec::{ANY_NETWORK, MetricsSpec};
use forest_jetstream::monitor::MonitoringClient;
use ipnet::IpNet;
use jiff::Timestamp;
use serde_json::{Map, Value};
use tokio::time::timeout;

use self::jetstream::JetStreamSamples;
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

    let mut text = render_varz(engine.iter().chain(&ingress));
    for (name, help, value) in [
        (
            "forest_agent_nats_scrape_complete",
            "1 if all servers of this node reported their metrics, otherwise 0",
            usize::from(is_complete),
        ),
        (
            "forest_agent_nats_series_omitted",
            "Stream and consumer series beyond metrics.max_series",
            jetstream.omitted,
        ),
    ] {
        text += &format!("{}{name} {value}\n", gauge_heading(name, help));
    }
    std::iter::once(text).chain(jetstream.into_text())
}

/// Renders each number in the servers' `/varz` as `gnatsd_varz_PATH`. A server is identified by its name, because its id
/// changes at every start.
fn render_varz<'a>(servers: impl Iterator<Item = &'a Value>) -> String {
    let mut families = BTreeMap::new();
    for varz in servers {
        if let (Some(name), Some(fields)) = (varz["server_name"].as_str(), varz.as_object()) {
            add_varz_fields(&mut families, "gnatsd_varz", &format_labels(&[("server_id", name)]), fields);
        }
    }
    families.into_values().collect()
}

fn add_varz_fields(
    families: &mut BTreeMap<String, String>,
    prefix: &str,
    labels: &str,
    fields: &Map<String, Value>,
) {
    // Some objects have URL paths or the operator's own words as keys.
    let is_metric_name = |key: &str| key.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    for (key, value) in fields.iter().filter(|(key, _)| is_metric_name(key)) {
        let name = format!("{prefix}_{key}");
        let mut add = |labels: &[&str], value: &dyn Display| {
            write_sample(
                families
                    .entry(name.clone())
                    .or_insert_with(|| gauge_heading(&name, "A field of the server's /varz")),
                &name,
                labels,
                value,
            );
        };

        match value {
            Value::Number(number) => add(&[labels], number),
            Value::String(text) if VARZ_TEXTS.contains(&key.as_str()) => {
                add(&[labels, &format_labels(&[("value", text)])], &1);
            }
            Value::String(text) if VARZ_TIMES.contains(&key.as_str()) => {
                add(&[labels], &text.parse().map_or(0, Timestamp::as_millisecond));
            }
            Value::Object(fields) => add_varz_fields(families, &name, labels, fields),
            _ => {}
        }
    }
}

fn gauge_heading(name: &str, help: &str) -> String {
    format!("# HELP {name} {help}.\n# TYPE {name} gauge\n")
}

/// Appends one line. Each item of `labels` is a result of [`format_labels`].
fn write_sample(text: &mut String, name: &str, labels: &[&str], value: &dyn Display) {
    text.push_str(name);
    for (position, part) in labels.iter().enumerate() {
        text.push(if position == 0 { '{' } else { ',' });
        text.push_str(part);
    }
    // Writing to a String cannot fail.
    let _ = writeln!(text, "}} {value}");
}

/// Formats labels as `a="1",b="2"`. Empty ones are left out, because Prometheus treats them as absent.
pub(super) fn format_labels(labels: &[(&str, &str)]) -> String {
    let mut text = String::new();
    for (name, value) in labels.iter().filter(|(_, value)| !value.is_empty()) {
        text.extend([if text.is_empty() { "" } else { "," }, name, "=\""]);
        for character in value.chars() {
            match character {
                '\\' | '"' => text.extend(['\\', character]),
                '\n' => text.push_str("\\n"),
                _ => text.push(character),
            }
        }
        text.push('"');
    }
    text
}
