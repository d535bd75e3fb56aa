//! Ports that NimsForest opens regardless of agent.yaml, and that no other server on the node may use.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use forest_core::yaml::{Problem, Table};

use super::validate::overlap;
use super::{EngineKind, Settings};

/// NimsForest's monitoring and cluster ports, which it binds on all addresses.
const EVERYWHERE: [(&str, u16); 2] = [("listen.monitor", 8222), ("listen.cluster", 6222)];
/// The loopback ports that NimsForest opens when it has a forest.yaml, each with the variable that overrides it.
const LOOPBACK: [(&str, u16); 2] = [("NIMSFOREST_API", 8080), ("NIMSFOREST_WEBHOOK_ADDR", 8081)];
const CONFIG: &str = "FOREST_CONFIG";

/// Checks that none of the listen `addresses` conflicts with a port that NimsForest opens.
pub(super) fn beside_nimsforest(
    root: &Table<'_>,
    settings: &Settings,
    all: &[(&'static str, SocketAddr)],
) -> Result<(), Problem> {
    let gifts = &settings.engine.gifts;
    if settings.engine.kind != EngineKind::Nimsforest {
        return Ok(());
    }
    let is_named = |name: &str| {
        gifts.env.iter().any(|(known, _)| known == name) || gifts.secrets.iter().any(|known| known == name)
    };
    let is_configured = !gifts.files.is_empty() || is_named(CONFIG);
    // The env file may override these ports, but it is read only later.
    let stays = |name: &str| is_configured && !is_named(name) && gifts.env_file.is_none();
    let everywhere = EVERYWHERE.map(|(own, port)| (own, SocketAddr::from((Ipv6Addr::UNSPECIFIED, port))));
    let loopback = LOOPBACK.into_iter().filter(|(name, _)| stays(name));
    let loopback = loopback.map(|(_, port)| ("", SocketAddr::from((Ipv4Addr::LOCALHOST, port))));
    for (own, taken) in everywhere.into_iter().chain(loopback) {
        let refused = |(name, address): &&(&str, SocketAddr)| *name != own && overlap(*address, taken);
        if let Some((name, _)) = all.iter().find(refused) {
            let what = format!("port {} conflicts with NimsForest, which listens on {taken}", taken.port());
            return Err(root.problem(name, what, "use another port"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn judge(lines: &str) -> Result<(), String> {
        let text = format!("forest_id: grove\nnode_id: n1\n{lines}");
        Settings::parse(&text, Path::new("agent.yaml")).map(drop).map_err(|err| err.to_string())
    }

    #[test]
    fn ports_reserved_by_nimsforest_are_rejected_for_other_servers() {
        let nimsforest = "engine: { kind: nimsforest }\n";
        let configured = "engine: { kind: nimsforest, env: { FOREST_CONFIG: /etc/forest.yaml } }\n";
        let moved =
            "engine: { kind: nimsforest, env: { FOREST_CONFIG: /f, NIMSFOREST_API: \"127.0.0.1:1\" } }\n";
        let health = |port: &str| format!("listen: {{ health: \"{port}\", monitor: \"127.0.0.2:8222\" }}\n");
        let refused = judge(&format!("{nimsforest}{}", health("127.0.0.3:8222"))).unwrap_err();
        assert!(refused.contains("listen.health") && refused.contains("8222"), "{refused}");
        assert!(refused.contains(":4:"), "the error should include the line number: {refused}");
        assert_eq!(judge(&health("127.0.0.3:8222")), Ok(()), "the addresses should not conflict with nats-server");
        assert!(judge(&format!("{configured}{}", health("[::]:8080"))).is_err());
        for free in [nimsforest, moved] {
            assert_eq!(judge(&format!("{free}{}", health("[::]:8080"))), Ok(()), "{free}");
        }
        // The engine's own addresses may differ from the fixed ports, to monitor another program that listens there.
        let listen = "listen: { monitor: \"127.0.0.2:9222\", cluster: \"127.0.0.2:9223\" }\n";
        assert_eq!(judge(&format!("{nimsforest}{listen}")), Ok(()));
    }
}
