use super::*;
use crate::jetstream::sys::Member;
use crate::nimsforest::streams::{Decomposer, HUMUS, SOIL};

/// Decision inputs of one node. Each test changes the fields that it is about.
struct Scene {
    nodes: BTreeSet<String>,
    down: Vec<&'static str>,
    program: Program,
    standing: Standing,
    claimed: bool,
    claim: Claim,
    wish: Option<&'static str>,
    contents: Contents,
    group: Group,
    leaver: Option<&'static str>,
    tries: u32,
    cut: bool,
    lingers: bool,
}

fn stream(name: &str, leader: &str, others: &[&str]) -> Stream {
    Stream {
        name: name.to_owned(),
        replicas: others.len() + 1,
        leader: Some(leader.to_owned()),
        others: others.iter().map(|node| ((*node).to_owned(), true)).collect(),
        ..Stream::default()
    }
}

/// Returns the inputs of n1 in a forest of `count` nodes. It holds the lease and is ready to start NimsForest.
fn scene(count: usize) -> Scene {
    let nodes: BTreeSet<String> = (1..=count).map(|n| format!("n{n}")).collect();
    let names = [STREAM, RIVER, HUMUS, SOIL];
    let streams = match count {
        1 | 2 => names.map(|name| stream(name, "n1", &[])),
        _ => names.map(|name| stream(name, "n2", &["n1", "n3"])),
    };
    let leader = if count < ENOUGH { "w" } else { "n2" };
    let members = nodes.iter().map(|name| Member { name: name.clone(), current: true }).collect();
    Scene {
        nodes,
        down: Vec::new(),
        program: Program::Server,
        standing: Standing::Mine,
        claimed: true,
        claim: Claim { holder: "n1".to_owned(), term: 1, ..Claim::default() },
        wish: None,
        contents: Contents {
            streams: streams.to_vec(),
            observers: Vec::new(),
            decomposer: Some(Decomposer { leader: Some("n2".to_owned()), bound: false }),
        },
        group: Group { leader: leader.to_owned(), members },
        leaver: None,
        tries: 0,
        cut: false,
        lingers: true,
    }
}

impl Scene {
    fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    fn leaves(self, node: &'static str) -> Self {
        self.with(|scene| {
            scene.nodes.remove(node);
            scene.leaver = Some(node);
        })
    }

    fn runs(self) -> Self {
        self.with(|scene| scene.program = Program::Nimsforest)
    }

    fn down(mut self, node: &'static str) -> Self {
        self.down.push(node);
        self
    }

    fn next(&self) -> Next {
        let mut group = self.group.clone();
        for member in &mut group.members {
            member.current &= !self.down.contains(&member.name.as_str());
        }
        decide(&Inputs {
            me: "n1",
            nodes: &self.nodes,
            leaver: self.leaver,
            program: self.program,
            standing: &self.standing,
            claim: self.claimed.then_some(&self.claim),
            wish: self.wish,
            group: Some(&group),
            contents: Some(&self.contents),
            tries: self.tries,
            cut: self.cut,
            lingers: self.lingers,
        })
    }
}

#[test]
fn nimsforest_starts_when_all_preconditions_hold() {
    for count in 1..=5 {
        assert_eq!(scene(count).next(), Next::Start, "{count} nodes");
    }
}

#[test]
fn old_consumers_are_deleted_before_the_start() {
    let left = scene(3).with(|scene| scene.contents.observers = vec!["observer-1".to_owned()]);
    assert_eq!(left.next(), Next::Sweep);
}

#[test]
fn nimsforest_neither_starts_nor_keeps_running_without_the_lease() {
    let n2 = || "n2".to_owned();
    let others = [
        (Standing::Unread, Wait::Claim),
        (Standing::Others(n2()), Wait::StandsBy(n2())),
        (Standing::Silent(n2()), Wait::Silent(n2())),
    ];
    for (standing, wait) in others {
        let beside = scene(3).with(|scene| scene.standing = standing);
        assert_eq!(beside.with(|scene| scene.group.leader = "n3".to_owned()).next(), Next::Wait(wait));
    }
    for (standing, end) in [
        (Standing::Unread, End::Unclaimed),
        (Standing::Lapsed, End::Lapsed),
        (Standing::Others(n2()), End::Anothers(n2())),
    ] {
        let runs = scene(3).with(|scene| (scene.standing, scene.program) = (standing, Program::Nimsforest));
        assert_eq!(runs.next(), Next::End(end));
    }
}

#[test]
fn two_node_forest_fails_over_only_after_the_holder_is_removed() {
    let silent = || scene(2).with(|scene| scene.standing = Standing::Silent("n2".to_owned())).down("n2");
    assert_eq!(silent().next(), Next::Wait(Wait::Silent("n2".to_owned())));
    assert_eq!(silent().with(|scene| scene.nodes.retain(|node| node == "n1")).next(), Next::Take);
    // A single node keeps running NimsForest even if the lease cannot be read.
    let lone = |scene: &mut Scene| (scene.standing, scene.program) = (Standing::Unread, Program::Nimsforest);
    assert_eq!(scene(1).with(lone).next(), Next::Wait(Wait::Claim));
}

#[test]
fn node_waits_until_it_and_another_node_are_current_in_the_meta_group() {
    let free = || scene(3).with(|scene| scene.standing = Standing::Free);
    assert_eq!(free().next(), Next::Take);
    assert_eq!(free().down("n1").next(), Next::Wait(Wait::Group));
    assert_eq!(scene(3).down("n1").next(), Next::Wait(Wait::Group));
    assert_eq!(scene(3).down("n2").down("n3").next(), Next::Wait(Wait::Neighbours));
}

#[test]
fn standby_server_transfers_all_leaderships_before_the_start() {
    let lead = |led| Next::Lead(led, "n2".to_owned());
    let meta = scene(3).with(|scene| scene.group.leader = "n1".to_owned());
    assert_eq!(meta.next(), lead(Led::Meta));
    for (index, name) in [STREAM, RIVER, HUMUS, SOIL].into_iter().enumerate() {
        let led = scene(3).with(|scene| scene.contents.streams[index] = stream(name, "n1", &["n2", "n3"]));
        assert_eq!(led.next(), lead(Led::Stream(name.to_owned())));
    }
    let decomposer = Some(Decomposer { leader: Some("n1".to_owned()), bound: false });
    let led = scene(3).with(|scene| scene.contents.decomposer = decomposer);
    assert_eq!(led.next(), lead(Led::Decomposer));
}

#[test]
fn meta_leadership_moves_off_the_holder_before_a_planned_stop() {
    let led_by = |node: &str| {
        let leader = node.to_owned();
        scene(3).leaves("n3").with(|scene| scene.group.leader = leader)
    };
    assert_eq!(led_by("n1").runs().next(), Next::Wait(Wait::Lead));
    assert_eq!(led_by("n2").runs().next(), Next::End(End::Moving));
    assert_eq!(led_by("n1").runs().with(|scene| scene.lingers = false).next(), Next::End(End::Moving));
    assert_eq!(led_by("n1").runs().down("n2").next(), Next::End(End::Moving), "no other node can lead");
    // Exactly one standby node takes meta leadership from the holder.
    let beside = |holder: &str| {
        let standing = Standing::Others(holder.to_owned());
        led_by(holder).with(|scene| scene.standing = standing)
    };
    let lead = Next::Lead(Led::Meta, "n1".to_owned());
    assert_eq!(beside("n2").next(), lead);
    let stands_by = |holder: &str| Next::Wait(Wait::StandsBy(holder.to_owned()));
    assert_eq!(beside("n2").with(|scene| scene.group.leader = "n1".to_owned()).next(), stands_by("n2"));
    assert_eq!(beside("n2").with(|scene| scene.program = Program::Nothing).next(), stands_by("n2"));
    let last = beside("n2").with(|scene| {
        scene.nodes.insert("n0".to_owned());
        scene.group.members.push(Member { name: "n0".to_owned(), current: true });
    });
    assert_eq!(last.next(), stands_by("n2"), "n0 is the first standby node");
    // The node named in the lease becomes meta leader once.
    let named = |leader: &str| {
        beside("n2")
            .with(|scene| (scene.group.leader, scene.claim.lead) = (leader.to_owned(), "n2".to_owned()))
    };
    assert_eq!(named("n1").next(), Next::Lead(Led::Meta, "n2".to_owned()));
    assert_eq!(named("n2").next(), stands_by("n2"));
}

#[test]
fn river_is_scaled_down_to_another_node_while_a_replica_is_down() {
    let river = |leader, others: &[&str]| {
        let river = stream(RIVER, leader, others);
        scene(3).with(|scene| scene.contents.streams[1] = river)
    };
    let of_two = |scene: Scene| {
        scene.down("n2").with(|scene| {
            scene.group.leader = "n3".to_owned();
            for stream in &mut scene.contents.streams {
                if stream.leader.as_deref() == Some("n2") {
                    (stream.leader, stream.others) =
                        (Some("n3".to_owned()), vec![("n1".to_owned(), true), ("n2".to_owned(), false)]);
                }
            }
        })
    };
    assert_eq!(of_two(scene(3)).next(), Next::Lower(RIVER.to_owned()));
    let lead = Next::Lead(Led::Stream(RIVER.to_owned()), "n3".to_owned());
    assert_eq!(of_two(river("n1", &["n2", "n3"])).next(), lead);
    assert_eq!(of_two(river("n3", &[])).next(), Next::Start);
    // While NimsForest runs, the stream is scaled up once the dead node is back, and is never scaled down.
    let runs = |mut scene: Scene| {
        scene.program = Program::Nimsforest;
        scene
    };
    assert_eq!(runs(of_two(river("n3", &[]))).next(), Next::Rest);
    assert_eq!(runs(river("n3", &[])).next(), Next::Raise(RIVER.to_owned(), 3));
    assert_eq!(runs(of_two(scene(3))).next(), Next::Rest);
}

#[test]
fn connections_to_a_dead_holder_are_closed_to_unbind_decomposer() {
    let bound = |before: &'static str| {
        scene(3).with(|scene| {
            scene.contents.decomposer = Some(Decomposer { leader: Some("n2".to_owned()), bound: true });
            scene.claim.before = before.to_owned();
        })
    };
    assert_eq!(bound("n3").down("n3").next(), Next::Cut("n3".to_owned()));
    assert_eq!(bound("n3").down("n3").with(|scene| scene.cut = true).next(), Next::Wait(Wait::Bound));
    // A live previous holder is left alone, because its own agent stops its NimsForest.
    assert_eq!(bound("n3").next(), Next::Wait(Wait::Bound));
    assert_eq!(bound("").next(), Next::Wait(Wait::Bound));
}

#[test]
fn lease_is_handed_over_on_promote_leave_or_repeated_failure() {
    let n3 = || "n3".to_owned();
    for program in [Program::Nimsforest, Program::Server] {
        let wished = scene(3).with(|scene| (scene.wish, scene.program) = (Some("n3"), program));
        let next =
            if program == Program::Server { Next::GiveUp(n3()) } else { Next::End(End::HandsOver(n3())) };
        assert_eq!(wished.next(), next);
        // There is no switchover to a node that is down.
        assert_ne!(wished.down("n3").next(), next);
    }
    let goes = |count| scene(count).leaves("n1");
    assert_eq!(goes(3).next(), Next::GiveUp("n2".to_owned()));
    assert_eq!(goes(2).runs().next(), Next::End(End::HandsOver("n2".to_owned())));
    assert_eq!(goes(1).next(), Next::Start);
    let free = || goes(3).with(|scene| scene.standing = Standing::Free);
    assert_eq!(free().next(), Next::Take, "the lease is reacquired in order to release it");
    let given_up = free().with(|scene| scene.claim.holder = String::new());
    assert_eq!(given_up.next(), Next::Wait(Wait::Other("n2".to_owned())));
    let failed = scene(3).with(|scene| scene.tries = TRIES);
    assert_eq!(failed.next(), Next::GiveUp("n2".to_owned()));
}

#[test]
fn streams_scale_up_before_the_start_and_down_only_while_nimsforest_is_stopped() {
    let empty = |count| scene(count).with(|scene| scene.contents.streams.truncate(1));
    assert_eq!(empty(3).next(), Next::Make(3));
    assert_eq!(empty(1).next(), Next::Make(1));
    // A replica placed on the witness would be lost with it and not be replaced.
    let early = empty(3).with(|scene| {
        scene.group.members.push(Member { name: "w-n1-1".to_owned(), current: true });
    });
    assert_eq!(early.next(), Next::Wait(Wait::Witness));
    let single = |mut scene: Scene| {
        scene.contents.streams = [STREAM, RIVER, HUMUS, SOIL].map(|name| stream(name, "n1", &[])).to_vec();
        scene
    };
    assert_eq!(single(scene(3)).next(), Next::Raise(STREAM.to_owned(), 3));
    // One of three nodes leaves. All streams first move to this node, so that they depend on no other.
    let two = || scene(3).leaves("n3");
    assert_eq!(two().runs().next(), Next::End(End::Moving));
    assert_eq!(two().next(), Next::Lead(Led::Stream(STREAM.to_owned()), "n1".to_owned()));
    let led = two().with(|scene| {
        scene.contents.streams =
            [STREAM, RIVER, HUMUS, SOIL].map(|name| stream(name, "n1", &["n2", "n3"])).to_vec();
    });
    assert_eq!(led.next(), Next::Lower(STREAM.to_owned()));
    assert_eq!(single(two()).next(), Next::Start);
    assert_eq!(single(two()).runs().next(), Next::Rest);
}

#[test]
fn replicas_move_off_a_leaving_fourth_node_only_while_nimsforest_is_stopped() {
    let river = |leader, others: &[&str]| {
        let river = stream(RIVER, leader, others);
        scene(4).leaves("n4").with(|scene| scene.contents.streams[1] = river)
    };
    let lead = |to: &str| Next::Lead(Led::Stream(RIVER.to_owned()), to.to_owned());
    assert_eq!(river("n2", &["n1", "n3"]).runs().next(), Next::Rest, "n4 has no replica");
    assert_eq!(river("n2", &["n1", "n4"]).runs().next(), Next::End(End::Moving));
    let released = Next::Release(RIVER.to_owned(), "n4".to_owned());
    assert_eq!(river("n2", &["n1", "n4"]).next(), released);
    assert_eq!(river("n4", &["n2", "n3"]).next(), lead("n2"));
    assert_eq!(river("n4", &[]).next(), Next::Raise(RIVER.to_owned(), 2));
    // There is no scale-up, because the new replica could be placed on the leaving node.
    assert_eq!(river("n2", &[]).runs().next(), Next::Rest);
    // The lease stream can move while NimsForest runs, because it has no reader that could miss a message.
    let ledger = scene(4).leaves("n4").runs();
    let ledger = ledger.with(|scene| scene.contents.streams[0] = stream(STREAM, "n2", &["n1", "n4"]));
    assert_eq!(ledger.next(), Next::Release(STREAM.to_owned(), "n4".to_owned()));
}

#[test]
fn first_lease_goes_to_the_founder_even_if_it_is_leaving() {
    let unclaimed = |founder| {
        scene(2).leaves("n2").with(|scene| {
            (scene.standing, scene.wish, scene.claimed) = (Standing::Free, Some(founder), false);
        })
    };
    assert_eq!(unclaimed("n2").next(), Next::Wait(Wait::Other("n2".to_owned())));
    assert_eq!(unclaimed("n2").down("n2").next(), Next::Take);
    assert_eq!(unclaimed("n1").runs().next(), Next::Take);
    // The leaving holder is unresponsive and may only be partitioned. It has not released the lease yet.
    let silent = scene(2).leaves("n2").with(|scene| scene.standing = Standing::Silent("n2".to_owned()));
    assert_eq!(silent.next(), Next::Wait(Wait::Silent("n2".to_owned())));
    assert_eq!(silent.with(|scene| scene.leaver = None).next(), Next::Take);
}
