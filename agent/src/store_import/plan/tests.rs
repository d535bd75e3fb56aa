//! Model of a store import. The command may be killed between any two actions and is then run again, while applications
//! create streams and publish to them.

use proptest::prelude::*;
use serde_json::Value;

use super::*;
use crate::store_import::journal::ImportedConsumerPosition;

const STREAM_NAMES: [&str; 3] = ["a", "b", "empty"];

/// A stream in the modelled forest. `from_snapshot` means that it was restored from a snapshot.
#[derive(Debug, Clone, PartialEq)]
enum StreamModel {
    NameOnly,
    Present { from_snapshot: bool, last_seq: u64 },
}

#[derive(Debug, Clone)]
struct SimulatedNodeState {
    journal: Option<StoreImportJournal>,
    store: JetStreamStoreContentKind,
    store_moved: bool,
    streams: BTreeMap<String, StreamModel>,
    /// Streams whose consumer positions are wrong.
    wrong_positions: BTreeSet<String>,
    /// Number of other clients' messages that were lost in deleted streams.
    lost_messages: u64,
}

/// An event that happens between two actions of the `import-store` command.
#[derive(Debug, Clone)]
enum InjectedImportFault {
    Kill,
    CreateStream(usize, u64),
    Publish(usize),
    /// The server resets a stream's consumers to the beginning.
    ResetConsumers(usize),
    /// The server abandons an interrupted restore, or completes it.
    ResolveRestore(usize, bool),
    /// A power cut loses a restored stream that was not flushed.
    PowerCut(usize),
}

fn message_range(name: &str, from_snapshot: bool, last_seq: u64) -> MessageRange {
    let first = if from_snapshot { format!("old {name}") } else { format!("new {name}") };
    let last = if from_snapshot && last_seq == snapshot_last_seq(name) {
        "old last".to_owned()
    } else {
        format!("{from_snapshot} {last_seq}")
    };
    MessageRange {
        messages: last_seq,
        bytes: last_seq,
        first_seq: u64::from(last_seq > 0),
        first_ts: first,
        last_seq,
        last_ts: last,
    }
}

fn restored_stream(name: &str) -> StreamModel {
    StreamModel::Present { from_snapshot: true, last_seq: snapshot_last_seq(name) }
}

fn snapshot_last_seq(name: &str) -> u64 {
    match name {
        "a" => 5,
        "b" => 2,
        _ => 0,
    }
}

fn imported_stream(name: &str) -> StreamBeingImported {
    StreamBeingImported {
        name: name.to_owned(),
        snapshot: name.to_owned(),
        config: Value::Null,
        state: Value::Null,
        range: message_range(name, true, snapshot_last_seq(name)),
        consumers: vec![ImportedConsumerPosition { name: "worker".to_owned(), ack_floor: 1, delivered: 1 }],
        adjustments: Vec::new(),
        progress: StreamRestoreStage::Pending,
    }
}

impl SimulatedNodeState {
    fn new() -> Self {
        Self {
            journal: None,
            store: JetStreamStoreContentKind::Standalone,
            store_moved: false,
            streams: BTreeMap::new(),
            wrong_positions: BTreeSet::new(),
            lost_messages: 0,
        }
    }

    fn observed_streams(&self) -> BTreeMap<String, ObservedStream> {
        let observed = |(name, stream): (&String, &StreamModel)| {
            let observed = match stream {
                StreamModel::NameOnly => ObservedStream::NameOnly,
                StreamModel::Present { from_snapshot, last_seq } => {
                    let consumers =
                        if *from_snapshot { ["worker".to_owned()].into() } else { BTreeSet::new() };
                    ObservedStream::Present {
                        range: message_range(name, *from_snapshot, *last_seq),
                        consumers,
                    }
                }
            };
            (name.clone(), observed)
        };
        self.streams.iter().map(observed).collect()
    }

    fn next_action(&self) -> StoreImportAction {
        let streams = self.observed_streams();
        let streams = (self.store == JetStreamStoreContentKind::Clustered).then_some(&streams);
        next_import_action(&StoreImportInputs {
            journal: self.journal.as_ref(),
            store: self.store,
            old_store_path_exists: self.store_moved,
            streams,
        })
    }

    fn set_progress(&mut self, name: &str, progress: StreamRestoreStage) {
        let streams = self.journal.as_mut().unwrap().streams.iter_mut();
        streams.filter(|stream| stream.name == name).for_each(|stream| stream.progress = progress);
    }

    fn set_stage(&mut self, stage: StoreImportStage) {
        self.journal.as_mut().unwrap().stage = stage;
    }

    fn inject(&mut self, event: &InjectedImportFault) {
        let moved = self.store == JetStreamStoreContentKind::Clustered;
        match event {
            InjectedImportFault::CreateStream(index, last_seq) if moved => {
                let created = StreamModel::Present { from_snapshot: false, last_seq: *last_seq };
                self.streams.entry(STREAM_NAMES[*index].to_owned()).or_insert(created);
            }
            InjectedImportFault::Publish(index) => {
                if let Some(StreamModel::Present { last_seq, .. }) =
                    self.streams.get_mut(STREAM_NAMES[*index])
                {
                    *last_seq += 1;
                }
            }
            InjectedImportFault::ResetConsumers(index) => {
                let name = STREAM_NAMES[*index].to_owned();
                if self.streams.contains_key(&name) {
                    self.wrong_positions.insert(name);
                }
            }
            InjectedImportFault::ResolveRestore(index, completes) => {
                let name = STREAM_NAMES[*index];
                if self.streams.get(name) == Some(&StreamModel::NameOnly) {
                    self.streams.remove(name);
                    if *completes {
                        self.streams.insert(
                            name.to_owned(),
                            StreamModel::Present { from_snapshot: true, last_seq: snapshot_last_seq(name) },
                        );
                    }
                }
            }
            InjectedImportFault::PowerCut(index) => {
                let finished =
                    self.journal.as_ref().is_some_and(|journal| journal.stage == StoreImportStage::Done);
                let name = STREAM_NAMES[*index];
                let fresh = StreamModel::Present { from_snapshot: true, last_seq: snapshot_last_seq(name) };
                if !finished && self.streams.get(name) == Some(&fresh) {
                    self.streams.remove(name);
                }
            }
            _ => {}
        }
    }

    /// Runs the simulated `import-store` command. Returns `true` if it finished and `false` if it was killed.
    fn run(&mut self, events: &mut impl Iterator<Item = InjectedImportFault>) -> bool {
        if let Some(journal) = &mut self.journal {
            journal.mark_for_verification();
        }
        // One event follows each action. A kill does not undo completed actions.
        macro_rules! interruptible {
            ($action:expr) => {
                $action;
                let event = events.next();
                if let Some(event) = &event {
                    self.inject(event);
                }
                if matches!(event, Some(InjectedImportFault::Kill | InjectedImportFault::PowerCut(_))) {
                    return false;
                }
            };
        }
        loop {
            match self.next_action() {
                StoreImportAction::TakeSnapshots => {
                    interruptible!(self.journal = Some(journal()));
                    interruptible!({
                        let journal = self.journal.as_mut().unwrap();
                        journal.streams = STREAM_NAMES.map(imported_stream).to_vec();
                        journal.stage = StoreImportStage::Moving;
                    });
                    interruptible!((self.store, self.store_moved) = (JetStreamStoreContentKind::Empty, true));
                }
                StoreImportAction::RecordMoved => {
                    interruptible!(self.set_stage(StoreImportStage::Restoring));
                }
                // The agent has bootstrapped the meta group by now.
                StoreImportAction::QueryStreams => self.store = JetStreamStoreContentKind::Clustered,
                StoreImportAction::Restore(name) => {
                    assert!(!self.streams.contains_key(&name));
                    interruptible!(self.set_progress(&name, StreamRestoreStage::Started));
                    // The restore is refused if another client created the stream first.
                    if !self.streams.contains_key(&name) {
                        interruptible!({
                            self.streams.insert(name.clone(), StreamModel::NameOnly);
                        });
                        self.complete_restore(&name);
                        if matches!(
                            self.streams.get(&name),
                            Some(StreamModel::Present { from_snapshot: true, .. })
                        ) {
                            let progress = self.progress_after_verify(&name);
                            interruptible!(self.set_progress(&name, progress));
                        }
                    }
                }
                StoreImportAction::Replace(name) => {
                    if let Some(StreamModel::Present { from_snapshot: false, last_seq }) =
                        self.streams.remove(&name)
                    {
                        self.lost_messages += last_seq;
                    }
                }
                StoreImportAction::RecordRestored(name) => {
                    let progress = self.progress_after_verify(&name);
                    interruptible!(self.set_progress(&name, progress));
                }
                // No client can write to the stream after this check.
                StoreImportAction::RollBack(name) if self.streams[&name] == restored_stream(&name) => {
                    interruptible!(self.streams.remove(&name));
                }
                StoreImportAction::RollBack(name) => {
                    interruptible!(self.set_progress(&name, StreamRestoreStage::Started));
                }
                StoreImportAction::Finish => {
                    interruptible!(self.set_stage(StoreImportStage::Done));
                }
                StoreImportAction::AlreadyDone | StoreImportAction::Conflict(_) => return true,
                other => panic!("{other:?} {self:?}"),
            }
        }
    }

    /// Completes a simulated stream restore, as its last chunk does.
    fn complete_restore(&mut self, name: &str) {
        if self.streams.get(name) == Some(&StreamModel::NameOnly) {
            self.streams.insert(name.to_owned(), restored_stream(name));
            self.wrong_positions.remove(name);
        }
    }

    /// Returns the restore progress to record after verifying an imported stream.
    fn progress_after_verify(&self, name: &str) -> StreamRestoreStage {
        let matches_snapshot = self.streams.get(name) == Some(&restored_stream(name));
        if matches_snapshot && self.wrong_positions.contains(name) {
            StreamRestoreStage::RollingBack
        } else {
            StreamRestoreStage::Restored
        }
    }
}

fn journal() -> StoreImportJournal {
    StoreImportJournal {
        forest_id: "grove".to_owned(),
        node_id: "grove-node-1".to_owned(),
        started_at: jiff::Timestamp::UNIX_EPOCH,
        finished_at: None,
        stage: StoreImportStage::Reading,
        old_store_path: "/old-store".into(),
        streams: Vec::new(),
        left_behind: Vec::new(),
    }
}

fn events() -> impl Strategy<Value = Vec<InjectedImportFault>> {
    let event = prop_oneof![
        3 => Just(InjectedImportFault::Kill),
        1 => (0..3usize, 0..9u64).prop_map(|(index, last)| InjectedImportFault::CreateStream(index, last)),
        1 => (0..3usize).prop_map(InjectedImportFault::Publish),
        1 => (0..3usize).prop_map(InjectedImportFault::ResetConsumers),
        1 => (0..3usize, any::<bool>()).prop_map(|(index, completes)| InjectedImportFault::ResolveRestore(index, completes)),
        1 => (0..3usize).prop_map(InjectedImportFault::PowerCut),
    ];
    proptest::collection::vec(event, 0..40)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn jetstream_store_import_finishes_without_data_loss_however_often_it_is_killed(events in events()) {
        let mut node = SimulatedNodeState::new();
        let mut events = events.into_iter();
        while !node.run(&mut events) {}
        prop_assert_eq!(node.lost_messages, 0, "another client's messages were deleted");
        prop_assert!(node.store_moved, "the old store is kept");
        let restored = |name: &str| matches!(node.streams.get(name), Some(StreamModel::Present { from_snapshot: true, last_seq }) if *last_seq >= snapshot_last_seq(name));
        match node.next_action() {
            StoreImportAction::AlreadyDone => prop_assert!(STREAM_NAMES.into_iter().all(restored), "{:?}", node),
            StoreImportAction::Conflict(names) => for (name, _) in &names {
                prop_assert!(!restored(name), "{} of {:?}", name, node);
            },
            other => prop_assert!(false, "{other:?}"),
        }
    }
}

fn import_inputs<'a>(
    journal: Option<&'a StoreImportJournal>,
    store: JetStreamStoreContentKind,
    old_store_path_exists: bool,
) -> StoreImportInputs<'a> {
    StoreImportInputs { journal, store, old_store_path_exists, streams: None }
}

#[test]
fn store_import_reports_missing_unexpected_and_already_imported_jetstream_stores() {
    assert_eq!(
        next_import_action(&import_inputs(None, JetStreamStoreContentKind::Empty, false)),
        StoreImportAction::Nothing
    );
    assert_eq!(
        next_import_action(&import_inputs(None, JetStreamStoreContentKind::Clustered, false)),
        StoreImportAction::Nothing
    );
    let mut journal = journal();
    assert_eq!(
        next_import_action(&import_inputs(Some(&journal), JetStreamStoreContentKind::Empty, false)),
        StoreImportAction::StoreMissing
    );
    journal.stage = StoreImportStage::Restoring;
    assert_eq!(
        next_import_action(&import_inputs(Some(&journal), JetStreamStoreContentKind::Standalone, true)),
        StoreImportAction::UnexpectedStore
    );
    journal.stage = StoreImportStage::Done;
    assert_eq!(
        next_import_action(&import_inputs(Some(&journal), JetStreamStoreContentKind::Clustered, true)),
        StoreImportAction::AlreadyDone
    );
    assert_eq!(
        next_import_action(&import_inputs(Some(&journal), JetStreamStoreContentKind::Standalone, true)),
        StoreImportAction::TakeSnapshots,
        "a later standalone store is imported too"
    );
}

#[test]
fn restored_stream_is_distinguished_from_a_new_stream_with_the_same_name() {
    let original = message_range("a", true, 5);
    assert!(
        message_range("a", true, 5).is_continuation_of(&original)
            && message_range("a", true, 7).is_continuation_of(&original)
    );
    for last in [1, 5, 7] {
        assert!(!message_range("a", false, last).is_continuation_of(&original), "{last}");
    }
    // All of the original messages have been consumed since.
    let consumed = MessageRange { first_seq: 8, first_ts: "x".to_owned(), ..message_range("a", true, 9) };
    assert!(consumed.is_continuation_of(&original));
}

#[test]
fn stream_is_not_restored_while_the_name_of_its_origin_is_taken() {
    let config = serde_json::json!({"sources": [{"name": "a"}]});
    let streams = vec![imported_stream("a"), StreamBeingImported { config, ..imported_stream("b") }];
    let journal = StoreImportJournal { streams, ..journal() };
    let taken = ObservedStream::Present { range: message_range("a", false, 3), consumers: BTreeSet::new() };
    assert_eq!(
        plan_restore(&journal, Some(&[("a".to_owned(), taken)].into())),
        StoreImportAction::Conflict(vec![("a".to_owned(), 3)])
    );
}

#[test]
fn stream_is_not_restored_if_the_forest_has_a_stream_named_like_its_skipped_origin() {
    let config = serde_json::json!({"mirror": {"name": "a"}});
    let streams = vec![StreamBeingImported { config, ..imported_stream("b") }];
    let journal = StoreImportJournal { streams, left_behind: vec!["a".to_owned()], ..journal() };
    let taken = ObservedStream::Present { range: message_range("a", false, 3), consumers: BTreeSet::new() };
    assert_eq!(
        plan_restore(&journal, Some(&[("a".to_owned(), taken)].into())),
        StoreImportAction::OriginConflict(vec!["b".to_owned()])
    );
    assert_eq!(plan_restore(&journal, Some(&BTreeMap::new())), StoreImportAction::Restore("b".to_owned()));
}

#[test]
fn only_settings_that_still_have_their_lifted_value_are_reinstated() {
    use serde_json::json;

    use crate::backup::data::restore::adjustments::reinstate_lifted_settings;

    let requested = json!({"max_msg_size": -1, "placement": {"tags": ["node:a"]}, "num_replicas": 1});
    let intended = json!({"max_msg_size": 100, "num_replicas": 1});
    let reinstate = |live: Value| reinstate_lifted_settings(&live, &requested, &intended);
    assert_eq!(
        reinstate(requested.clone()),
        Some(json!({"max_msg_size": 100, "placement": null, "num_replicas": 1}))
    );
    assert_eq!(
        reinstate(json!({"max_msg_size": -1, "placement": {"tags": ["ssd"]}, "num_replicas": 3})),
        Some(json!({"max_msg_size": 100, "placement": {"tags": ["ssd"]}, "num_replicas": 3}))
    );
    assert_eq!(reinstate(json!({"max_msg_size": 500, "num_replicas": 3})), None);
}

#[test]
fn partially_restored_stream_is_replaced_unless_a_client_wrote_to_it() {
    let range_until = |from_snapshot, last_seq, year: u16| MessageRange {
        last_ts: format!("{year}-01-01T00:00:00Z"),
        ..message_range("a", from_snapshot, last_seq)
    };
    let mut node = SimulatedNodeState::new();
    node.run(&mut std::iter::empty());
    let mut journal = node.journal.unwrap();
    journal.streams = vec![StreamBeingImported {
        range: range_until(true, 5, 2025),
        progress: StreamRestoreStage::Started,
        ..imported_stream("a")
    }];
    let action_for = |range| {
        plan_restore(
            &journal,
            Some(&[("a".to_owned(), ObservedStream::Present { range, consumers: BTreeSet::new() })].into()),
        )
    };
    let conflict = StoreImportAction::Conflict(vec![("a".to_owned(), 3)]);
    assert_eq!(action_for(range_until(true, 3, 2024)), StoreImportAction::Replace("a".to_owned()));
    assert_eq!(action_for(range_until(true, 3, 2026)), conflict);
    assert_eq!(action_for(range_until(false, 3, 2024)), conflict);
}
