use proptest::prelude::*;

use super::*;

const ME: (&str, &str) = ("grove", "n1");

fn mark(id: &str, node: &str, starts: u64) -> Mark {
    Mark { id: id.to_owned(), forest_id: "grove".to_owned(), node_id: node.to_owned(), starts }
}

fn twin(id: &str, starts: u64, apart: bool) -> Twin {
    let volume = apart.then(|| Volume { mountpoint: "/data".into(), source: "/dev/sdb".to_owned() });
    Twin { id: id.to_owned(), starts, data_dir: "/data/js".into(), volume, accepted: None }
}

/// Returns the inputs for a meta group member whose store is on a separate volume.
fn found<'a>(twin: Option<&'a Twin>, mark: Option<&'a Mark>, store: Store) -> Found<'a> {
    Found { twin, mark, store, me: ME, was_member: true, counted: true, apart: true }
}

#[test]
fn store_identity_is_classified_for_each_volume_scenario() {
    let (mine, of_n2) = (mark("a", "n1", 7), mark("b", "n2", 7));
    let (old, before) = (mark("a", "n1", 3), mark("z", "n1", 9));
    let (known, accepted) = (twin("a", 7, true), twin("c", 0, false));
    let is = |found: Found<'_>, due: Result<bool, Wrong>| assert_eq!(judge(&found), due, "{found:?}");
    let full = Store::Clustered;
    is(found(Some(&known), Some(&mine), full), Ok(true));
    // The volume is unmounted. The directory under it is empty, has a store created by mistake, or has an old copy.
    let below = |found: Found<'static>| Found { apart: false, ..found };
    let leak = |twin: &Twin| -> &'static Twin { Box::leak(Box::new(twin.clone())) };
    let kept = leak(&known);
    is(below(found(Some(kept), None, Store::Empty)), Err(Wrong::Gone));
    is(below(found(Some(kept), None, full)), Err(Wrong::Stranger));
    is(Found { apart: false, ..found(Some(&known), Some(&old), full) }, Err(Wrong::Older));
    // A restored snapshot of the volume, and a restored snapshot of the machine without its volume.
    is(found(Some(&known), Some(&old), full), Ok(true));
    is(found(Some(&twin("a", 2, true)), Some(&mine), full), Ok(true));
    // The whole store was deliberately moved to another file system.
    is(Found { apart: false, ..found(Some(&known), Some(&mine), full) }, Ok(true));
    is(found(Some(&known), Some(&of_n2), full), Err(Wrong::Of { node: "n2".into(), forest: "grove".into() }));
    is(found(Some(&known), Some(&before), full), Err(Wrong::Stranger));
    is(found(Some(&known), Some(&mine), Store::Empty), Err(Wrong::Emptied));
    // The machine was rebuilt and kept its volume.
    is(Found { was_member: false, ..found(None, Some(&mine), full) }, Ok(false));
    // Both identity files are lost: the store is accepted only if its meta group lists this node.
    is(found(None, None, full), Ok(false));
    is(Found { counted: false, ..found(None, None, full) }, Err(Wrong::Stranger));
    is(found(None, None, Store::Empty), Err(Wrong::Gone));
    // A new node, or one whose store loss was accepted.
    for twin in [None, Some(&accepted)] {
        is(Found { was_member: false, ..found(twin, None, Store::Empty) }, Ok(false));
        is(Found { was_member: false, ..found(twin, Some(&of_n2), Store::Empty) }, Ok(false));
    }
}

proptest! {
    /// No server is started on another node's store, or on an empty directory where a store used to be.
    #[test]
    fn foreign_or_missing_store_is_always_rejected(
        id in "[ab]", node in "n[12]", starts in 0..4_u64, had in 1..4_u64, marked: bool, empty: bool,
        was_member: bool, counted: bool, apart: bool, lay_apart: bool,
    ) {
        let (mark, twin) = (mark(&id, &node, starts), twin("a", had, lay_apart));
        let store = if empty { Store::Empty } else { Store::Clustered };
        let mark = marked.then_some(&mark);
        let found = Found { twin: Some(&twin), mark, store, me: ME, was_member, counted, apart };
        let own = mark.is_some_and(|mark| mark.id == "a" && mark.node_id == "n1");
        if judge(&found).is_ok() {
            prop_assert!(own || (mark.is_none() && !empty && apart == lay_apart && counted));
        }
    }
}

fn settings(dir: &Path, node: &str) -> Settings {
    let at = |name: &str| dir.join(name).display().to_string();
    let text = format!(
        "{{forest_id: grove, node_id: {node}, engine: {{data_dir: {}}}, state_dir: {}}}",
        at("data"),
        at("state")
    );
    Settings::parse(&text, Path::new("agent.yaml")).unwrap()
}

#[test]
fn store_is_recognised_reported_missing_and_replaced_after_accepting_the_loss() {
    let dir = tempfile::tempdir().unwrap();
    let own = OwnStore::new(&settings(dir.path(), "n1"));
    let (data, away) = (dir.path().join("data"), dir.path().join("away"));
    for made in ["data", "state"] {
        fs::create_dir(dir.path().join(made)).unwrap();
    }
    assert_eq!(own.check(), Ok(false));
    own.begins().unwrap();
    assert_eq!(own.check(), Ok(true));
    fs::create_dir_all(data.join("jetstream/$G/streams/ORDERS")).unwrap();
    assert_eq!(own.check(), Ok(true));
    let other = OwnStore::new(&settings(dir.path(), "n2")).check().unwrap_err();
    assert!(other.reason == Reason::StoreOther && other.message.contains("n1 of forest grove"), "{other}");

    fs::rename(&data, &away).unwrap();
    for _ in 0..2 {
        assert_eq!(own.check().unwrap_err().reason, Reason::StoreMissing);
        fs::create_dir_all(&data).unwrap();
    }
    own.accept_loss().unwrap();
    assert_eq!(own.check(), Ok(false));
    own.begins().unwrap();
    assert!(own.accepted().is_some());
    own.settle().unwrap();
    assert_eq!((own.accepted(), own.check()), (None, Ok(true)));
    // The old store now counts as foreign until the operator deletes `store.json`.
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&away, &data).unwrap();
    let fault = own.check().unwrap_err();
    assert_eq!(fault.reason, Reason::StoreOther);
    assert!(fault.remedy().contains(&dir.path().join("state/store.json").display().to_string()));
    own.forget().unwrap();
    assert_eq!(own.check(), Ok(false));
}

#[test]
fn meta_group_membership_is_read_from_the_peers_file() {
    let dir = tempfile::tempdir().unwrap();
    let peers = dir.path().join("data").join(PEERS);
    fs::create_dir_all(peers.parent().unwrap()).unwrap();
    // The format of 2.15: two counts, the peer ids of n3, n2 and n1, and two more bytes.
    let text = [&[3, 0, 0, 0, 3, 0, 0, 0][..], b"BXScrY9i44jzkV9DfjFyEjc1", &[0, 0]].concat();
    fs::write(peers, text).unwrap();
    for (node, counted) in [("n1", true), ("n3", true), ("n4", false)] {
        assert_eq!(OwnStore::new(&settings(dir.path(), node)).is_counted(), counted, "{node}");
    }
}
