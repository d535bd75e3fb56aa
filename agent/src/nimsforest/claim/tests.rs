use super::*;

const fn at(seconds: u64) -> Duration {
    Duration::from_secs(1_000 + seconds)
}

fn found(holder: &str, term: u64, sequence: u64) -> Option<Found> {
    Some(Found { claim: Claim { holder: holder.into(), term, ..Claim::default() }, sequence })
}

/// Returns the tracker of n1, which acquired the first lease at time 0.
fn holder() -> Tenure {
    let mut tenure = Tenure::new("n1", None);
    assert_eq!(tenure.standing(at(0), false), Standing::Unread);
    tenure.saw(None, at(0));
    assert_eq!(tenure.standing(at(0), false), Standing::Free);
    let (claim, follows) = tenure.take(false);
    assert_eq!((claim.holder.as_str(), claim.term, follows), ("n1", 1, 0));
    tenure.wrote(&claim, Some(1), at(0));
    tenure
}

#[test]
fn lease_expires_for_the_holder_before_another_node_may_acquire_it() {
    let mut other = Tenure::new("n2", None);
    let holder = holder();
    other.saw(found("n1", 1, 1), at(1));
    for second in 0..21 {
        other.saw(found("n1", 1, 1), at(second));
        let (mine, others) = (holder.standing(at(second), true), other.standing(at(second), false));
        assert_eq!(mine == Standing::Mine, second < 15, "{second}: {mine:?}");
        assert_eq!(others == Standing::Free, second >= 21, "{second}: {others:?}");
    }
    other.saw(found("n1", 1, 1), at(21));
    assert_eq!(other.standing(at(21), false), Standing::Free);
    let (claim, follows) = other.take(false);
    assert_eq!((claim.term, claim.before.as_str(), follows), (2, "n1", 1));
    // An old read counts as unknown.
    assert_eq!(other.standing(at(30), false), Standing::Unread);
}

#[test]
fn unacknowledged_renewal_does_not_extend_the_lease() {
    let mut tenure = holder();
    let (_, follows) = tenure.renew(false, at(10)).unwrap();
    assert_eq!(follows, 1);
    // The renewal was written despite the missing acknowledgement.
    tenure.saw(found("n1", 1, 2), at(12));
    assert_eq!(tenure.renew(false, at(12)).unwrap().1, 2);
    assert_eq!(tenure.standing(at(14), true), Standing::Mine);
    assert_eq!(tenure.standing(at(15), true), Standing::Lapsed);
    // The node may reacquire its own expired lease if no other node has taken it.
    tenure.saw(found("n1", 1, 2), at(16));
    assert_eq!(tenure.standing(at(16), false), Standing::Free);
}

#[test]
fn holder_ignores_stale_reads_but_yields_to_a_newer_lease() {
    let mut tenure = holder();
    // A deposed stream leader returns a stale value.
    tenure.saw(found("n3", 0, 0), at(1));
    assert_eq!(tenure.standing(at(1), true), Standing::Mine);
    tenure.saw(found("n2", 2, 5), at(2));
    assert_eq!(tenure.standing(at(2), true), Standing::Others("n2".into()));
}

#[test]
fn rejected_renewal_restarts_at_sequence_zero_if_the_stream_was_lost() {
    let mut tenure = holder();
    let (claim, _) = tenure.renew(false, at(1)).unwrap();
    tenure.wrote(&claim, None, at(1));
    tenure.saw(None, at(2));
    assert_eq!(tenure.renew(false, at(2)).unwrap().1, 0, "the lease stream was recreated");
}

#[test]
fn released_lease_is_reserved_for_the_successor_until_it_expires() {
    let mut tenure = holder();
    let (claim, _) = tenure.give_up("n3").unwrap();
    tenure.wrote(&claim, Some(2), at(1));
    assert_eq!(tenure.standing(at(1), false), Standing::Others("n3".into()));
    let given = tenure.last().cloned();
    for (node, second, standing) in
        [("n3", 2, Standing::Free), ("n2", 2, Standing::Others("n3".into())), ("n2", 23, Standing::Free)]
    {
        let mut tenure = Tenure::new(node, None);
        tenure.saw(given.clone(), at(2));
        tenure.saw(given.clone(), at(second));
        assert_eq!(tenure.standing(at(second), false), standing, "{node}");
        assert_eq!(tenure.take(false).0.before, if node == "n1" { "" } else { "n1" });
    }
}

#[test]
fn lease_does_not_expire_while_failover_is_disabled() {
    let mut tenure = holder();
    let (claim, _) = tenure.renew(true, at(1)).unwrap();
    tenure.wrote(&claim, Some(2), at(1));
    assert_eq!(tenure.standing(at(500), true), Standing::Mine);
    let mut other = Tenure::new("n2", None);
    for second in [2, 100] {
        other.saw(tenure.last().cloned(), at(second));
    }
    assert_eq!(other.standing(at(100), false), Standing::Silent("n1".into()));
    // A third node has joined. The lease can expire from the moment the renewal is prepared.
    tenure.renew(false, at(500)).unwrap();
    assert_eq!(tenure.standing(at(514), true), Standing::Mine);
    assert_eq!(tenure.standing(at(515), true), Standing::Lapsed);
}

#[test]
fn persisted_lease_keeps_its_expiry_across_an_agent_restart() {
    let kept = serde_json::to_string(holder().hold().unwrap()).unwrap();
    let tenure = Tenure::new("n1", serde_json::from_str(&kept).unwrap());
    assert_eq!(tenure.standing(at(14), true), Standing::Mine);
    assert_eq!(tenure.standing(at(15), true), Standing::Lapsed);
}

#[test]
fn unknown_lease_fields_are_ignored() {
    let claim: Claim = serde_json::from_str(r#"{"holder":"n1","term":3,"colour":"green"}"#).unwrap();
    assert_eq!(claim, Claim { holder: "n1".into(), term: 3, ..Claim::default() });
    assert_eq!(serde_json::to_string(&claim).unwrap(), r#"{"holder":"n1","term":3}"#);
}
