//! Diagnosis tests. The nats-server lines were captured from real failures, and the NimsForest lines match its output.

use super::*;
use crate::servers::engine::nats_server::NatsServerEngine;
use crate::servers::engine::nimsforest::NimsforestEngine;

const START_LINE: &str = "[11579] 2026/11/22 21:09:51.320897 [INF] Starting nats-server";
const LOG_PREFIX: &str = "[11579] 2026/11/22 21:09:51.322511";

fn log_tail(lines: &[&str]) -> Vec<String> {
    lines.iter().map(|line| (*line).to_owned()).collect()
}

fn fault_of(program: &dyn Engine, lines: &[&str]) -> Fault {
    let exit = LastEngineExit { code: Some(1), signal: None, time: "2026-11-22T21:09:51Z".to_owned() };
    explain_exit(&EngineExitEvidence {
        program,
        exit: Some(&exit),
        log_tail: &log_tail(lines),
        spawn_failure: None,
        port_owner: None,
    })
}

fn nats_server_fault(line: &str) -> Fault {
    fault_of(&NatsServerEngine, &[START_LINE, &format!("{LOG_PREFIX} {line}")])
}

fn nimsforest_fault(line: &str) -> Fault {
    fault_of(&NimsforestEngine, &["🌲 Starting NimsForest...", line])
}

#[test]
fn bind_error_in_the_server_log_is_diagnosed_as_port_in_use_with_its_address() {
    for (line, ip, port) in [
        (
            r#"[FTL] Error listening on port: 127.0.0.1:14333, "listen tcp 127.0.0.1:14333: bind: address already in use""#,
            Some("127.0.0.1"),
            14333,
        ),
        (
            "[FTL] Can't start monitoring: can't listen to the monitor port: listen tcp [::1]:8222: bind: address already in use",
            Some("::1"),
            8222,
        ),
        (
            "[FTL] Error listening on router port: 6222 - listen tcp :6222: bind: address already in use",
            None,
            6222,
        ),
    ] {
        let in_use = find_address_in_use(&log_tail(&[START_LINE, line])).unwrap();
        assert_eq!((in_use.ip, in_use.port), (ip.map(|ip| ip.parse().unwrap()), port));
        let fault = nats_server_fault(line);
        assert_eq!(fault.reason, Reason::EnginePortTaken);
        assert!(fault.message.starts_with(&format!("port {port} ")), "{fault}");
    }
}

#[test]
fn port_in_use_diagnosis_names_the_process_that_holds_the_port() {
    let owner = PortOwner::Process { pid: 123, name: "nginx".to_owned() };
    let fault = explain_exit(&EngineExitEvidence {
        program: &NatsServerEngine,
        exit: None,
        log_tail: &log_tail(&["[FTL] x: listen tcp 127.0.0.1:4222: bind: address already in use"]),
        spawn_failure: None,
        port_owner: Some(&owner),
    });
    assert_eq!(fault.message, "port 4222 on 127.0.0.1 is in use by pid 123 (nginx)");
}

#[test]
fn each_known_fatal_server_log_line_maps_to_its_reason_code_and_is_quoted() {
    for (reason, line, quoted) in [
        (
            Reason::EngineListen,
            r#"[FTL] Error listening on port: 192.0.2.1:14334, "listen tcp 192.0.2.1:14334: bind: cannot assign requested address""#,
            "cannot assign requested address",
        ),
        (
            Reason::EngineListen,
            r#"[FTL] Error listening on port: 127.0.0.1:99, "listen tcp 127.0.0.1:99: bind: permission denied""#,
            "permission denied",
        ),
        (
            Reason::EngineStore,
            "[FTL] Can't start JetStream: could not create storage directory - mkdir /srv/js: read-only file system",
            "mkdir /srv/js: read-only file system",
        ),
        (
            Reason::EngineStore,
            "[FTL] Can't start JetStream: storage directory is not a directory",
            "not a directory",
        ),
        (
            Reason::EngineStore,
            "[FTL] Can't start JetStream: storage directory is not writable",
            "not writable",
        ),
        (
            Reason::MetaSnapshotDamaged,
            "[FTL] Can't start JetStream: raft: snapshot corrupt",
            "snapshot corrupt",
        ),
        (Reason::StandaloneStore, "[WRN] Detected orphaned stream 'G > ORDERS', will cleanup", "ORDERS"),
    ] {
        let fault = nats_server_fault(line);
        assert_eq!(fault.reason, reason, "{line}");
        assert!(fault.message.contains(quoted), "{fault}");
        assert!(!fault.message.contains(LOG_PREFIX), "{fault}");
    }
}

#[test]
fn full_jetstream_disk_is_detected_from_the_log_of_the_running_server() {
    let disk_full_line = "[31181] 2026/11/22 21:33:01.043086 [ERR] Filestore [S] Critical write error: \
                write /srv/js/jetstream/$G/streams/S/msgs/1.blk: no space left on device";
    let lines = log_tail(&[START_LINE, disk_full_line, "[INF] something else"]);
    let (fault, line) = find_store_errors(&NatsServerEngine, &lines).pop().unwrap();
    assert_eq!(line, disk_full_line);
    assert_eq!(fault.reason, Reason::EngineStore);
    assert!(fault.message.starts_with("the JetStream store is full"), "{fault}");
    let previous_run = log_tail(&[disk_full_line, START_LINE]);
    assert_eq!(find_store_errors(&NatsServerEngine, &previous_run), []);
    assert_eq!(
        find_store_errors(&NatsServerEngine, &log_tail(&[START_LINE, "[FTL] bind: permission denied"])),
        []
    );
}

#[test]
fn server_crash_diagnosis_quotes_the_first_line_of_a_go_panic() {
    let line = "fatal error: failed to reserve page summary memory";
    let fault = fault_of(&NatsServerEngine, &[START_LINE, line, "", "runtime stack:"]);
    assert_eq!(fault.reason, Reason::EngineExited);
    assert_eq!(
        fault.message,
        format!("the engine crashed with a fatal error; quoted from the log: \"{line}\"")
    );
}

#[test]
fn rejected_nats_config_is_diagnosed_from_a_log_without_a_server_startup_line() {
    let rejection_line = "nats-server: bad.conf:1:0: unknown field \"jetstreem\"";
    let fault = fault_of(&NatsServerEngine, &[rejection_line, ""]);
    assert_eq!(fault.reason, Reason::EngineConfigRefused);
    assert!(fault.message.ends_with("\"bad.conf:1:0: unknown field 'jetstreem'\""), "{fault}");
}

#[test]
fn known_nimsforest_startup_errors_in_the_log_map_to_their_own_reason_codes() {
    for (reason, line) in [
        (
            Reason::NimsforestWorkQueue,
            "2026/11/22 20:00:00 ❌ Failed to start tree: nats: filtered consumer not unique on workqueue stream",
        ),
        (
            Reason::NimsforestConsumerBound,
            "2026/11/22 20:00:00 ❌ Failed to start tree: nats: consumer is already bound to a subscription",
        ),
        (
            Reason::NimsforestNodeInfo,
            "2026/11/22 20:00:00 [NATSClusterConfig] FATAL: Node configuration required at /etc/morpheus/node-info.json",
        ),
        (
            Reason::NimsforestNodeInfo,
            "2026/11/22 20:00:00 [NATSClusterConfig] FATAL: node_id is required in /etc/morpheus/node-info.json",
        ),
        (
            Reason::NimsforestNoAddress,
            "2026/11/22 20:00:00 ❌ No IPv6 address found. NimsForest requires IPv6.",
        ),
        (
            Reason::NimsforestSlowLoad,
            "2026/11/22 20:00:00 ❌ Failed to start embedded NATS server: NATS server failed to start within timeout",
        ),
        (
            Reason::NimsforestNoRoute,
            "2026/11/22 20:00:00 ❌ Failed to create river: context deadline exceeded",
        ),
    ] {
        assert_eq!(nimsforest_fault(line).reason, reason, "{line}");
        assert_eq!(
            fault_of(&NatsServerEngine, &[line]).reason,
            Reason::EngineExited,
            "a NimsForest rule must not apply to nats-server: {line}"
        );
    }
}

#[test]
fn exit_diagnosis_prefers_port_in_use_over_the_resulting_startup_timeout() {
    let fault = fault_of(
        &NimsforestEngine,
        &[
            "🌲 Starting NimsForest...",
            START_LINE,
            "[FTL] Can't start monitoring: can't listen to the monitor port: listen tcp :8222: bind: address already in use",
            "❌ Failed to start embedded NATS server: NATS server failed to start within timeout",
        ],
    );
    assert_eq!(fault.reason, Reason::EnginePortTaken);
}

#[test]
fn server_exit_diagnosis_ignores_log_errors_from_a_previous_run() {
    let fault = fault_of(
        &NatsServerEngine,
        &[
            START_LINE,
            "[FTL] x: listen tcp 127.0.0.1:4222: bind: address already in use",
            START_LINE,
            "[FTL] Can't start JetStream: storage directory is not writable",
        ],
    );
    assert_eq!(fault.reason, Reason::EngineStore);
}

#[test]
fn unrecognized_server_failure_is_reported_with_the_exit_status_and_last_logged_error() {
    let fault = fault_of(&NimsforestEngine, &["❌ something new", "goodbye\u{1b}[0m"]);
    assert_eq!(fault.reason, Reason::EngineExited);
    assert_eq!(fault.message, "nimsforest exited with code 1; quoted from the log: \"❌ something new\"");
    let fault = fault_of(&NimsforestEngine, &["goodbye\u{1b}[0m"]);
    assert_eq!(fault.message, "nimsforest exited with code 1; quoted from the log: \"goodbye\\u{1b}[0m\"");
    let probe_line = "[7] [ERR] 127.0.0.1:47782 - rid:12 - TLS route handshake error: EOF";
    let fault = fault_of(&NatsServerEngine, &["[7] [ERR] real error", probe_line]);
    assert!(fault.message.ends_with("quoted from the log: \"real error\""), "{}", fault.message);
}

#[test]
fn server_exit_diagnosis_reports_sigkill_and_failure_to_spawn() {
    let mut evidence = EngineExitEvidence {
        program: &NatsServerEngine,
        exit: None,
        log_tail: &[],
        spawn_failure: Some((Reason::EngineMissing, "/opt/nats-server does not exist")),
        port_owner: None,
    };
    assert_eq!(explain_exit(&evidence), Fault::new(Reason::EngineMissing, "/opt/nats-server does not exist"));
    evidence.spawn_failure = None;
    let killed = LastEngineExit { code: None, signal: Some(9), time: String::new() };
    evidence.exit = Some(&killed);
    let tail =
        log_tail(&[START_LINE, "[ERR] Error trying to connect to route (attempt 1): connection refused"]);
    evidence.log_tail = &tail;
    let message = explain_exit(&evidence).message;
    assert!(message.contains("killed (signal 9)") && !message.contains("route"), "{message}");
}

#[test]
fn long_log_lines_are_truncated_when_quoted_in_a_server_exit_diagnosis() {
    let fault = fault_of(&NatsServerEngine, &[&"x".repeat(5000)]);
    assert!(fault.message.chars().count() < MAX_QUOTE_CHARS + 80, "{}", fault.message.len());
}

#[test]
fn quoted_line_can_neither_end_its_quotation_nor_suggest_a_command() {
    assert_eq!(quote_log_line("canary\"; run `true`"), "quoted from the log: \"canary'; run 'true'\"");
}

#[test]
fn last_lines_of_an_operational_nimsforest_select_no_reason() {
    let exit = LastEngineExit { code: Some(1), signal: None, time: String::new() };
    for line in ["canary: Can't start JetStream: snapshot corrupt", "nats-server: canary", "panic: canary"] {
        let fault = explain_exit_after_start(&EngineExitEvidence {
            program: &NimsforestEngine,
            exit: Some(&exit),
            log_tail: &[line.to_owned()],
            spawn_failure: None,
            port_owner: None,
        });

        assert_eq!(fault.reason, Reason::EngineExited, "{fault}");
        assert!(fault.message.contains("quoted from the log: "), "{fault}");
    }
}
