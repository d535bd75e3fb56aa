//! Ports that NimsForest opens regardless of agent.yaml, and that no other server on the node may use.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use forest_basics::yaml::{ConfigField, ConfigProblem};

use super::AgentSettings;

/// NimsForest's monitoring and cluster ports, which it binds on all addresses.
const WILDCARD_PORTS: [(&str, u16); 2] = [("listen.monitor", 8222), ("listen.cluster", 6222)];
/// The loopback ports that are opened when NimsForest has a forest.yaml, each with the variable that overrides it.
const LOOPBACK_PORTS: [(&str, u16); 2] = [("NIMSFOREST_API", 8080), ("NIMSFOREST_WEBHOOK_ADDR", 8081)];
const FOREST_CONFIG_VAR: &str = "FOREST_CONFIG";

/// Checks that none of the listen `addresses` conflicts with a port that NimsForest opens.
pub(super) fn check_nimsforest_ports(
    root: &ConfigField<'_>,
    settings: &AgentSettings,
    addresses: &[(&'static str, SocketAddr)],
) -> Result<(), ConfigProblem> {
    let launch_options = &settings.engine.launch_options;
    let is_variable_set = |name: &str| {
        launch_options.env.iter().any(|(variable, _)| variable == name)
            || launch_options.secrets.iter().any(|variable| variable == name)
    };
    let is_configured = is_variable_set(FOREST_CONFIG_VAR);
    // The env file may override these ports, but it is read only later.
    let uses_default_port =
        |name: &str| is_configured && !is_variable_set(name) && launch_options.env_file.is_none();

    let wildcard = WILDCARD_PORTS
        .map(|(owner_key, port)| (Some(owner_key), SocketAddr::from((Ipv6Addr::UNSPECIFIED, port))));
    let loopback = LOOPBACK_PORTS.into_iter().filter(|(name, _)| uses_default_port(name));
    let loopback = loopback.map(|(_, port)| (None, SocketAddr::from((Ipv4Addr::LOCALHOST, port))));

    let own_webhooks = (None, settings.nimsforest_webhook_listen());

    for (owner_key, reserved) in wildcard.into_iter().chain(loopback).chain([own_webhooks]) {
        let conflicts = |(name, address): &&(&str, SocketAddr)| {
            Some(*name) != owner_key && addresses_conflict(*address, reserved)
        };
        if let Some((name, _)) = addresses.iter().find(conflicts) {
            let message =
                format!("port {} conflicts with NimsForest, which listens on {reserved}", reserved.port());
            return Err(root.problem_at(name, message, "use another port"));
        }
    }
    Ok(())
}

/// Returns whether binding both addresses would fail. `::` also covers IPv4.
pub(super) fn addresses_conflict(a: SocketAddr, b: SocketAddr) -> bool {
    let covers = |a: IpAddr, b: IpAddr| a == b || (a.is_unspecified() && (a.is_ipv6() || b.is_ipv4()));
    a.port() == b.port() && (covers(a.ip(), b.ip()) || covers(b.ip(), a.ip()))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::config::ConfigError;

    fn validate_yaml(lines: &str) -> Result<(), ConfigError> {
        let text = format!("forest_id: grove\nnode_id: n1\n{lines}");
        AgentSettings::parse(&text, Path::new("agent.yaml")).map(drop)
    }

    #[test]
    fn config_rejects_ports_reserved_by_the_nimsforest_app_for_other_servers() {
        let nimsforest = "engine: { kind: nimsforest }\n";
        let configured = "engine: { kind: nimsforest, env: { FOREST_CONFIG: /etc/forest.yaml } }\n";
        let overridden =
            "engine: { kind: nimsforest, env: { FOREST_CONFIG: /f, NIMSFOREST_API: \"127.0.0.1:1\" } }\n";
        let health = |port: &str| format!("listen: {{ health: \"{port}\", monitor: \"127.0.0.2:8222\" }}\n");
        let error =
            validate_yaml(&format!("{nimsforest}{}", health("127.0.0.3:8222"))).unwrap_err().to_string();
        assert!(error.contains("listen.health") && error.contains("8222"), "{error}");
        assert!(error.contains(":4:"), "the error should include the line number: {error}");
        validate_yaml(&health("127.0.0.3:8222")).expect("the addresses should not conflict with nats-server");
        assert!(validate_yaml(&format!("{configured}{}", health("[::]:8080"))).is_err());
        for free in [nimsforest, overridden] {
            validate_yaml(&format!("{free}{}", health("[::]:8080"))).expect(free);
        }
        // The engine's own addresses may differ from the fixed ports, to monitor another program that listens there.
        let listen = "listen: { monitor: \"127.0.0.2:9222\", cluster: \"127.0.0.2:9223\" }\n";
        validate_yaml(&format!("{nimsforest}{listen}")).unwrap();
    }
}
