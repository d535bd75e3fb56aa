use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;

fn report(node: u8, others: u8, rotation: Option<CredentialRotationProgress>) -> Value {
    let check = json!([{"status": "pass", "time": "", "observedValue": null, "observedUnit": ""}]);
    let keys = [
        "engine:process",
        "nats:server",
        "nats:jetstream",
        "peers:reachable",
        "registry:entry",
        "share:mounted",
        "firewall:rules",
    ];
    let mut checks: Value =
        keys.into_iter().map(|key| (key.to_owned(), check.clone())).collect::<serde_json::Map<_, _>>().into();
    let peer =
        |n| json!({"node_id": format!("n{n}"), "address": null, "tcp": true, "route": true, "error": null});
    checks["peers:reachable"][0]["peers"] = (0..others).map(peer).collect();
    json!({
        "status": "pass", "version": "1", "releaseId": "", "serviceId": "", "forest_id": "grove", "node_id": format!("n{node}"),
        "role": "none", "cpu_history": [], "routes_encrypted": false, "founder": false, "witness": false, "notes": [],
        "load": {"cpu_percent": null, "mem_mb": null, "connections": null},
        "address": null, "uptime_seconds": 1, "step": "ready", "checks": checks, "rotation": rotation,
        "engine": {"kind": "nats-server", "version": null, "pid": 1, "restarts": 0, "last_exit": null, "log_tail": []},
    })
}

fn parse_reports(reports: &[Value]) -> Vec<NodeHealth> {
    let read = |report: &Value| NodeHealth {
        node: report["node_id"].as_str().unwrap().parse().unwrap(),
        health: serde_json::from_value(report.clone()).map_err(|_| NodeProbeError::refused()),
    };
    reports.iter().map(read).collect()
}

fn grove() -> ForestId {
    "grove".parse().unwrap()
}

fn three_reports(rotation: Option<CredentialRotationProgress>) -> [Value; 3] {
    [1, 2, 3].map(|n| report(n, 2, rotation))
}

#[test]
fn secret_rotation_starts_only_when_every_node_is_healthy_and_supports_it() {
    let none = CredentialRotationProgress::NONE;
    assert_eq!(start_blocker(&grove(), &parse_reports(&three_reports(Some(none))), none), None);
    let reason = |change: &dyn Fn(&mut Value)| {
        let mut reports = three_reports(Some(none));
        change(&mut reports[1]);
        let error = start_blocker(&grove(), &parse_reports(&reports), none).unwrap();
        assert!(error.message.contains("n2") && error.message.contains("nothing was changed"), "{error}");
        error.reason
    };
    assert_eq!(reason(&|report| report["engine"]["kind"] = "nimsforest".into()), Reason::NotSupported);
    assert_eq!(reason(&|report| report["rotation"] = Value::Null), Reason::NotHealthy);
    assert_eq!(reason(&|report| report["status"] = "fail".into()), Reason::NotHealthy);
    assert_eq!(
        reason(&|report| report["checks"]["peers:reachable"][0]["status"] = "warn".into()),
        Reason::NotHealthy
    );
    assert_eq!(
        reason(&|report| report["checks"]["peers:reachable"][0]["peers"] = json!([])),
        Reason::NotHealthy
    );
    assert_eq!(reason(&|report| report["engine"] = Value::Null), Reason::AgentUnreachable);
}

#[test]
fn secret_rotation_advances_only_in_a_healthy_cluster_and_blames_unreachable_nodes_first() {
    let credentials = ForestCredentials::generate(None).begin_rotation(None).unwrap();
    let mut reports = three_reports(Some(credentials.rotation_progress()));
    let names = |reports: &[Value]| match next_action(&credentials, &parse_reports(reports), true) {
        SecretRotationAction::Wait(lagging) => {
            lagging.into_iter().map(|(node, _)| node.to_string()).collect()
        }
        next => vec![format!("{next:?}")],
    };
    reports[0]["status"] = "warn".into();
    reports[0]["checks"]["share:mounted"][0]["status"] = "warn".into();
    assert!(names(&reports)[0].starts_with("Advance"), "a share warning must not block the rotation");
    reports[0]["checks"]["nats:jetstream"][0]["status"] = "warn".into();
    assert_eq!(names(&reports), ["n1"]);
    reports[1]["engine"] = Value::Null;
    assert_eq!(names(&reports), ["n2"]);
}

#[test]
fn secret_rotation_waits_for_and_names_a_node_that_has_not_reached_the_current_stage() {
    let credentials = ForestCredentials::generate(None).begin_rotation(None).unwrap();
    let mut reports = three_reports(Some(credentials.rotation_progress()));
    reports[2]["rotation"] = json!(CredentialRotationProgress::NONE);
    let SecretRotationAction::Wait(lagging) = next_action(&credentials, &parse_reports(&reports), true)
    else {
        panic!()
    };
    assert_eq!(
        lagging,
        [("n3".parse().unwrap(), "the node has not reached rotation stage offered yet".to_owned())]
    );
}

proptest! {
    /// Nodes apply the stages of a credential rotation with any delay and in any order, and the command may be
    /// restarted at any time. Exactly one rotation must run to completion, and no stage may be recorded before every
    /// node has completed the previous one.
    #[test]
    fn exactly_one_secret_rotation_completes_despite_slow_nodes_and_restarts_of_the_command(steps in proptest::collection::vec((0usize..3, any::<bool>()), 60)) {
        let mut credentials = ForestCredentials::generate(None);
        let mut nodes = [CredentialRotationProgress::NONE; 3];
        let mut has_started = false;
        let mut start_count = 0;
        let mut done = false;
        let round_robin = (0..3).cycle().map(|n| (n, false)).take(60);
        for (node, killed) in steps.into_iter().chain(round_robin) {
            let reports: Vec<_> = [1, 2, 3].iter().zip(nodes).map(|(n, progress)| report(*n, 2, Some(progress))).collect();
            let node_health = parse_reports(&reports);
            if killed {
                has_started = credentials.is_rotating;
            }
            if done {
                break;
            }
            match next_action(&credentials, &node_health, has_started) {
                SecretRotationAction::Done => done = true,
                SecretRotationAction::Begin if start_count == 1 => {
                    // The rotation had completed, so running the command again would start a new one.
                    let completed = CredentialRotationProgress { epoch: 1, stage: CredentialRotationStage::Done };
                    prop_assert_eq!(nodes, [completed; 3]);
                    done = true;
                }
                SecretRotationAction::Begin => {
                    credentials = credentials.begin_rotation(None).unwrap();
                    has_started = true;
                    start_count += 1;
                }
                SecretRotationAction::Advance(from) => {
                    prop_assert!(nodes.iter().all(|progress| *progress == from));
                    credentials = credentials.advance_rotation(from).unwrap();
                }
                SecretRotationAction::Wait(lagging) => prop_assert!(!lagging.is_empty()),
            }
            nodes[node] = credentials.rotation_progress();
        }
        prop_assert!(done && start_count == 1);
    }
}
