//! The diagnosis of certificates that are missing or have expired.

use forest_basics::reason::HealthStatus::{Fail, Warn};
use forest_core::health::HealthCheckName::PeersReachable;
use forest_core::keys::OperatorKey;
use forest_core::keys::ca::SuppliedCertificate;
use forest_core::signed_document::SignedLoadBalancer;
use forest_core::spec::ForestSpec;
use jiff::SignedDuration;

use super::tests::state;
use super::*;
use crate::record::deployment;
use crate::share::registry_client::first_document;
use crate::transport::probe::samples::{
    NOW, acme_report, failed_acme_report, healthy_probe, kill_node, report_mut, set_check,
};

/// Makes a node report that `cause` has kept it from its certificate since `NOW`.
fn fail_order(probe: &mut NodeProbeResult, cause: Reason) {
    set_check(probe, PeersReachable, Warn, Reason::AcmeCertificateMissing);
    report_mut(probe).checks[PeersReachable].remedy = Some(cause.remedy().to_owned());
    report_mut(probe).acme = Some(failed_acme_report(cause, NOW.parse().unwrap()));
}

#[test]
fn expired_certificate_is_a_failure_although_its_check_only_warns() {
    for reason in [Reason::AcmeCertificateExpired, Reason::SuppliedCertificateExpired] {
        let mut probes = [1, 2, 3].map(healthy_probe);
        set_check(&mut probes[1], PeersReachable, Warn, reason);

        let diagnosis = diagnose(&state(&probes));

        assert_ne!(diagnosis.status, HealthStatus::Pass);
        let [problem] = &diagnosis.problems[..] else { panic!("{diagnosis:#?}") };
        assert_eq!((problem.status, problem.reason.known()), (Fail, Some(reason)));
        assert!(!problem.remedy.next.contains("doctor"), "{problem:?}");
    }
}

#[test]
fn dead_peer_does_not_hide_an_expired_certificate() {
    let mut probes = [1, 2, 3].map(healthy_probe);
    let mut acme = acme_report(&[]);
    acme.certificate.as_mut().unwrap().not_after = NOW.parse().unwrap();
    report_mut(&mut probes[0]).acme = Some(acme);
    kill_node(&mut probes, 2);

    let problems = diagnose(&state(&probes)).problems;

    let reasons: Vec<_> = problems.iter().filter_map(|problem| problem.reason.known()).collect();
    assert_eq!(reasons, [Reason::AgentUnreachable, Reason::AcmeCertificateExpired]);
}

#[test]
fn dead_peer_does_not_hide_an_expired_supplied_certificate() {
    let spec =
        ForestSpec::parse("name: grove\nports: { a: { port: 8081, tls_port: 443, from: [] } }").unwrap();
    let mut document = first_document(&spec.name, String::new(), &OperatorKey::generate().unwrap()).unwrap();
    document.set_spec(spec);
    document.supplied_certificate = Some(SuppliedCertificate {
        chain: String::new(),
        key: "key".into(),
        ca: None,
        not_before: None,
        not_after: NOW.parse().unwrap(),
    });
    let mut probes = [1, 2, 3].map(healthy_probe);
    kill_node(&mut probes, 2);

    let problems = diagnose(&ForestState { document: Some(&document), ..state(&probes) }).problems;

    let expiry = problems.iter().find(|problem| problem.has_reason(Reason::SuppliedCertificateExpired));
    assert_eq!(expiry.map(|problem| (problem.status, problem.nodes.len())), Some((Fail, 2)), "{problems:#?}");
}

#[test]
fn nodes_without_certificates_are_grouped_by_their_cause() {
    let mut probes = [1, 2, 3].map(healthy_probe);
    fail_order(&mut probes[0], Reason::AcmeValidationFailed);
    fail_order(&mut probes[1], Reason::AcmePortUnavailable);
    fail_order(&mut probes[2], Reason::AcmeValidationFailed);

    let problems = diagnose(&state(&probes)).problems;

    let groups: Vec<_> = problems.iter().map(|problem| (problem.status, problem.nodes.len())).collect();
    assert_eq!(groups, [(Warn, 2), (Warn, 1)]);
    assert_eq!(problems[1].remedy.next, Reason::AcmePortUnavailable.remedy());
}

#[test]
fn missing_certificate_is_expected_only_during_the_first_minutes() {
    let mut probes = [1, 2, 3].map(healthy_probe);
    fail_order(&mut probes[0], Reason::AcmeNameUnresolved);
    let state = state(&probes);

    let problem = diagnose(&state).problems.remove(0);

    assert!(problem.awaits_first_certificate(state.now));
    assert!(!problem.awaits_first_certificate(state.now + SignedDuration::from_hours(1)));
}

#[test]
fn record_of_a_former_node_is_named_with_the_remedy() {
    let [node, former]: [IpAddr; 2] = [[192, 0, 2, 1].into(), [192, 0, 2, 9].into()];
    let problem = |found: &[IpAddr]| foreign_address_problem("grove", "a.example.net", found, &[node]);

    let next = problem(&[node, former]).unwrap().remedy.next;

    assert!(next.starts_with("delete the DNS records of a.example.net for 192.0.2.9"), "{next}");
    assert!(problem(&[node]).is_none() && problem(&[former]).is_none());
}

#[test]
fn dead_node_in_dns_is_said_to_cost_requests_and_renewals_unless_a_load_balancer_avoids_it() {
    let keys = "name: grove
clients: { hostnames: [grove.example.org] }
ports: { a: { port: 8081, tls_port: 443, from: [any], certificate: auto } }";
    let spec = ForestSpec::parse(keys).unwrap();
    let mut document = first_document(&spec.name, String::new(), &OperatorKey::generate().unwrap()).unwrap();
    document.set_spec(spec);
    let mut probes = [1, 2, 3].map(healthy_probe);
    let acme = acme_report(&[]);
    let expiry = forest_basics::time::rfc3339(acme.certificate.as_ref().unwrap().not_after);
    report_mut(&mut probes[0]).acme = Some(acme);
    kill_node(&mut probes, 2);
    let effect = |document: &ForestDocument| {
        diagnose(&ForestState { document: Some(document), ..state(&probes) }).problems.remove(0).effect
    };

    let direct = effect(&document);
    assert!(direct.contains("about 1 in 3 requests fail") && direct.contains(&expiry), "{direct}");

    document.spec.hetzner.load_balancer = true;
    let balancer = SignedLoadBalancer { addresses: vec![[192, 0, 2, 1].into()], drained: Vec::new() };
    deployment::set(&mut document, &balancer);
    assert!(!effect(&document).contains("DNS"));
}
