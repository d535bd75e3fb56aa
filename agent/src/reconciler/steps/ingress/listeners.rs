//! Leaves out a WebSocket, MQTT or leaf node listener whose port is in use or forbidden. A server that cannot open one of
//! its ports exits, which would also lock out the clients of all other ports.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};

use forest_basics::fault::Fault;
use forest_core::signed_document::ExternalClientSettings;
use forest_core::spec::ClientProtocol;
use forest_core::spec::server_config::ConfiguredServer;

use super::ingress_fault;
use crate::config::AgentSettings;
use crate::node::ObservedShare;
use crate::servers::engine::config_files;
use crate::servers::engine::ports::{self, PortOwner};

/// Removes the listeners whose ports the server could not open from `clients`. Blocks for a few milliseconds.
pub(super) fn omit_blocked(settings: &AgentSettings, clients: &mut ExternalClientSettings) {
    if clients.listeners.is_empty() {
        return;
    }

    let client = settings.ingress_listen().client;
    // The server opens its client port last, so it then has all of its ports. That spares the search for their owners.
    let is_serving = ports::listeners().any(|(address, _)| address == client);
    let config_path = config_files::config_path(settings, ConfiguredServer::Ingress);
    let is_ingress_server = |owner: PortOwner| match owner {
        PortOwner::Process { pid, .. } => procfs::process::Process::new(pid.cast_signed())
            .and_then(|process| process.cmdline())
            .is_ok_and(|args| args.iter().any(|arg| config_path.as_os_str() == arg.as_str())),
        PortOwner::Unidentified => false,
    };

    clients.listeners.retain(|_, port| {
        is_serving && is_in_config_file(settings, *port)
            || ports::find_owner(Some(client.ip()), *port)
                .map_or_else(|| !is_forbidden(*port), is_ingress_server)
    });
}

/// Returns whether `port` needs a privilege that the agent lacks, and so cannot pass on to the server.
fn is_forbidden(port: u16) -> bool {
    // UDP has the same rule, and does not take the port from a server that is starting.
    UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).is_err_and(|err| err.kind() == ErrorKind::PermissionDenied)
}

/// Returns whether the ingress server's configuration file has a listener on `port`.
pub(super) fn is_in_config_file(settings: &AgentSettings, port: u16) -> bool {
    let address = SocketAddr::new(settings.ingress_listen().client.ip(), port);
    std::fs::read_to_string(config_files::config_path(settings, ConfiguredServer::Ingress))
        .is_ok_and(|config| config.contains(&format!("listen: \"{address}\"")))
}

/// Returns the listeners of the signed document that [`omit_blocked`] has removed from `clients`.
pub(super) fn omitted(share: &ObservedShare, clients: &ExternalClientSettings) -> Vec<(ClientProtocol, u16)> {
    let signed = share.trusted.iter().flat_map(|last_read| last_read.clients.listeners.clone());
    signed.filter(|(protocol, _)| !clients.accepts(*protocol)).collect()
}

/// Explains why the listener for `protocol` is missing.
pub(super) fn blocked_port_fault((protocol, port): (ClientProtocol, u16)) -> Fault {
    let key = protocol.key();
    if is_forbidden(port) {
        return ingress_fault(&format!(
            "the agent may not open port {port}, so the external listener runs without {key}"
        ))
        .with_remedy(format!(
            "give it the capability CAP_NET_BIND_SERVICE, or set `clients.{key}` to a port above 1023"
        ));
    }
    ingress_fault(&format!("another program uses port {port}, so the external listener runs without {key}"))
        .with_remedy(format!("stop that program, or set `clients.{key}` to another port"))
}

#[cfg(test)]
mod tests {
    use forest_core::signed_document::{ExternalNatsUser, UserCredentials};
    use forest_core::spec::UserSpec;

    use super::*;

    fn settings(listeners: &[(ClientProtocol, u16)], users: &[&str]) -> ExternalClientSettings {
        let user = |name: &&str| ExternalNatsUser {
            name: name.parse().unwrap(),
            account: "default".to_owned(),
            spec: UserSpec::default(),
            credentials: UserCredentials::default(),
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
}
