//! Tests config generation, probing and the diagnosis of startup failures against a real nats-server.

use std::ffi::OsStr;
use std::net::TcpListener;
use std::os::unix::ffi::OsStrExt;

use forest_agent::testing::engine::{
    CONFIG_FILE_NAME, JetStreamStoreOptions, NatsServerConfigInputs, NatsServerEngine, NatsServerRole,
    PortOwner, StoreOptionsSource, check_config, command, find_address_in_use, find_owner, shut_down,
};
use forest_agent::testing::node::{HealthCheckMeasurement, check_jetstream, check_server};
use forest_basics::reason::Reason;
use forest_host::supervisor::ChildCommand;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::NatsRequestErrorCause;
use forest_tests::nats::server;
use futures::StreamExt as _;
use rustix::process::Signal;

use super::*;

fn write_config(fixture: &EngineFixture, store: &Path) -> PathBuf {
    let config = NatsServerConfigInputs {
        name: "grove-node-1",
        role: NatsServerRole::Engine {
            monitor: fixture.address(MONITOR_PORT),
            accepts_streams: true,
            has_client_gate: false,
        },
        client_listen: fixture.address(CLIENT_PORT),
        store_dir: store,
        store_options: StoreOptionsSource::Inline(JetStreamStoreOptions {
            max_memory: 32 << 20,
            max_file: 64 << 20,
            ..JetStreamStoreOptions::WITHOUT_STREAMS
        }),
        cluster: None,
    };
    let path = fixture.path(CONFIG_FILE_NAME);
    write(&path, config.render().text());
    path
}

fn start(server: &Path, fixture: &EngineFixture) -> ChildGuard {
    let config = write_config(fixture, &fixture.store());
    ChildGuard::start(&command(server, &config, &fixture.store()), &fixture.path("log")).unwrap()
}

/// Starts nats-server with a handwritten config.
fn start_with(server: &Path, fixture: &EngineFixture, config: &str) -> ChildGuard {
    let path = fixture.path("other.conf");
    write(&path, config);
    ChildGuard::start(&command(server, &path, &fixture.store()), &fixture.path("log")).unwrap()
}

fn is_healthy(observed: &EngineProbeResult) -> bool {
    check_server(observed).is_ok() && check_jetstream(observed).is_ok()
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn nats_server_with_the_generated_config_passes_server_and_jetstream_health_checks() {
    let server = server();
    let fixture = EngineFixture::new();
    let target = fixture.target(Some(fixture.address(CLIENT_PORT)));
    check_config(&ChildCommand::new(&server), &write_config(&fixture, &fixture.store())).await.unwrap();
    let mut running = start(&server, &fixture);
    let observed = probe_until(&mut probe(), &target, is_healthy).await;
    let round_trip = check_server(&observed).unwrap().value;
    assert!(matches!(round_trip, HealthCheckMeasurement::Millis(rtt) if rtt > 0.0));
    let jetstream = check_jetstream(&observed).unwrap();
    assert_eq!(jetstream.value, HealthCheckMeasurement::Absent);
    assert!(jetstream.message.contains("standalone") && jetstream.message.contains("of 64 MiB on disk"));
    assert!(fixture.store().join("jetstream").is_dir());
    assert!(running.is_running());
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn jetstream_store_path_with_special_characters_cannot_inject_nats_server_config() {
    let server = server();
    let fixture = EngineFixture::new();
    let odd_name = OsStr::from_bytes(b"a\"b\\c\nhttp: 1 } $HOME #'\xc3\xa9\xff\t");
    let store = fixture.store().join(odd_name);
    check_config(&ChildCommand::new(&server), &write_config(&fixture, &store)).await.unwrap();
    let config = write_config(&fixture, &store);
    let _running =
        ChildGuard::start(&command(&server, &config, &fixture.store()), &fixture.path("log")).unwrap();
    probe_until(&mut probe(), &fixture.target(Some(fixture.address(CLIENT_PORT))), is_healthy).await;
    assert!(store.join("jetstream").is_dir());
    assert_eq!(std::fs::read_dir(fixture.store()).unwrap().count(), 1);
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn generated_nats_server_config_is_valid_for_random_jetstream_store_paths() {
    let server = server();
    let fixture = EngineFixture::new();
    for _ in 0..24 {
        let name: Vec<u8> = (0..40).map(|_| rand::random_range(1..=u8::MAX)).collect();
        let store = fixture.path("x").join(OsStr::from_bytes(&name));
        let result = check_config(&ChildCommand::new(&server), &write_config(&fixture, &store)).await;
        assert_eq!(result, Ok(()), "{store:?}");
    }
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn invalid_config_is_reported_with_the_server_error_message() {
    let server = server();
    let fixture = EngineFixture::new();
    let path = fixture.path("bad.conf");
    write(&path, "jetstreem: { x: 1 }\n");
    let fault = check_config(&ChildCommand::new(&server), &path).await.unwrap_err();
    assert_eq!(fault.reason, Reason::EngineConfigRefused);
    assert!(fault.message.contains("unknown field \"jetstreem\""), "{fault}");
    let mut running = start_with(&server, &fixture, "jetstreem: { x: 1 }\n");
    let fault = diagnose_exit(&NatsServerEngine, &mut running).await;
    assert_eq!(fault.reason, Reason::EngineConfigRefused, "{fault}");
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn health_probe_reconnects_to_a_restarted_nats_server() {
    let server = server();
    let fixture = EngineFixture::new();
    let target = fixture.target(Some(fixture.address(CLIENT_PORT)));
    let mut probe = probe();
    let mut first = start(&server, &fixture);
    probe_until(&mut probe, &target, is_healthy).await;
    first.signal(Signal::KILL);
    first.wait_for_exit().await;
    let observed = probe.run(&target).await;
    assert_eq!(check_server(&observed).unwrap_err().reason, Reason::NatsUnreachable);
    let _second = start(&server, &fixture);
    probe_until(&mut probe, &target, is_healthy).await;
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn probe_reports_a_frozen_server_as_unreachable_until_it_resumes() {
    let server = server();
    let fixture = EngineFixture::new();
    let target = fixture.target(Some(fixture.address(CLIENT_PORT)));
    let mut probe = EngineHealthProber::new(Duration::from_millis(500)).unwrap();
    let running = start(&server, &fixture);
    probe_until(&mut probe, &target, is_healthy).await;
    running.signal(Signal::STOP);
    let unreachable = |observed: &EngineProbeResult| {
        check_server(observed).is_err_and(|fault| fault.reason == Reason::NatsUnreachable)
    };
    probe_until(&mut probe, &target, unreachable).await;
    running.signal(Signal::CONT);
    probe_until(&mut probe, &target, is_healthy).await;
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn health_check_reports_wrong_server_if_the_nats_server_name_is_not_the_node_id() {
    let server = server();
    let fixture = EngineFixture::new();
    let _running = start(&server, &fixture);
    let mut target = fixture.target(Some(fixture.address(CLIENT_PORT)));
    target.node = "grove-node-2".parse().unwrap();
    let observed = probe_until(&mut probe(), &target, |observed| observed.varz.is_ok()).await;
    let check = check_server(&observed).unwrap_err();
    assert_eq!(check.reason, Reason::NatsWrongServer);
    assert!(check.message.contains("grove-node-1") && check.message.contains("grove-node-2"));
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn jetstream_check_distinguishes_disabled_from_leaderless() {
    let server = server();
    for (extra, reason) in
        [(String::new(), Reason::JetstreamDisabled), (peerless_cluster_config(), Reason::JetstreamNoLeader)]
    {
        let fixture = EngineFixture::new();
        let config = format!(
            "server_name: grove-node-1\nlisten: \"{}\"\nhttp: \"{}\"\n{}",
            fixture.address(CLIENT_PORT),
            fixture.address(MONITOR_PORT),
            extra.replace("STORE", fixture.store().to_str().unwrap()).replace("IP", &fixture.ip.to_string()),
        );
        let _running = start_with(&server, &fixture, &config);
        let mut probe = EngineHealthProber::new(Duration::from_millis(500)).unwrap();
        let target = fixture.target(Some(fixture.address(CLIENT_PORT)));
        let observed = probe_until(&mut probe, &target, |observed| {
            check_server(observed).is_ok()
                && check_jetstream(observed).is_err_and(|fault| fault.reason == reason)
        })
        .await;
        assert!(observed.api.is_err());
    }
}

fn peerless_cluster_config() -> String {
    format!(
        "jetstream {{ store_dir: \"STORE\" }}\n\
         cluster {{ name: grove, listen: \"IP:{CLUSTER_PORT}\", routes: [\"nats://127.0.0.1:1\"] }}\n"
    )
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn nats_server_exit_on_a_port_conflict_is_diagnosed_with_the_process_using_the_port() {
    let server = server();
    for port in [CLIENT_PORT, MONITOR_PORT] {
        let fixture = EngineFixture::new();
        let _socket = TcpListener::bind(fixture.address(port)).unwrap();
        let mut running = start(&server, &fixture);
        let fault = diagnose_exit(&NatsServerEngine, &mut running).await;
        assert_eq!(fault.reason, Reason::EnginePortTaken, "{fault}");
        let conflict = find_address_in_use(&running.log_lines()).unwrap();
        assert_eq!((conflict.ip, conflict.port), (Some(fixture.ip), port));
        let Some(PortOwner::Process { pid, .. }) = find_owner(conflict.ip, conflict.port) else {
            panic!("the test process should own the port")
        };
        assert_eq!(pid, std::process::id());
    }
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn nats_server_exit_on_an_unusable_jetstream_store_directory_is_diagnosed() {
    let server = server();
    let fixture = EngineFixture::new();
    write(&fixture.path("file"), "");
    let config = write_config(&fixture, &fixture.path("file"));
    let spec = ChildCommand { cwd: fixture.store(), ..command(&server, &config, Path::new("/")) };
    let mut running = ChildGuard::start(&spec, &fixture.path("log")).unwrap();
    let fault = diagnose_exit(&NatsServerEngine, &mut running).await;
    assert_eq!(fault.reason, Reason::EngineStore, "{fault}");
    assert!(fault.message.contains("not a directory"), "{fault}");
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn nats_server_exit_on_a_non_local_listen_address_is_diagnosed() {
    let server = server();
    let fixture = EngineFixture::new();
    let mut running = start_with(&server, &fixture, "listen: \"192.0.2.1:24222\"\n");
    let fault = diagnose_exit(&NatsServerEngine, &mut running).await;
    assert_eq!(fault.reason, Reason::EngineListen, "{fault}");
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn lame_duck_signal_is_repeated_until_the_server_reacts() {
    let fixture = EngineFixture::new();
    let binary = fixture.path("starting-server");
    let log = fixture.path("log");
    // The script ignores the first two signals, like a server that is still starting.
    let body = "count=0\ntrap 'count=$((count + 1)); [ $count = 3 ] && echo Entering lame duck mode && exit 0' USR2\n\
                echo starting\nwhile :; do sleep 0.05; done\n";
    forest_tests::executables::write_script(&binary, &format!("#!/bin/sh\n{body}"));
    let spec = ChildCommand::new(binary);
    let mut starting_server = ChildGuard::start(&spec, &log).unwrap();
    forest_tests::wait::wait_until("the script has set its trap", || starting_server.log_lines().pop());
    assert!(shut_down(starting_server.pid(), &log).await);
    starting_server.wait_for_exit().await;
    let server = server();
    let mut running = start(&server, &fixture);
    // Left alone, a server in lame duck mode would disconnect its clients one by one over 30 seconds.
    probe_until(&mut probe(), &fixture.target(Some(fixture.address(CLIENT_PORT))), is_healthy).await;
    let clients = [(); 20].map(|()| std::net::TcpStream::connect(fixture.address(CLIENT_PORT)).unwrap());
    let result = tokio::time::timeout(Duration::from_secs(15), shut_down(running.pid(), &log)).await;
    assert_eq!(result, Ok(true), "{:#?}", running.log_lines());
    running.wait_for_exit().await;
    drop(clients);
}

/// A request must wait for its full timeout, because a server can take minutes to unpack a large stream before it
/// responds.
#[tokio::test]
#[ignore = "slow: make test-slow"]
#[expect(clippy::disallowed_methods, reason = "the delay makes the responder slow")]
async fn nats_request_waits_for_the_full_timeout_given_by_the_caller() {
    let fixture = EngineFixture::new();
    let mut running = start(&server(), &fixture);
    probe_until(&mut probe(), &fixture.target(Some(fixture.address(CLIENT_PORT))), is_healthy).await;
    let api = NatsClient::connect(fixture.address(CLIENT_PORT), EXIT_TIMEOUT).await.unwrap();
    let mut requests = api.client().subscribe("slow").await.unwrap();
    let responder = async {
        let request = requests.next().await.unwrap();
        tokio::time::sleep(Duration::from_secs(11)).await;
        api.client().publish(request.reply.unwrap(), "{\"state\": 1}".into()).await.unwrap();
    };
    let (response, ()) = tokio::join!(api.request("slow", "".into(), EXIT_TIMEOUT), responder);
    assert_eq!(response.unwrap()["state"], 1);
    running.signal(Signal::KILL);
    running.wait_for_exit().await;
}

/// A request must be delivered exactly once if its subject gets a subscriber late, as the chunk subject of a stream
/// restore does when the stream is placed on another server.
#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn request_is_delivered_once_when_the_subscriber_appears_late() {
    let fixture = EngineFixture::new();
    let mut running = start(&server(), &fixture);
    probe_until(&mut probe(), &fixture.target(Some(fixture.address(CLIENT_PORT))), is_healthy).await;
    let api = NatsClient::connect(fixture.address(CLIENT_PORT), EXIT_TIMEOUT).await.unwrap();
    let late_subscriber = async {
        // This request uses the same connection, so it arrives after the first attempt.
        let error = api.request("late", "".into(), EXIT_TIMEOUT).await.unwrap_err();
        assert_eq!(error.cause, NatsRequestErrorCause::NoResponders);
        let mut chunks = api.client().subscribe("late").await.unwrap();
        let chunk = tokio::time::timeout(EXIT_TIMEOUT, chunks.next()).await.unwrap().unwrap();
        api.client().publish(chunk.reply.unwrap(), chunk.payload).await.unwrap();
        chunks
    };
    let (response, mut chunks) = tokio::join!(biased; api.request_retrying_no_responders("late", "7".into(), EXIT_TIMEOUT), late_subscriber);
    assert_eq!(response.unwrap(), 7);
    api.client().publish("late", "end".into()).await.unwrap();
    assert_eq!(chunks.next().await.unwrap().payload, "end");
    running.signal(Signal::KILL);
    running.wait_for_exit().await;
}
