use std::fs;

use forest_basics::testing::{parse_losslessly, read_sample};
use proptest::prelude::*;

use super::*;

const LOCAL_IDS: (&str, &str) = ("grove", "n1");

fn store_marker(id: &str, node: &str, starts: u64) -> NodeStoreIdentityMarker {
    NodeStoreIdentityMarker {
        id: id.to_owned(),
        forest_id: "grove".to_owned(),
        node_id: node.to_owned(),
        starts,
    }
}

fn store_record(id: &str, starts: u64, on_separate_volume: bool) -> ExpectedStoreIdentity {
    let volume = on_separate_volume
        .then(|| StoreFilesystemMount { mountpoint: "/data".into(), source: "/dev/sdb".to_owned() });
    ExpectedStoreIdentity {
        id: id.to_owned(),
        starts,
        data_dir: "/data/js".into(),
        volume,
        loss_accepted_at: None,
    }
}

/// Returns the inputs of the store ownership check for a meta group member whose store is on a separate volume.
fn member_evidence<'a>(
    record: Option<&'a ExpectedStoreIdentity>,
    marker: Option<&'a NodeStoreIdentityMarker>,
    store: JetStreamStoreContentKind,
) -> NodeStoreIdentityEvidence<'a> {
    NodeStoreIdentityEvidence {
        record,
        marker,
        store,
        local_ids: LOCAL_IDS,
        was_member: true,
        listed_in_meta_group: true,
        on_separate_volume: true,
    }
}

#[test]
fn jetstream_store_ownership_check_detects_unmounted_foreign_and_outdated_volumes() {
    let own_marker = store_marker("a", "n1", 7);
    let n2_marker = store_marker("b", "n2", 7);
    let old = store_marker("a", "n1", 3);
    let previous_marker = store_marker("z", "n1", 9);
    let known = store_record("a", 7, true);
    let accepted = store_record("c", 0, false);
    let assert_result =
        |evidence: NodeStoreIdentityEvidence<'_>,
         expected: Result<StoreIdentityFiles, StoreIdentityMismatch>| {
            assert_eq!(verify_store(&evidence), expected, "{evidence:?}");
        };
    let clustered = JetStreamStoreContentKind::Clustered;
    assert_result(
        member_evidence(Some(&known), Some(&own_marker), clustered),
        Ok(StoreIdentityFiles::InSync),
    );
    // The volume is unmounted. The directory under it is empty, has a store created by mistake, or has an old copy.
    let unmounted = |evidence: NodeStoreIdentityEvidence<'static>| NodeStoreIdentityEvidence {
        on_separate_volume: false,
        ..evidence
    };
    let leak = |record: &ExpectedStoreIdentity| -> &'static ExpectedStoreIdentity {
        Box::leak(Box::new(record.clone()))
    };
    let static_record = leak(&known);
    assert_result(
        unmounted(member_evidence(Some(static_record), None, JetStreamStoreContentKind::Empty)),
        Err(StoreIdentityMismatch::Missing),
    );
    assert_result(
        unmounted(member_evidence(Some(static_record), None, clustered)),
        Err(StoreIdentityMismatch::Unrecognized),
    );
    assert_result(
        NodeStoreIdentityEvidence {
            on_separate_volume: false,
            ..member_evidence(Some(&known), Some(&old), clustered)
        },
        Err(StoreIdentityMismatch::OutdatedCopy),
    );
    // A restored snapshot of the volume, and a restored snapshot of the machine without its volume.
    assert_result(member_evidence(Some(&known), Some(&old), clustered), Ok(StoreIdentityFiles::InSync));
    assert_result(
        member_evidence(Some(&store_record("a", 2, true)), Some(&own_marker), clustered),
        Ok(StoreIdentityFiles::InSync),
    );
    // The whole store was deliberately moved to another file system.
    assert_result(
        NodeStoreIdentityEvidence {
            on_separate_volume: false,
            ..member_evidence(Some(&known), Some(&own_marker), clustered)
        },
        Ok(StoreIdentityFiles::InSync),
    );
    assert_result(
        member_evidence(Some(&known), Some(&n2_marker), clustered),
        Err(StoreIdentityMismatch::OtherNode { node: "n2".into(), forest: "grove".into() }),
    );
    assert_result(
        member_evidence(Some(&known), Some(&previous_marker), clustered),
        Err(StoreIdentityMismatch::Unrecognized),
    );
    assert_result(
        member_evidence(Some(&known), Some(&own_marker), JetStreamStoreContentKind::Empty),
        Err(StoreIdentityMismatch::Emptied),
    );
    // The machine was rebuilt and kept its volume.
    assert_result(
        NodeStoreIdentityEvidence {
            was_member: false,
            ..member_evidence(None, Some(&own_marker), clustered)
        },
        Ok(StoreIdentityFiles::Pending),
    );
    // Both identity files are lost: the store is accepted only if its meta group lists this node.
    assert_result(member_evidence(None, None, clustered), Ok(StoreIdentityFiles::Pending));
    assert_result(
        NodeStoreIdentityEvidence { listed_in_meta_group: false, ..member_evidence(None, None, clustered) },
        Err(StoreIdentityMismatch::Unrecognized),
    );
    assert_result(
        member_evidence(None, None, JetStreamStoreContentKind::Empty),
        Err(StoreIdentityMismatch::Missing),
    );
    // A new node, or one whose store loss was accepted.
    for record in [None, Some(&accepted)] {
        assert_result(
            NodeStoreIdentityEvidence {
                was_member: false,
                ..member_evidence(record, None, JetStreamStoreContentKind::Empty)
            },
            Ok(StoreIdentityFiles::Pending),
        );
        assert_result(
            NodeStoreIdentityEvidence {
                was_member: false,
                ..member_evidence(record, Some(&n2_marker), JetStreamStoreContentKind::Empty)
            },
            Ok(StoreIdentityFiles::Pending),
        );
    }
}

proptest! {
    /// No server is started on another node's store, or on an empty directory where a store used to be.
    #[test]
    fn jetstream_store_that_is_missing_or_belongs_to_another_node_is_always_rejected(
        id in "[ab]", node in "n[12]", starts in 0..4_u64, recorded_starts in 1..4_u64, has_marker: bool, empty: bool,
        was_member: bool, listed_in_meta_group: bool, on_separate_volume: bool, was_on_separate_volume: bool,
    ) {
        let marker = store_marker(&id, &node, starts);
        let record = store_record("a", recorded_starts, was_on_separate_volume);
        let store = if empty { JetStreamStoreContentKind::Empty } else { JetStreamStoreContentKind::Clustered };
        let marker = has_marker.then_some(&marker);
        let evidence = NodeStoreIdentityEvidence { record: Some(&record), marker, store, local_ids: LOCAL_IDS, was_member, listed_in_meta_group, on_separate_volume };
        let is_own_store = marker.is_some_and(|marker| marker.id == "a" && marker.node_id == "n1");
        if verify_store(&evidence).is_ok() {
            prop_assert!(is_own_store || (marker.is_none() && !empty && on_separate_volume == was_on_separate_volume && listed_in_meta_group));
        }
    }
}

fn settings(dir: &Path, node: &str) -> AgentSettings {
    let path_of = |name: &str| dir.join(name).display().to_string();
    let text = format!(
        "{{forest_id: grove, node_id: {node}, engine: {{data_dir: {}}}, state_dir: {}}}",
        path_of("data"),
        path_of("state")
    );
    AgentSettings::parse(&text, Path::new("agent.yaml")).unwrap()
}

#[test]
fn vanished_jetstream_store_is_reported_missing_and_replaced_once_the_loss_is_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let identity = NodeStoreIdentityChecker::new(&settings(dir.path(), "n1"));
    let data = dir.path().join("data");
    let moved_dir = dir.path().join("moved");
    for name in ["data", "state"] {
        fs::create_dir(dir.path().join(name)).unwrap();
    }
    assert_eq!(identity.check(), Ok(StoreIdentityFiles::Pending));
    identity.record_start().unwrap();
    assert_eq!(identity.check(), Ok(StoreIdentityFiles::InSync));
    fs::create_dir_all(data.join("jetstream/$G/streams/ORDERS")).unwrap();
    assert_eq!(identity.check(), Ok(StoreIdentityFiles::InSync));
    let other = NodeStoreIdentityChecker::new(&settings(dir.path(), "n2")).check().unwrap_err();
    assert!(other.reason == Reason::StoreMismatch && other.message.contains("n1 of forest grove"), "{other}");

    fs::rename(&data, &moved_dir).unwrap();
    for _ in 0..2 {
        assert_eq!(identity.check().unwrap_err().reason, Reason::StoreMissing);
        fs::create_dir_all(&data).unwrap();
    }
    identity.accept_loss().unwrap();
    assert_eq!(identity.check(), Ok(StoreIdentityFiles::Pending));
    identity.record_start().unwrap();
    assert!(identity.loss_accepted_at().is_some());
    identity.mark_loss_reported().unwrap();
    assert_eq!((identity.loss_accepted_at(), identity.check()), (None, Ok(StoreIdentityFiles::InSync)));
    // The old store now counts as foreign until the operator deletes `store.json`.
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&moved_dir, &data).unwrap();
    let fault = identity.check().unwrap_err();
    assert_eq!(fault.reason, Reason::StoreMismatch);
    assert!(fault.remedy().contains(&dir.path().join("state/store.json").display().to_string()));
    identity.record_file.remove().unwrap();
    assert_eq!(identity.check(), Ok(StoreIdentityFiles::Pending));
}

#[test]
fn meta_group_membership_is_read_from_the_peers_file() {
    let dir = tempfile::tempdir().unwrap();
    let peers = dir.path().join("data").join(META_PEERS_PATH);
    fs::create_dir_all(peers.parent().unwrap()).unwrap();
    // The format of 2.15: two counts, the peer ids of n3, n2 and n1, and two more bytes.
    let text = [&[3, 0, 0, 0, 3, 0, 0, 0][..], b"BXScrY9i44jzkV9DfjFyEjc1", &[0, 0]].concat();
    fs::write(peers, text).unwrap();
    for (node, listed_in_meta_group) in [("n1", true), ("n3", true), ("n4", false)] {
        assert_eq!(
            NodeStoreIdentityChecker::new(&settings(dir.path(), node)).is_listed_in_meta_group(),
            listed_in_meta_group,
            "{node}"
        );
    }
}

#[test]
fn pipe_or_huge_file_in_the_store_neither_blocks_the_agent_nor_is_read() {
    let make_pipe = |path: &Path| {
        rustix::fs::mknodat(rustix::fs::CWD, path, rustix::fs::FileType::Fifo, rustix::fs::Mode::RUSR, 0)
            .unwrap();
    };
    let make_huge_file = |path: &Path| fs::File::create(path).unwrap().set_len(64 << 20).unwrap();
    for make in [make_pipe, make_huge_file] {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let stream_files = ["jetstream/$G/streams/S/meta.inf", "jetstream/$G/streams/S/msgs/index.db"];
        for file in [META_PEERS_PATH, STORE_MARKER_FILE].into_iter().chain(stream_files) {
            fs::create_dir_all(data.join(file).parent().unwrap()).unwrap();
            make(&data.join(file));
        }
        // A peer list of zeros would not name this node.
        assert_eq!(
            NodeStoreIdentityChecker::new(&settings(dir.path(), "n1")).check(),
            Ok(StoreIdentityFiles::Pending)
        );
        assert_eq!(store::format::min_writer_version(&data), Ok(None));
    }
}

#[test]
fn sample_store_marker_names_its_node() {
    let marker: NodeStoreIdentityMarker = parse_losslessly(&read_sample("0.1/node/forest-store.json"));
    assert_eq!(marker.node_id, "grove-node-1");
}
