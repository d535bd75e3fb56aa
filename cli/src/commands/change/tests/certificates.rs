//! Changes a forest with automatic certificates, while its CA works and while it does not.

use std::time::Duration;

use forest_basics::reason::Reason;
use jiff::{SignedDuration, Timestamp};

use super::simulation::{Device, SimulatedForest};
use crate::error::CliError;
use crate::observe::state::ObservedForest;
use crate::plan::Target;
use crate::plan::tests::model::{Power, TargetEdit, apply, node};
use crate::transport::probe::samples::failed_acme_report;

const AUTO: &str = "ports: { hooks: { port: 8081, tls_port: 443, from: [any], certificate: auto } }";

fn forest_with_auto() -> SimulatedForest {
    SimulatedForest::of(3).after(&apply(AUTO))
}

fn with_failed_validation(mut forest: SimulatedForest) -> SimulatedForest {
    forest.acme = Some(failed_acme_report(Reason::AcmeValidationFailed, Timestamp::now()));
    forest
}

fn replace_node(target: &mut Target, observed: &ObservedForest) -> Result<(), CliError> {
    target.replace_member(&node(3), observed)
}

#[test]
fn apply_fails_with_the_reason_of_the_ca_until_the_agents_have_finished() {
    let spec = apply(&format!("nodes: 3\n{AUTO}"));
    for before in [SimulatedForest::default(), SimulatedForest::of(3)] {
        let first = Device::new().apply(&with_failed_validation(before), &spec);
        let mut second = Device::new().apply(&first.forest, &spec);

        let error = first.result.unwrap_err();
        assert_eq!(error.reason, Reason::AcmeValidationFailed);
        assert_eq!(error.message.matches("the CA says no").count(), 1, "{error}");
        assert!(first.duration < Duration::from_secs(30), "the next attempt is too far away to wait for");
        assert_eq!(first.forest.document().unfinished_operations().count(), 0);
        first.forest.assert_matches_document();
        assert_eq!(second.result.unwrap_err().reason, Reason::AcmeValidationFailed);

        second.forest.acme = None;
        Device::new().apply(&second.forest, &spec).unwrap();
    }
}

#[test]
fn apply_lists_the_records_of_a_name_that_it_does_not_manage() {
    let mut forest = SimulatedForest::of(1);
    let mut acme =
        failed_acme_report(Reason::AcmeNameUnresolved, Timestamp::now() + SignedDuration::from_mins(1));
    acme.identifiers = ["a.example.org", "2001:db8::1", "192.0.2.1"].map(str::to_owned).to_vec();
    acme.next_attempt_at = Timestamp::now();
    forest.acme = Some(acme);

    let run =
        Device::new().apply(&forest, &apply(&format!("{AUTO}\nclients: {{ hostnames: [a.example.org] }}")));

    let records = "create these DNS records:\n  a.example.org AAAA 2001:db8::1\n  a.example.org A 192.0.2.1";
    assert_eq!(run.result.unwrap_err().next_step(), Some(records));
    assert!(run.duration < Duration::from_secs(30), "{:?}", run.duration);
}

#[test]
fn failing_ca_blocks_no_other_change() {
    let forest = with_failed_validation(forest_with_auto());
    let edits: [&dyn TargetEdit; 3] = [
        &apply(&format!("{AUTO}\nnodes: 4")),
        &apply(&format!("{AUTO}\nmonitoring_from: [192.0.2.0/24]")),
        &replace_node,
    ];

    for edit in edits {
        Device::new().apply(&forest, edit).unwrap().assert_matches_document();
    }
    Device::new().repair(&forest.with_power(2, Power::Stopped), "").unwrap();
}

#[test]
fn every_removal_of_a_node_replaces_the_account_key_for_good() {
    let before = forest_with_auto();
    let shrink = |target: &mut Target, observed: &ObservedForest| target.remove_members(&[node(3)], observed);
    let without_quorum = before.clone().with_power(2, Power::Dead).with_power(3, Power::Dead);

    for run in [
        Device::new().change(&before, &shrink),
        Device::new().change(&before, &replace_node),
        Device::new().revoke(&before, &node(3)),
        Device::new().repair(&without_quorum, "--lost grove-node-2 --lost grove-node-3 --accept-data-loss"),
    ] {
        for stage in run.stages.iter().chain([&run.forest]) {
            let document = stage.document();
            if document.key_of(&node(3)).is_none() {
                assert!(document.acme_account_key().is_some());
                assert_ne!(document.acme_account_key(), before.document().acme_account_key());
            }
        }
        assert_eq!(run.unwrap().document().key_of(&node(3)), None);
    }
}
