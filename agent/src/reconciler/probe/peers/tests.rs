//! Tests the tracker against a peer that consists of two listening sockets.

use std::net::TcpListener;

use forest_core::nats::monitor::RoutezEntry;
use forest_core::registry::NodePorts;

use super::*;

/// Returns a tracker of one peer that has a route, and the peer's cluster and monitoring ports.
fn routed_peer() -> (PeerReachabilityTracker, TcpListener, TcpListener) {
    let [cluster, monitor] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let port = |listener: &TcpListener| listener.local_addr().unwrap().port();
    let mut tracker = PeerReachabilityTracker::new(mpsc::channel(1).0);
    tracker.set_peers(&[RegisteredNode {
        id: "n2".parse().unwrap(),
        address: "127.0.0.1".parse().unwrap(),
        source_addresses: Vec::new(),
        ports: NodePorts { cluster: port(&cluster), monitor: port(&monitor), health: 1 },
    }]);
    tracker.peers[0].tracked_since -= NEW_PEER_ROUTE_TIMEOUT;
    let route = RoutezEntry { remote_name: "n2".to_owned(), ..RoutezEntry::default() };
    tracker.set_routes(Some(&Routez { routes: vec![route] }));
    (tracker, cluster, monitor)
}

/// Probes as if `delay` had passed, and returns whether the peer is reachable and whether it has a route.
async fn probe(tracker: &mut PeerReachabilityTracker, delay: Duration) -> (bool, bool) {
    let settings = AgentSettings::parse("{forest_id: grove, node_id: n1}", "agent.yaml".as_ref()).unwrap();
    let now = Instant::now() + delay;
    tracker.dial_during(&settings, &ObservedShare::default(), now, async {}).await;
    let result = tracker.results().remove(0);
    (result.reachable, result.has_route)
}

/// Stops listening, even if a process that another test is starting holds a copy of the socket.
fn refuse_connections(listener: &TcpListener) {
    rustix::net::shutdown(listener, rustix::net::Shutdown::Both).unwrap();
}

#[tokio::test]
async fn connected_peer_is_not_dialed_again_until_a_recheck_is_due() {
    let (mut tracker, cluster, monitor) = routed_peer();
    assert_eq!(probe(&mut tracker, Duration::ZERO).await, (true, true));
    let _connection = monitor.accept().unwrap();
    refuse_connections(&cluster);
    refuse_connections(&monitor);

    assert_eq!(probe(&mut tracker, MAX_REDIAL_DELAY).await, (true, true));
    tracker.schedule_rechecks(Instant::now() + RECHECK_INTERVAL);
    assert_eq!(probe(&mut tracker, Duration::ZERO).await, (false, false));
}

#[tokio::test]
async fn successful_recheck_keeps_the_open_connection() {
    let (mut tracker, _cluster, monitor) = routed_peer();
    probe(&mut tracker, Duration::ZERO).await;
    let first_connection = monitor.accept().unwrap();

    tracker.schedule_rechecks(Instant::now() + RECHECK_INTERVAL);
    assert_eq!(probe(&mut tracker, Duration::ZERO).await, (true, true));

    drop(first_connection);
    tokio::time::timeout(Duration::from_secs(60), tracker.connection_lost()).await.unwrap();
}

#[tokio::test]
async fn lost_connection_makes_a_peer_unreachable_only_if_its_cluster_port_is_closed_too() {
    for is_running in [true, false] {
        let (mut tracker, cluster, monitor) = routed_peer();
        probe(&mut tracker, Duration::ZERO).await;
        let (reports, mut received) = mpsc::channel(1);
        tracker.reports = reports;
        if !is_running {
            refuse_connections(&cluster);
        }

        drop(monitor.accept().unwrap());

        tokio::time::timeout(Duration::from_secs(60), tracker.connection_lost()).await.unwrap();
        assert_eq!(probe(&mut tracker, Duration::ZERO).await, (is_running, is_running));
        assert_eq!(matches!(received.try_recv(), Ok(ProberReport::LostPeers(_))), !is_running);
    }
}

#[tokio::test]
async fn peer_that_has_lost_its_route_is_judged_by_its_cluster_port() {
    let (mut tracker, cluster, _monitor) = routed_peer();
    probe(&mut tracker, Duration::ZERO).await;

    tracker.set_routes(None);
    assert_eq!(probe(&mut tracker, Duration::ZERO).await, (true, false));

    refuse_connections(&cluster);
    assert_eq!(probe(&mut tracker, MAX_REDIAL_DELAY).await, (false, false));
}

#[tokio::test]
async fn peer_that_cannot_be_dialed_is_down_unless_its_route_keeps_delivering_messages() {
    let (mut tracker, cluster, monitor) = routed_peer();
    refuse_connections(&cluster);
    refuse_connections(&monitor);
    probe(&mut tracker, Duration::ZERO).await;

    let is_down = [5, 9, 9, 10, 10].map(|in_msgs| {
        let route = RoutezEntry { remote_name: "n2".to_owned(), in_msgs, ..RoutezEntry::default() };
        tracker.set_routes(Some(&Routez { routes: vec![route] }));
        tracker.results()[0].is_down()
    });
    assert_eq!(is_down, [true, true, true, false, false]);

    tracker.set_routes(None);
    assert_eq!(tracker.results()[0].outage, Some(PeerOutage::Server));
}

#[tokio::test]
async fn peer_that_accepts_connections_is_silent_for_as_long_as_it_does_not_respond() {
    let (mut tracker, _cluster, monitor) = routed_peer();
    tracker.set_routes(None);
    assert_eq!(probe(&mut tracker, Duration::ZERO).await, (true, false));

    tracker.peers[0].unanswered.as_mut().unwrap().opened_at -= FROZEN_TIMEOUT;
    probe(&mut tracker, MAX_REDIAL_DELAY).await;
    assert!(tracker.results()[0].is_silent());

    let (mut connection, _) = monitor.accept().unwrap();
    io::Write::write_all(&mut connection, b"HTTP/1.1 200 OK").unwrap();
    let poller = forest_basics::wait::Poller::new(Duration::from_secs(60), Duration::from_millis(1));
    while probe(&mut tracker, MAX_REDIAL_DELAY).await != (true, false) {
        assert!(poller.pause().await, "the peer stays silent");
    }
}
