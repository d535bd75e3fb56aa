//! Checks the WebSocket, MQTT and leaf node listeners before the ingress server restarts to open them.

use std::net::{IpAddr, SocketAddr, TcpListener};

use forest_core::cluster_record::ExternalClientSettings;

use super::ingress_fault;
use crate::fault::Fault;

/// Checks that the ports that `desired` adds are free at `host`. A server that cannot open one of them exits, which
/// would also lock out the clients of all other ports.
pub(super) fn require_new_ports_free(
    loaded: &ExternalClientSettings,
    desired: &ExternalClientSettings,
    host: IpAddr,
) -> Result<(), Fault> {
    for (protocol, port) in &desired.listeners {
        if loaded.listeners.values().any(|open_port| open_port == port) {
            continue;
        }
        let address = SocketAddr::new(host, *port);
        if TcpListener::bind(address).is_err_and(|err| err.kind() == std::io::ErrorKind::AddrInUse) {
            let message = format!(
                "another program uses port {port}, so the ingress server keeps its previous settings"
            );
            let remedy = format!("stop that program, or set `clients.{}` to another port", protocol.key());
            return Err(ingress_fault(&message).with_remedy(remedy));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use forest_core::cluster_record::{ExternalNatsUser, UserPermissions};
    use forest_core::spec::ClientProtocol;

    use super::*;

    fn settings(listeners: &[(ClientProtocol, u16)], users: &[&str]) -> ExternalClientSettings {
        let user = |name: &&str| ExternalNatsUser {
            name: name.parse().unwrap(),
            key: "UDXU4RCSJNZOIQHZNWXHXORDPRTGNJAHAHFRGZNEEJCPQTT2M7NLCNF4".parse().unwrap(),
            permissions: UserPermissions::Unrestricted,
        };
        ExternalClientSettings {
            users: users.iter().map(user).collect(),
            listeners: listeners.iter().copied().collect(),
            ..ExternalClientSettings::default()
        }
    }

    #[test]
    fn ingress_server_restarts_for_a_new_listener_and_to_disconnect_the_leaf_nodes_of_a_removed_user() {
        let requires_restart = ExternalClientSettings::requires_restart_for;
        let mqtt = [(ClientProtocol::Mqtt, 8883)];
        let leaf = [(ClientProtocol::LeafNodes, 7422)];
        assert!(requires_restart(&settings(&[], &["a"]), &settings(&mqtt, &["a"])));
        assert!(requires_restart(&settings(&leaf, &["a", "b"]), &settings(&leaf, &["a"])));
        assert!(!requires_restart(&settings(&leaf, &["a"]), &settings(&leaf, &["a", "b"])));
        assert!(!requires_restart(&settings(&mqtt, &["a", "b"]), &settings(&mqtt, &["a"])));
    }

    #[test]
    fn port_in_use_is_refused_unless_the_ingress_server_itself_has_it() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let desired = settings(&[(ClientProtocol::Mqtt, address.port())], &[]);
        assert!(require_new_ports_free(&settings(&[], &[]), &desired, address.ip()).is_err());
        assert!(require_new_ports_free(&desired, &desired, address.ip()).is_ok());
    }
}
