//! Finds the random client port of each NimsForest process. It asks only the local server, so lease renewal and the
//! client proxy learn the port within a fraction of a second even while a peer is down.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use forest_basics::wait::Poller;
use forest_jetstream::monitor::{MonitoringClient, dial_address};
use tokio::sync::watch;

use super::fence::nimsforest_pid;
use super::watchdog::wait_for;
use crate::config::AgentSettings;
use crate::membership::client_gate::varz_once_listening;
use crate::nimsforest::client_port;
use crate::node::nimsforest::role::NimsforestFailoverStatus;
use crate::node::{ClientProxyTarget, ObservedNodeState};
use crate::timeouts::QUICK_REQUEST_TIMEOUT;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Keeps [`NimsforestFailoverStatus::client_target`] up to date until the agent exits.
pub(super) async fn run_port_discovery(
    settings: &AgentSettings,
    mut observed: watch::Receiver<ObservedNodeState>,
    status_tx: watch::Sender<NimsforestFailoverStatus>,
) {
    let publish = |target: Option<ClientProxyTarget>| {
        status_tx.send_if_modified(|status| std::mem::replace(&mut status.client_target, target) != target);
    };
    loop {
        publish(None);
        let pid = nimsforest_pid(&observed.borrow());
        let discover = async {
            if let Some(pid) = pid {
                publish(Some(ClientProxyTarget { pid, address: wait_for_address(settings, pid).await }));
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = discover => {}
            () = wait_for(&mut observed, |observed| nimsforest_pid(observed) != pid) => {}
        }
    }
}

async fn wait_for_address(settings: &AgentSettings, pid: u32) -> SocketAddr {
    let poller = Poller::without_timeout(POLL_INTERVAL);
    let mut monitor = None;
    loop {
        monitor = monitor.or_else(|| MonitoringClient::new(QUICK_REQUEST_TIMEOUT).ok());
        if let Some(monitor) = &monitor
            && let Some(address) = find_address(monitor, settings, pid).await
        {
            return address;
        }
        poller.pause().await;
    }
}

async fn find_address(monitor: &MonitoringClient, settings: &AgentSettings, pid: u32) -> Option<SocketAddr> {
    let varz = varz_once_listening(monitor, settings).await?;
    let port = match varz.port {
        0 => {
            let monitor_port = settings.listen.monitor.port();
            client_port::find_for_process(pid, settings.node.as_str(), monitor_port, QUICK_REQUEST_TIMEOUT)
                .await?
        }
        port => port,
    };
    let host = varz.host.parse().unwrap_or(Ipv4Addr::LOCALHOST.into());
    Some(dial_address(SocketAddr::new(host, port)))
}
