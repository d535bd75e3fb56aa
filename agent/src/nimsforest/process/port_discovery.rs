//! Finds the random client port of each NimsForest process. It asks only the local server, so lease renewal and the
//! client proxy learn the port within a fraction of a second even while a peer is down. It then proves that the hold works,
//! and waits until the server may have clients.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use forest_basics::wait::Poller;
use forest_jetstream::monitor::{MonitoringClient, dial_address};
use tokio::sync::watch;

use super::client_port;
use super::watchdog::wait_for;
use crate::config::AgentSettings;
use crate::membership::client_gate::{varz_once_listening, wait_until_caught_up};
use crate::nimsforest::internals::CLIENT_NAME;
use crate::node::nimsforest::role::NimsforestFailoverStatus;
use crate::node::{ClientProxyTarget, ObservedNodeState};
use crate::timeouts::QUICK_REQUEST_TIMEOUT;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time for which a held process is watched. An application that is not held connects within milliseconds of its server's start.
const HOLD_PROOF_PERIOD: Duration = Duration::from_secs(2);

/// Follows each NimsForest process until the agent exits, and publishes the results on `status_tx`.
pub(crate) async fn run_port_discovery(
    settings: &AgentSettings,
    mut observed: watch::Receiver<ObservedNodeState>,
    status_tx: watch::Sender<NimsforestFailoverStatus>,
) {
    loop {
        status_tx.send_if_modified(|status| status.client_target.take().is_some());
        let pid = observed.borrow().engine.application_pid();
        let latest = observed.clone();
        let follow = async {
            if let Some(pid) = pid {
                follow_start(settings, pid, &latest, &status_tx).await;
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = follow => {}
            () = wait_for(&mut observed, |observed| observed.engine.application_pid() != pid) => {}
        }
    }
}

async fn follow_start(
    settings: &AgentSettings,
    pid: u32,
    observed: &watch::Receiver<ObservedNodeState>,
    status_tx: &watch::Sender<NimsforestFailoverStatus>,
) {
    let poller = Poller::without_timeout(POLL_INTERVAL);
    let (monitor, address) = loop {
        if let Ok(monitor) = MonitoringClient::new(QUICK_REQUEST_TIMEOUT)
            && let Some(address) = find_address(&monitor, settings, pid).await
        {
            break (monitor, address);
        }
        poller.pause().await;
    };
    status_tx.send_modify(|status| status.client_target = Some(ClientProxyTarget { pid, address }));

    let admit = async {
        wait_until_caught_up(settings, &monitor, observed).await;
        status_tx.send_modify(|status| status.caught_up_pid = Some(pid));
    };
    let prove_hold = async {
        if runs_although_held(&monitor, settings, observed).await {
            let binary = observed.borrow().engine.binary_identity;
            status_tx.send_modify(|status| status.unholdable_binary = binary);
        }
    };
    tokio::join!(admit, prove_hold);
}

/// Returns whether the application connects to its server while it should be held.
async fn runs_although_held(
    monitor: &MonitoringClient,
    settings: &AgentSettings,
    observed: &watch::Receiver<ObservedNodeState>,
) -> bool {
    let is_held = || observed.borrow().engine.is_held();
    let poller = Poller::new(HOLD_PROOF_PERIOD, POLL_INTERVAL);
    while is_held() && poller.pause().await {
        let connz = monitor.connz(settings.listen.monitor).await;
        if connz.is_ok_and(|connz| connz.connections.iter().any(|client| client.name == CLIENT_NAME)) {
            // The news of a release may still be on its way.
            poller.pause().await;
            return is_held();
        }
    }
    false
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
