//! An operator who knows only `doctor --json`, and the checks of what that operator achieves.

use std::fs;

use forest_tests::application_probe::{ProbeFailure, SINGLE_INTEREST_STREAM, SINGLE_STREAM};
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::wait::wait_for_value;
use serde_json::Value;

use super::fault::{FaultKind, InjectedFault};
use super::steps::raise_store_limit;
use super::{check_result, log};
use crate::journeys::agreement::{Journey, MAX_REMEDIES, doctor_findings, names, remedy_line};
use crate::journeys::forest::JourneyForest;

/// The runs of the probe of which one must pass once `doctor` has. A message that was in flight during the fault is
/// redelivered only after the probe's own timeout.
const PROBE_ATTEMPTS: usize = 3;

/// Follows `doctor` until it passes, with traffic through `client`. Asserts that applications then work, and have lost
/// only what a plan has named.
pub(super) fn recover(journey: &mut Journey, client: &BlockingJetStreamTestClient, fault: InjectedFault) {
    let may_lose_data = fault.kind == FaultKind::LostNode;
    assert_outages_are_reported(journey, client);

    let Journey { forest, probe, .. } = &mut *journey;
    let losses = probe.with_traffic(client, || follow_remedies(forest, fault));

    // One fault cannot cost a replicated stream anything, whatever a plan says.
    let is_lost =
        |stream: &str| losses.iter().any(|loss| loss["stream"] == stream && loss["consumer"].is_null());
    if is_lost(SINGLE_STREAM) || is_lost(SINGLE_INTEREST_STREAM) {
        assert!(may_lose_data, "a remedy has given up data although no store was lost: {losses:#?}");
    }
    if is_lost(SINGLE_STREAM) {
        probe.recreate_single_stream(client);
    }
    if is_lost(SINGLE_INTEREST_STREAM) {
        probe.add_single_interest_stream(client);
    }

    let clients = journey.connect_probe();
    let mut failures = Vec::new();
    for _ in 0..PROBE_ATTEMPTS {
        failures = journey.run_probe(&clients);
        if failures.is_empty() {
            return;
        }
    }
    panic!("doctor passes, but applications fail or have lost what no plan named: {failures:#?}");
}

/// Waits until each of the probe's streams works again, or `doctor` reports it.
fn assert_outages_are_reported(journey: &mut Journey, client: &BlockingJetStreamTestClient) {
    let observe = || {
        let failures = journey.probe.run_streams(std::slice::from_ref(client));
        let findings = if failures.is_empty() { Vec::new() } else { doctor_findings(&journey.forest) };
        (failures, findings)
    };
    let agree = |(failures, findings): &(Vec<ProbeFailure>, Vec<Value>)| {
        failures.iter().all(|failure| {
            // Without a quorum, no server can list the streams. A full store affects all of its streams.
            findings.iter().any(|finding| {
                names(finding, &failure.object)
                    || matches!(finding["reason"].as_str(), Some("quorum_lost" | "store_full"))
            })
        })
    };
    wait_for_value("doctor names each stream for which the probe fails", observe, agree);
}

/// Carries out the most urgent remedy until `doctor` passes. Returns the losses that the accepted plans have named.
fn follow_remedies(forest: &JourneyForest, fault: InjectedFault) -> Vec<Value> {
    let mut fault = Some(fault);
    let mut losses = Vec::new();
    let mut commands = 0;
    while let Some(finding) = next_remedy(forest, fault.as_ref()) {
        if let Some(fault) = fault.take_if(|fault| fault.is_left_to_operator_by(&finding)) {
            log("the operator ends the fault");
            fault.undo(forest);
            continue;
        }
        assert!(commands < MAX_REMEDIES, "{MAX_REMEDIES} commands have not cured the forest: {finding:#}");
        commands += 1;
        // A local forest needs no machines, so the only value to supply is the file with the spec.
        if let Some(file) = finding["command"]["placeholder"].as_str() {
            let mut spec = forest.run_ok("export grove");
            if finding["reason"] == "store_full" {
                raise_store_limit(&mut spec);
            }
            fs::write(forest.home().join(file), spec.to_string()).unwrap();
        }
        let line = remedy_line(&finding).unwrap();
        log(&format!("morpheus {line}"));
        let output = forest.run(&line);
        check_result(&output);
        if finding["command"]["destructive"] == true {
            let effects = output.json()["streams"]["effects"].as_array().cloned().unwrap_or_default();
            losses.extend(effects.into_iter().filter(|effect| effect["kind"] == "lost"));
            log(&format!("accepted losses: {}", Value::from(losses.clone())));
        }
    }
    assert!(
        fault.is_none_or(|fault| fault.kind != FaultKind::MissingShare),
        "doctor passes without the share"
    );
    losses
}

/// Returns the most urgent finding that the operator can act on, or `None` once `doctor` passes. Any other finding, such
/// as a server that its agent is restarting, must end by itself.
fn next_remedy(forest: &JourneyForest, fault: Option<&InjectedFault>) -> Option<Value> {
    let is_actionable = |finding: &Value| {
        finding["command"].is_object() || fault.is_some_and(|fault| fault.is_left_to_operator_by(finding))
    };
    let mut logged = Vec::new();
    let diagnose = || {
        let findings = doctor_findings(forest);
        for finding in &findings {
            if !logged.contains(&finding["reason"]) {
                log(&format!(
                    "doctor: {} {}, next: {}",
                    finding["reason"], finding["message"], finding["next"]
                ));
                logged.push(finding["reason"].clone());
            }
        }
        findings
    };
    let findings = wait_for_value("doctor passes or has a remedy", diagnose, |findings| {
        findings.is_empty() || findings.iter().any(is_actionable)
    });
    findings.into_iter().find(is_actionable)
}
