use super::*;

const fn at(seconds: u64) -> Duration {
    Duration::from_secs(1_000 + seconds)
}

fn stored_lease(holder: &str, term: u64, sequence: u64) -> Option<StoredLeaderLease> {
    Some(StoredLeaderLease {
        lease: LeaderLease { holder: holder.into(), term, ..LeaderLease::default() },
        sequence,
    })
}

/// Returns the leader lease tracker of node n1, which acquired the first lease at time 0.
fn holder_tracker() -> LeaderLeaseTracker {
    let mut tracker = LeaderLeaseTracker::new("n1", None);
    assert_eq!(tracker.state(at(0), false), LeaderLeaseState::Unknown);
    tracker.record_read(None, at(0));
    assert_eq!(tracker.state(at(0), false), LeaderLeaseState::Available);
    let LeaseWrite { lease, expected_sequence } = tracker.prepare_acquire(false);
    assert_eq!((lease.holder.as_str(), lease.term, expected_sequence), ("n1", 1, 0));
    tracker.record_write(&lease, Some(1), at(0));
    tracker
}

#[test]
fn leader_lease_expires_for_its_holder_before_another_node_may_acquire_it() {
    let mut other = LeaderLeaseTracker::new("n2", None);
    let holder = holder_tracker();
    other.record_read(stored_lease("n1", 1, 1), at(1));
    for second in 0..21 {
        other.record_read(stored_lease("n1", 1, 1), at(second));
        let holder_state = holder.state(at(second), true);
        let other_state = other.state(at(second), false);
        assert_eq!(holder_state == LeaderLeaseState::Held, second < 15, "{second}: {holder_state:?}");
        assert_eq!(other_state == LeaderLeaseState::Available, second >= 21, "{second}: {other_state:?}");
    }
    other.record_read(stored_lease("n1", 1, 1), at(21));
    assert_eq!(other.state(at(21), false), LeaderLeaseState::Available);
    let LeaseWrite { lease, expected_sequence } = other.prepare_acquire(false);
    assert_eq!((lease.term, lease.previous_holder.as_str(), expected_sequence), (2, "n1", 1));
    // An old read counts as unknown.
    assert_eq!(other.state(at(30), false), LeaderLeaseState::Unknown);
}

#[test]
fn unacknowledged_renewal_does_not_extend_the_leader_lease() {
    let mut tracker = holder_tracker();
    let LeaseWrite { expected_sequence, .. } = tracker.prepare_renewal(false, at(10)).unwrap();
    assert_eq!(expected_sequence, 1);
    // The renewal was written despite the missing acknowledgement.
    tracker.record_read(stored_lease("n1", 1, 2), at(12));
    assert_eq!(tracker.prepare_renewal(false, at(12)).unwrap().expected_sequence, 2);
    assert_eq!(tracker.state(at(14), true), LeaderLeaseState::Held);
    assert_eq!(tracker.state(at(15), true), LeaderLeaseState::Expired);
    // The node may reacquire its own expired lease if no other node has taken it.
    tracker.record_read(stored_lease("n1", 1, 2), at(16));
    assert_eq!(tracker.state(at(16), false), LeaderLeaseState::Available);
}

#[test]
fn leader_lease_holder_ignores_stale_reads_but_yields_to_a_newer_term() {
    let mut tracker = holder_tracker();
    // A deposed stream leader returns a stale value.
    tracker.record_read(stored_lease("n3", 0, 0), at(1));
    assert_eq!(tracker.state(at(1), true), LeaderLeaseState::Held);
    tracker.record_read(stored_lease("n2", 2, 5), at(2));
    assert_eq!(tracker.state(at(2), true), LeaderLeaseState::HeldByOther("n2".into()));
}

#[test]
fn rejected_leader_lease_renewal_retries_at_sequence_zero_if_the_lease_stream_was_lost() {
    let mut tracker = holder_tracker();
    let LeaseWrite { lease, .. } = tracker.prepare_renewal(false, at(1)).unwrap();
    tracker.record_write(&lease, None, at(1));
    tracker.record_read(None, at(2));
    assert_eq!(
        tracker.prepare_renewal(false, at(2)).unwrap().expected_sequence,
        0,
        "the lease stream was recreated"
    );
}

#[test]
fn released_leader_lease_is_reserved_for_the_named_successor_until_it_expires() {
    let mut tracker = holder_tracker();
    let LeaseWrite { lease, .. } = tracker.prepare_release("n3").unwrap();
    tracker.record_write(&lease, Some(2), at(1));
    assert_eq!(tracker.state(at(1), false), LeaderLeaseState::HeldByOther("n3".into()));
    let released = tracker.last_lease().cloned();
    for (node, second, state) in [
        ("n3", 2, LeaderLeaseState::Available),
        ("n2", 2, LeaderLeaseState::HeldByOther("n3".into())),
        ("n2", 23, LeaderLeaseState::Available),
    ] {
        let mut tracker = LeaderLeaseTracker::new(node, None);
        tracker.record_read(released.clone(), at(2));
        tracker.record_read(released.clone(), at(second));
        assert_eq!(tracker.state(at(second), false), state, "{node}");
        assert_eq!(
            tracker.prepare_acquire(false).lease.previous_holder,
            if node == "n1" { "" } else { "n1" }
        );
    }
}

#[test]
fn unacknowledged_release_ends_the_right_to_run_nimsforest() {
    let mut tracker = holder_tracker();
    assert!(!tracker.is_renewal_due(at(1)) && tracker.is_renewal_due(at(2)));
    tracker.prepare_release("n3").unwrap();
    assert_eq!(tracker.state(at(2), false), LeaderLeaseState::Available);
    assert!(!tracker.is_renewal_due(at(2)));
}

#[test]
fn leader_lease_does_not_expire_while_failover_is_disabled() {
    let mut tracker = holder_tracker();
    let LeaseWrite { lease, .. } = tracker.prepare_renewal(true, at(1)).unwrap();
    tracker.record_write(&lease, Some(2), at(1));
    assert_eq!(tracker.state(at(500), true), LeaderLeaseState::Held);
    let mut other = LeaderLeaseTracker::new("n2", None);
    for second in [2, 100] {
        other.record_read(tracker.last_lease().cloned(), at(second));
    }
    assert_eq!(other.state(at(100), false), LeaderLeaseState::HolderUnresponsive("n1".into()));
    // A third node has joined. The lease can expire from the moment the renewal is prepared.
    tracker.prepare_renewal(false, at(500)).unwrap();
    assert_eq!(tracker.state(at(514), true), LeaderLeaseState::Held);
    assert_eq!(tracker.state(at(515), true), LeaderLeaseState::Expired);
}

#[test]
fn persisted_leader_lease_keeps_its_expiry_across_an_agent_restart() {
    let persisted = serde_json::to_string(holder_tracker().held().unwrap()).unwrap();
    let tracker = LeaderLeaseTracker::new("n1", serde_json::from_str(&persisted).unwrap());
    assert_eq!(tracker.state(at(14), true), LeaderLeaseState::Held);
    assert_eq!(tracker.state(at(15), true), LeaderLeaseState::Expired);
}

#[test]
fn unknown_json_fields_in_the_leader_lease_are_ignored() {
    let lease: LeaderLease = serde_json::from_str(r#"{"holder":"n1","term":3,"colour":"green"}"#).unwrap();
    assert_eq!(lease, LeaderLease { holder: "n1".into(), term: 3, ..LeaderLease::default() });
    assert_eq!(serde_json::to_string(&lease).unwrap(), r#"{"holder":"n1","term":3}"#);
}

#[test]
fn sample_held_lease_loses_nothing() {
    let text = forest_basics::testing::read_sample("0.1/node/lease.json");
    forest_basics::testing::parse_losslessly::<(String, HeldNimsforestLeaderLease)>(&text);
}
