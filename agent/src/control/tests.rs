//! Tests of the client, the server and the operations together. The test plays the part of the reconciler.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_basics::testing::{parse_losslessly, read_sample};
use forest_core::output::{EventStatus, EventSubject, SelfReportOutput};
use forest_core::rpc::{self, RestartOptions};
use forest_host::signals::StopOrReloadSignal;
use forest_shared_file::RegistryTimeouts;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use super::protocol::{ControlConnection, ControlProgress, DaemonMessage};
use super::*;
use crate::agent_client::{ForestHealthSource, NodeHealth};
use crate::config::AgentSettings;
use crate::context::NodeContext;
use crate::data::stream_inventory::StreamInventoryGatherer;
use crate::health::test_node_status;
use crate::membership::gate::NodeGate;
use crate::membership::leave::request::{LeaveRequestFile, NodeLeaveRequest, NodeLeaveStatus};
use crate::membership::planned_restart::PlannedRestartCoordinator;
use crate::membership::removal_marker::RemovalMarker;
use crate::node::{NodeStatus, ObservedNodeState};
use crate::placement::planner::PlacementPlanner;
use crate::share::ShareClient;

const TIMEOUT: Duration = Duration::from_secs(60);
/// A request that waits for the socket to appear. The test status is healthy, so it returns at once.
const AWAIT_DAEMON: ControlRequest = ControlRequest::Status { wait: TIMEOUT };

struct EmptyForest;

impl ForestHealthSource for EmptyForest {
    fn query_all_nodes(&self) -> BoxFuture<'static, BTreeMap<NodeId, Option<NodeHealth>>> {
        std::future::ready(BTreeMap::new()).boxed()
    }
}

/// A control socket with the channels that the reconciler would hold.
struct TestDaemon {
    handles: DaemonHandles,
    status_updates: watch::Sender<Arc<NodeStatus>>,
    signals: (mpsc::UnboundedSender<StopOrReloadSignal>, mpsc::UnboundedReceiver<StopOrReloadSignal>),
    server: JoinHandle<!>,
}

impl TestDaemon {
    async fn start(settings: &Arc<AgentSettings>) -> Self {
        let (status_updates, status_rx) =
            watch::channel(Arc::new(test_node_status(std::time::Instant::now())));
        let signals = mpsc::unbounded_channel();
        let observed = watch::channel(ObservedNodeState::default()).1;
        let context = NodeContext {
            settings: Arc::clone(settings),
            observed: observed.clone(),
            status_updates: status_rx.clone(),
            placement: PlacementPlanner::new(mpsc::unbounded_channel().0).0,
        };
        let streams = StreamInventoryGatherer::new(context.clone());
        let gate =
            NodeGate::load(context.clone(), streams.clone(), Arc::new(EmptyForest), watch::Sender::new(None));
        let handles = DaemonHandles {
            settings: Arc::clone(settings),
            process_id: rand::random::<u64>().to_string().leak(),
            status_updates: status_rx,
            observed,
            reconcile_requests: Arc::default(),
            full_disk_overrides: Arc::default(),
            signal_requests: signals.0.downgrade(),
            share_client: ShareClient::new(Arc::clone(settings), RegistryTimeouts::default()),
            forest_health: Arc::new(EmptyForest),
            streams: streams.clone(),
            restarts: PlannedRestartCoordinator { context, streams, gate },
        };
        let server = tokio::spawn(serve(handles.clone()));
        request(settings, AWAIT_DAEMON).await.unwrap();
        Self { handles, status_updates, signals, server }
    }

    /// Closes all connections and leaves the socket file behind, as SIGKILL does.
    async fn kill(self) {
        self.server.abort();
        assert!(self.server.await.unwrap_err().is_cancelled());
    }
}

fn node_settings() -> (TempDir, Arc<AgentSettings>) {
    let dir = tempfile::tempdir().unwrap();
    let settings = Arc::new(crate::host::state_file::tests::settings(dir.path()));
    (dir, settings)
}

fn request(
    settings: &Arc<AgentSettings>,
    request: ControlRequest,
) -> impl Future<Output = Result<Value, Fault>> + use<> {
    let settings = Arc::clone(settings);
    let task = tokio::spawn(async move { send_request(&settings, request, |_| {}).await });
    async { tokio::time::timeout(TIMEOUT, task).await.unwrap().unwrap() }
}

/// Connects, sends `bytes`, and returns the connection after the daemon's greeting.
async fn send_raw(settings: &AgentSettings, bytes: &[u8]) -> ControlConnection {
    let mut stream = socket::connect(settings).await.unwrap();
    stream.write_all(bytes).await.unwrap();
    let mut connection = ControlConnection::new(stream);
    assert!(matches!(next_message(&mut connection).await, DaemonMessage::Hello(_)));
    connection
}

async fn next_message(connection: &mut ControlConnection) -> DaemonMessage {
    loop {
        match connection.receive(TIMEOUT).await.unwrap() {
            DaemonMessage::Progress(ControlProgress::Heartbeat) => {}
            message => return message,
        }
    }
}

#[tokio::test]
async fn control_socket_admits_only_its_owner_and_root() {
    let (_dir, settings) = node_settings();
    let _daemon = TestDaemon::start(&settings).await;
    assert_eq!(fs::metadata(socket::path(&settings)).unwrap().permissions().mode() & 0o7777, 0o600);
    assert!(socket::is_authorized(1000, 1000) && socket::is_authorized(0, 1000));
    assert!(!socket::is_authorized(1001, 1000) && !socket::is_authorized(1000, 0));
}

#[tokio::test]
async fn control_socket_works_in_a_directory_whose_path_exceeds_the_address_limit() {
    let dir = tempfile::tempdir().unwrap();
    let nested = dir.path().join("x".repeat(200));
    fs::create_dir(&nested).unwrap();
    let settings = Arc::new(crate::host::state_file::tests::settings(&nested));
    let _daemon = TestDaemon::start(&settings).await;
    assert_eq!(request(&settings, ControlRequest::Reconcile).await, Ok(Value::Null));
}

#[tokio::test]
async fn request_fails_with_the_socket_path_if_no_daemon_runs_and_succeeds_once_a_stale_socket_is_replaced() {
    let (_dir, settings) = node_settings();
    let assert_no_agent = async || {
        let fault = request(&settings, ControlRequest::Reconcile).await.unwrap_err();
        assert_eq!(fault.reason, Reason::NoAgent);
        assert!(fault.message.contains("control.sock") && fault.remedy().contains("forest-agent run"));
        assert!(fault.remedy().contains("morpheus node repair") && !fault.remedy().contains("systemctl"));
    };
    assert_no_agent().await;
    TestDaemon::start(&settings).await.kill().await;
    assert!(socket::path(&settings).exists());
    assert_no_agent().await;

    let _daemon = TestDaemon::start(&settings).await;
    assert_eq!(request(&settings, ControlRequest::Reconcile).await, Ok(Value::Null));
}

#[tokio::test]
async fn deleted_control_socket_is_created_again() {
    let (_dir, settings) = node_settings();
    let _daemon = TestDaemon::start(&settings).await;
    fs::remove_file(socket::path(&settings)).unwrap();
    assert!(request(&settings, AWAIT_DAEMON).await.is_ok());
}

#[tokio::test]
async fn second_daemon_with_the_same_runtime_directory_does_not_take_over_the_socket() {
    let (dir, settings) = node_settings();
    let _daemon = TestDaemon::start(&settings).await;
    let other = Arc::new(AgentSettings { state_dir: dir.path().join("other"), ..(*settings).clone() });
    assert_eq!(socket::listen(&other).await.unwrap_err().kind(), std::io::ErrorKind::AddrInUse);
    let fault = request(&other, ControlRequest::Leave { force: true }).await.unwrap_err();
    assert_eq!(fault.reason, Reason::OtherAgent);
    assert_eq!(LeaveRequestFile::new(&settings).read(), None);
}

#[tokio::test]
async fn malformed_unknown_and_oversized_requests_are_refused_while_an_idle_client_is_connected() {
    let (_dir, settings) = node_settings();
    let _daemon = TestDaemon::start(&settings).await;
    let _idle = send_raw(&settings, b"{\"leave\":").await;
    let oversized = " ".repeat(usize::try_from(protocol::MAX_MESSAGE_BYTES).unwrap());
    for text in ["GET / HTTP/1.1\n", "{\"defragment\":{}}\n", "{\"leave\":{}}\n", &oversized] {
        let DaemonMessage::Failed(failure) =
            next_message(&mut send_raw(&settings, text.as_bytes()).await).await
        else {
            panic!("{text:.40} should be refused");
        };
        assert_eq!(Fault::from(failure).reason, Reason::AgentIncompatible);
    }
}

#[tokio::test]
async fn daemon_refuses_the_requests_that_belong_to_the_rpc_process() {
    let (_dir, settings) = node_settings();
    let _daemon = TestDaemon::start(&settings).await;
    let performed = [
        "open_gate/1",
        "check_gate/1",
        "restart/1",
        "prepare_reboot/1",
        "promote/1",
        "rejoin/1",
        "self_report/1",
        "rebalance/1",
    ];
    for line in read_sample("0.1/wire/rpc-requests.jsonl").lines() {
        let sample: Box<rpc::AnyAgentRequest> = serde_json::from_str(line).unwrap();
        let name = sample.name();
        if !performed.contains(&name) {
            let fault = request(&settings, ControlRequest::Rpc(sample)).await.unwrap_err();
            assert_eq!(fault.message, format!("the running agent does not perform the request {name}"));
        }
    }
}

#[test]
fn messages_of_a_newer_build_may_have_unknown_fields_and_reason_codes() {
    let request = serde_json::from_value(json!({"leave": {"force": true, "drain": "slow"}}));
    assert!(matches!(request, Ok(ControlRequest::Leave { force: true })));
    let failed = json!({"failed": {"reason": "moon_too_full", "message": "too bright", "remedy": "wait"}});
    let Ok(DaemonMessage::Failed(failure)) = serde_json::from_value(failed) else { panic!("not a failure") };
    assert_eq!(Fault::from(failure), Fault::new(Reason::AgentIncompatible, "too bright").with_remedy("wait"));
}

#[tokio::test]
async fn leave_request_is_on_disk_when_it_is_acknowledged_and_is_not_acknowledged_if_it_cannot_be_written() {
    let (_dir, settings) = node_settings();
    let _daemon = TestDaemon::start(&settings).await;
    let file = LeaveRequestFile::new(&settings);
    let leave = b"{\"leave\":{\"force\":false}}\n";
    fs::create_dir(file.path()).unwrap();
    assert!(matches!(next_message(&mut send_raw(&settings, leave).await).await, DaemonMessage::Failed(_)));

    fs::remove_dir(file.path()).unwrap();
    let message = next_message(&mut send_raw(&settings, leave).await).await;
    let DaemonMessage::Progress(ControlProgress::Accepted { resume }) = message else {
        panic!("{message:?}")
    };
    assert_eq!(json!(resume), json!({"await_leave": {"request_id": file.read().unwrap().request}}));
}

#[tokio::test]
async fn command_gets_the_result_of_its_leave_from_the_next_daemon_after_a_kill() {
    let (_dir, settings) = node_settings();
    let daemon = TestDaemon::start(&settings).await;
    let reply = request(&settings, ControlRequest::Leave { force: false });
    daemon.handles.reconcile_requests.notified().await;
    // Another exchange lets the acknowledgement reach the command first.
    request(&settings, AWAIT_DAEMON).await.unwrap();
    daemon.kill().await;

    let file = LeaveRequestFile::new(&settings);
    let refused = NodeLeaveRequest { state: NodeLeaveStatus::Refused, ..file.read().unwrap() };
    file.save(&refused).unwrap();
    let _daemon = TestDaemon::start(&settings).await;
    assert_eq!(reply.await, Ok(json!(refused)));
}

#[tokio::test]
async fn reload_request_reports_a_refusal_even_if_the_connection_was_lost_meanwhile() {
    let (_dir, settings) = node_settings();
    let mut daemon = TestDaemon::start(&settings).await;
    let reply = request(&settings, ControlRequest::Reload);
    assert_eq!(daemon.signals.1.recv().await, Some(StopOrReloadSignal::Reload));
    request(&settings, AWAIT_DAEMON).await.unwrap();
    daemon.server.abort();
    assert!((&mut daemon.server).await.unwrap_err().is_cancelled());
    daemon.status_updates.send_modify(|node_status| {
        Arc::make_mut(node_status).events.push(
            EventSubject::Reload,
            EventStatus::Info,
            Some(Reason::ReloadRefused),
            "invalid config",
        );
    });
    daemon.server = tokio::spawn(serve(daemon.handles.clone()));
    assert_eq!(reply.await.unwrap_err().message, "invalid config");
}

#[tokio::test]
async fn reload_request_is_answered_by_the_next_daemon_and_not_repeated() {
    let (_dir, settings) = node_settings();
    let mut daemon = TestDaemon::start(&settings).await;
    let reply = request(&settings, ControlRequest::Reload);
    assert_eq!(daemon.signals.1.recv().await, Some(StopOrReloadSignal::Reload));
    request(&settings, AWAIT_DAEMON).await.unwrap();
    daemon.kill().await;
    let daemon = TestDaemon::start(&settings).await;
    assert_eq!(reply.await, Ok(Value::Null));
    assert!(daemon.signals.1.is_empty());
}

#[tokio::test]
async fn restart_of_a_removed_node_fails_without_waiting_for_an_engine() {
    let (_dir, settings) = node_settings();
    let _daemon = TestDaemon::start(&settings).await;
    RemovalMarker::new(&settings).record("2026-11-22T20:16:55Z").unwrap();
    let restart = rpc::Restart(RestartOptions { wait: 10 * TIMEOUT, ..RestartOptions::default() });
    assert_eq!(request(&settings, restart.into()).await.unwrap_err().reason, Reason::Removed);
}

#[test]
fn sample_control_messages_are_understood() {
    // A command of 0.1.0 is told to upgrade when it asks for a drain.
    let sample = read_sample("0.1/wire/control-requests.jsonl");
    let requests: Vec<ControlRequest> =
        sample.lines().filter(|line| !line.contains("drain_nimsforest")).map(parse_losslessly).collect();
    assert!(matches!(requests[0], ControlRequest::Status { wait } if wait == Duration::from_mins(1)));

    let messages: Vec<DaemonMessage> =
        read_sample("0.1/wire/control-messages.jsonl").lines().map(parse_losslessly).collect();
    assert!(matches!(&messages[0], DaemonMessage::Hello(daemon) if daemon.node_id == "grove-node-1"));
    let DaemonMessage::Reply(output) = &messages[5] else { panic!("not a reply") };
    parse_losslessly::<SelfReportOutput>(&output.to_string());
}
