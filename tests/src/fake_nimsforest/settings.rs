//! The fake's configuration from the environment: NimsForest's own variables with their defaults, and test-only
//! variables.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use anyhow::anyhow;

use super::fault::{self, InjectedNimsforestFault};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct FakeNimsforestConfig {
    /// `NATS_CLUSTER_NODE_INFO`: the path of the file with this node's forest id and node id.
    pub(super) node_info: PathBuf,
    /// `NATS_CLUSTER_REGISTRY`: the path of the registry file, which lists the peers.
    pub(super) registry: PathBuf,
    /// `JETSTREAM_DIR`: the JetStream store directory. The data is stored in its `jetstream` subdirectory.
    pub(super) jetstream_dir: PathBuf,
    /// `FOREST_CONFIG`: the path of NimsForest's configuration file.
    pub(super) config: Option<PathBuf>,
    /// `NIMSFOREST_API`: the address of NimsForest's own `/health`, served once the configured components are running.
    pub(super) api_address: String,
    /// `NIMSFOREST_WEBHOOK_ADDR`: the listen address of NimsForest's webhook server.
    pub(super) webhook_address: String,
    /// Whether `ANTHROPIC_API_KEY` or `OPENAI_API_KEY` is set.
    pub(super) has_api_key: bool,
    /// `FAKE_NIMSFOREST_NATS_SERVER`: the nats-server binary to run. Defaults to the one in `PATH`.
    pub(super) nats_server: PathBuf,
    /// `FAKE_NIMSFOREST_MONITOR`: the monitoring port. Defaults to 8222.
    pub(super) monitor_port: u16,
    /// `FAKE_NIMSFOREST_CLUSTER`: the cluster port of this node and its peers. Defaults to 6222.
    pub(super) cluster_port: u16,
    /// `FAKE_NIMSFOREST_ADDRESS`: the node's address, and the only one that it listens on. By default, like the real
    /// NimsForest, it uses the machine's first IPv6 address and listens on all addresses.
    pub(super) address: Option<IpAddr>,
    /// `FAKE_NIMSFOREST_REQUEST_TIMEOUT`: the timeout of a JetStream request in milliseconds. Defaults to the real
    /// NimsForest's 5000. Tests of timeouts shorten it.
    pub(super) request_timeout: Duration,
    /// `FAKE_NIMSFOREST_EVENT_LOG`: the path of the event log. Defaults to `fake-nimsforest.jsonl` in `JETSTREAM_DIR`.
    pub(super) event_log: PathBuf,
    /// `FAKE_NIMSFOREST_FAULT`: the fault to inject.
    pub(super) fault: Option<InjectedNimsforestFault>,
    /// `FAKE_NIMSFOREST_FAULTS`: a file of which each release consumes the first line, as its fault.
    fault_file: Option<PathBuf>,
}

impl FakeNimsforestConfig {
    pub(super) fn from_env(var: impl Fn(&str) -> Option<String>) -> anyhow::Result<Self> {
        let var = |name: &str| var(name).filter(|value| !value.is_empty());
        let text = |name: &str, default: &str| var(name).unwrap_or(default.to_owned());
        let jetstream_dir = PathBuf::from(text("JETSTREAM_DIR", "/var/lib/nimsforest/jetstream"));
        Ok(Self {
            node_info: text("NATS_CLUSTER_NODE_INFO", "/etc/nimsforest/node-info.json").into(),
            registry: text("NATS_CLUSTER_REGISTRY", "/mnt/forest/registry.json").into(),
            config: var("FOREST_CONFIG").map(PathBuf::from),
            api_address: text("NIMSFOREST_API", "127.0.0.1:8080"),
            webhook_address: text("NIMSFOREST_WEBHOOK_ADDR", "127.0.0.1:8081"),
            has_api_key: ["ANTHROPIC_API_KEY", "OPENAI_API_KEY"].iter().any(|name| var(name).is_some()),
            nats_server: text("FAKE_NIMSFOREST_NATS_SERVER", "nats-server").into(),
            monitor_port: parse("FAKE_NIMSFOREST_MONITOR", &text("FAKE_NIMSFOREST_MONITOR", "8222"))?,
            cluster_port: parse("FAKE_NIMSFOREST_CLUSTER", &text("FAKE_NIMSFOREST_CLUSTER", "6222"))?,
            address: parse_optional("FAKE_NIMSFOREST_ADDRESS", var)?,
            request_timeout: Duration::from_millis(
                parse_optional("FAKE_NIMSFOREST_REQUEST_TIMEOUT", var)?.unwrap_or(5000),
            ),
            event_log: var("FAKE_NIMSFOREST_EVENT_LOG")
                .map_or(jetstream_dir.join("fake-nimsforest.jsonl"), PathBuf::from),
            fault: parse_optional("FAKE_NIMSFOREST_FAULT", var)?,
            fault_file: var("FAKE_NIMSFOREST_FAULTS").map(PathBuf::from),
            jetstream_dir,
        })
    }

    /// Returns the settings of the released application, which has the next fault of the file.
    pub(super) fn with_next_fault(&self) -> anyhow::Result<Self> {
        let next = self.fault_file.as_deref().map(fault::pop_fault).transpose()?.flatten();
        Ok(Self { fault: next.or(self.fault), ..self.clone() })
    }

    /// Returns the address at which it listens on `port`.
    pub(super) fn listen_address(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.address.unwrap_or(Ipv6Addr::UNSPECIFIED.into()), port)
    }

    /// Returns the address of its nats-server's own monitoring port.
    pub(super) fn server_monitor_address(&self) -> SocketAddr {
        SocketAddr::new(self.address.unwrap_or(Ipv4Addr::LOCALHOST.into()), self.monitor_port ^ 0x4000)
    }
}

fn parse_optional<T: FromStr>(name: &str, var: impl Fn(&str) -> Option<String>) -> anyhow::Result<Option<T>>
where
    T::Err: ToString,
{
    var(name).map(|value| parse(name, &value)).transpose()
}

fn parse<T: FromStr>(name: &str, value: &str) -> anyhow::Result<T>
where
    T::Err: ToString,
{
    value.parse().map_err(|err: T::Err| anyhow!("{name}: {}", err.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fake_nimsforest_default_settings_match_the_real_nimsforest() {
        let settings = FakeNimsforestConfig::from_env(|_| None).unwrap();
        assert_eq!(settings.node_info, PathBuf::from("/etc/nimsforest/node-info.json"));
        assert_eq!(settings.registry, PathBuf::from("/mnt/forest/registry.json"));
        assert_eq!(settings.jetstream_dir, PathBuf::from("/var/lib/nimsforest/jetstream"));
        assert_eq!((settings.monitor_port, settings.cluster_port), (8222, 6222));
        assert_eq!(
            (&*settings.api_address, &*settings.webhook_address),
            ("127.0.0.1:8080", "127.0.0.1:8081")
        );
        assert_eq!(settings.request_timeout, Duration::from_secs(5));
    }
}
