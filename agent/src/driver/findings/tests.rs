//! Tests of the health check results for given step states and observations.

use std::path::Path;
use std::sync::Arc;

use jiff::Timestamp;

use super::*;
use crate::driver::machine::{Action, Event};
use crate::jetstream::monitor::MetaCluster;
use crate::jetstream::sys::{Group, Member};
use crate::node::verdict::tests::well;
use crate::node::{Peer, View};
use crate::steps::Look;

struct Bench {
    settings: Settings,
    machine: Machine,
    seen: Seen,
    engine: ChildStatus,
    witness: ChildStatus,
    diagnosis: Option<Fault>,
    observation: Option<Observation>,
    now: Instant,
}

impl Bench {
    /// Creates a node on which no step has been checked.
    fn new() -> Self {
        let text = "{forest_id: grove, node_id: grove-node-1, share: {source: //h/s, username: u}}";
        let now = Instant::now();
        Self {
            settings: Settings::parse(text, Path::new("agent.yaml")).unwrap(),
            machine: Machine::new(&StepName::ALL, Duration::from_secs(5)),
            seen: Seen::default(),
            engine: ChildStatus::default(),
            witness: ChildStatus::default(),
            diagnosis: None,
            observation: None,
            now,
        }
    }

    /// Creates a node with a healthy engine, on which all steps except those in `failing` are in sync.
    fn well_but(ill: &[(StepName, Reason)]) -> Self {
        let mut bench = Self::new();
        bench.engine.phase = ChildPhase::Running { pid: 7, since: Timestamp::UNIX_EPOCH };
        bench.observation = Some(Observation {
            pid: Some(7),
            engine: Some(well()),
            witness: None,
            peers: Vec::new(),
            application: None,
            view: View::default(),
            jetstream: None,
            shut: None,
            at: bench.now,
        });
        bench.look(ill);
        bench
    }

    /// Runs a pass in which the steps in `failing` fail and all others are in sync.
    fn look(&mut self, ill: &[(StepName, Reason)]) {
        let mut actions = self.machine.step(Event::PassDue, self.now, 0.0);
        while let Some(Action::Look(step)) = actions.pop() {
            let fault = ill.iter().find(|(of, _)| *of == step).map(|(_, reason)| Fault::new(*reason, "failed"));
            let looked = fault.map_or_else(|| Ok(Look::Stands("in sync".to_owned())), Err);
            actions = self.machine.step(Event::Looked(step, looked), self.now, 0.0);
        }
    }

    fn found(&self) -> Findings {
        findings(&Sources {
            settings: &self.settings,
            machine: &self.machine,
            seen: &self.seen,
            engine: &self.engine,
            witness: &self.witness,
            diagnosis: self.diagnosis.as_ref(),
            complaint: None,
            observation: self.observation.as_ref(),
            now: self.now,
        })
    }

    fn says(&self, check: CheckName) -> (Status, Option<Reason>) {
        let found = self.found();
        (found[check].status, found[check].reason)
    }
}

fn peer(tcp: bool, route: bool, sees: Option<&str>) -> Peer {
    let sees = sees.map(|address| address.parse().unwrap());
    Peer {
        node: "grove-node-2".to_owned(),
        address: "fd00::3".to_owned(),
        tcp,
        route,
        rtt: None,
        error: None,
        sees,
    }
}

#[test]
fn checks_report_starting_before_the_first_pass_and_pass_on_a_healthy_node() {
    for (name, found) in Bench::new().found().iter() {
        let silent = name == CheckName::NatsServer || name == CheckName::NatsJetstream;
        assert!(silent || found.reason == Some(Reason::Starting), "{name}: {found:?}");
    }
    for (name, found) in Bench::well_but(&[]).found().iter() {
        assert_eq!(found.status, Status::Pass, "{name}: {found:?}");
    }
}

#[test]
fn engine_check_reports_the_most_direct_cause() {
    let causes = [
        (StepName::DataDir, Reason::DataDir),
        (StepName::Binaries, Reason::EngineMissing),
        (StepName::Address, Reason::AddressNone),
    ];
    for from in 0..causes.len() {
        let mut bench = Bench::well_but(&causes[from..]);
        bench.engine = ChildStatus::default();
        assert_eq!(bench.says(CheckName::EngineProcess), (Status::Fail, Some(causes[from].1)));
    }
    let mut bench = Bench::well_but(&[(StepName::Engine, Reason::WaitsForFounder)]);
    assert_eq!(
        bench.says(CheckName::EngineProcess),
        (Status::Warn, Some(Reason::WaitsForFounder)),
        "only a warning while the engine is running"
    );
    bench.engine = ChildStatus::default();
    bench.diagnosis = Some(Fault::new(Reason::EnginePortTaken, "taken"));
    assert_eq!(bench.says(CheckName::EngineProcess), (Status::Fail, Some(Reason::EnginePortTaken)));
    bench.seen.removed = Some("2026-11-22T20:16:55Z".into());
    assert_eq!(bench.says(CheckName::EngineProcess), (Status::Fail, Some(Reason::Removed)));
}

#[test]
fn leaderless_jetstream_reports_quorum_lost_after_the_startup_timeout() {
    let mut bench = Bench::well_but(&[]);
    let observation = bench.observation.as_mut().unwrap();
    let jsz = observation.engine.as_mut().unwrap().jsz.as_mut().unwrap();
    jsz.meta_cluster = Some(MetaCluster { cluster_size: 3, ..MetaCluster::default() });
    bench.seen.view = Arc::new(View { size: 3, ..View::default() });
    bench.seen.leaderless = Some((7, bench.now));
    assert_eq!(bench.says(CheckName::NatsJetstream), (Status::Warn, Some(Reason::JetstreamNoLeader)));
    bench.now += START;
    assert_eq!(bench.says(CheckName::NatsJetstream), (Status::Warn, Some(Reason::QuorumLost)));
}

#[test]
fn jetstream_check_reports_missing_membership_and_members_that_are_not_current() {
    let mut bench = Bench::well_but(&[]);
    let mut group = |members: &[(&str, bool)]| {
        let member = |(name, current): &(&str, bool)| Member { name: (*name).to_owned(), current: *current };
        let group =
            Group { leader: "grove-node-2".to_owned(), members: members.iter().map(member).collect() };
        bench.seen.view = Arc::new(View { group: Some(group), ..View::default() });
        let found = bench.found();
        let jetstream = &found[CheckName::NatsJetstream];
        (jetstream.reason, jetstream.not_current.clone(), jetstream.observed)
    };
    let (me, other) = ("grove-node-1", "grove-node-2");
    assert_eq!(group(&[(me, true), (other, true)]), (None, Vec::new(), Observed::Count(2)));
    assert_eq!(group(&[(other, true)]).0, Some(Reason::NotMember));
    let lost = (Some(Reason::MemberNotCurrent), vec!["grove-node-3".to_owned()], Observed::Count(3));
    assert_eq!(group(&[(me, true), (other, true), ("grove-node-3", false)]), lost);
}

#[test]
fn peers_check_reports_the_most_severe_problem() {
    let cases = [
        (vec![peer(true, true, None)], None),
        (vec![peer(true, true, None), peer(true, false, None)], Some(Reason::PeerNoRoute)),
        (
            vec![peer(true, false, None), peer(false, false, Some("fd00::9"))],
            Some(Reason::PeerSeesOtherAddress),
        ),
        (vec![peer(false, false, Some("fd00::9")), peer(false, false, None)], Some(Reason::PeerUnreachable)),
    ];
    for (peers, reason) in cases {
        let mut bench = Bench::well_but(&[]);
        bench.observation.as_mut().unwrap().peers.clone_from(&peers);
        let found = bench.found();
        assert_eq!(found[CheckName::PeersReachable].reason, reason, "{peers:?}");
        assert_eq!(found[CheckName::PeersReachable].peers, Some(peers));
    }
}

#[test]
fn checks_report_the_fault_of_the_underlying_step() {
    let mut bench = Bench::well_but(&[(StepName::Share, Reason::ShareUnreachable)]);
    assert_eq!(bench.says(CheckName::ShareMounted), (Status::Warn, Some(Reason::ShareUnreachable)));
    assert_eq!(bench.says(CheckName::RegistryEntry), (Status::Warn, Some(Reason::ShareUnreachable)));
    let entry = bench.found()[CheckName::RegistryEntry].output.clone();
    assert!(entry.starts_with("blocked by step share: failed"), "{entry}");
    bench = Bench::well_but(&[
        (StepName::Secrets, Reason::SecretsLost),
        (StepName::Registry, Reason::SecretsMissing),
        (StepName::Firewall, Reason::NftMissing),
    ]);
    assert_eq!(bench.says(CheckName::RegistryEntry), (Status::Warn, Some(Reason::SecretsLost)));
    assert_eq!(bench.says(CheckName::FirewallRules), (Status::Warn, Some(Reason::NftMissing)));
    bench = Bench::well_but(&[]);
    bench.seen.corrupt_copies = vec!["registry.json.corrupt-1".to_owned()].into();
    assert_eq!(bench.says(CheckName::RegistryEntry), (Status::Warn, Some(Reason::RegistryQuarantined)));
}
