use std::fs;
use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};

use forest_basics::fault::Fault;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_shared_file::SharedFile as _;
use jiff::Timestamp;
use proptest::prelude::*;

use super::retention::expired_backups;
use super::*;
use crate::backup_location::BackupId;
use crate::keys::ca::RootCa;
use crate::keys::{NodeKey, OperatorKey};
use crate::signed_document::ForestDocument;

static OPERATOR: LazyLock<OperatorKey> = LazyLock::new(|| OperatorKey::generate().unwrap());
static NODE_KEYS: LazyLock<[NodeKey; 2]> = LazyLock::new(|| [(); 2].map(|()| NodeKey::generate().unwrap()));
static DOCUMENT: LazyLock<ForestDocument> = LazyLock::new(|| {
    let root = RootCa::generate(&forest(), time(0)).unwrap();
    let mut document = ForestDocument::new(forest(), "first".to_owned(), OPERATOR.public_key().clone(), root);
    for (number, key) in (1..).zip(&*NODE_KEYS) {
        document.admit(&node(number), key.public_key()).unwrap();
    }
    document
});
static TRUST: LazyLock<BackupTrust> = LazyLock::new(|| BackupTrust::of(&DOCUMENT));

fn node(number: usize) -> NodeId {
    format!("n{number}").parse().unwrap()
}

fn forest() -> ForestId {
    "grove".parse().unwrap()
}

fn time(hour: i64) -> Timestamp {
    Timestamp::from_second(1_800_000_000 + hour * 3600).unwrap()
}

fn id(hour: i64) -> BackupId {
    BackupId::at(time(hour))
}

fn repository(dir: &Path) -> WritableRepository {
    BackupRepository::in_directory(Arc::new(BackupDirectory::at(dir).unwrap()), &forest())
}

fn summary(hour: i64) -> BackupSummary {
    BackupSummary {
        id: id(hour),
        forest_id: forest(),
        instance: "first".to_owned(),
        node_id: "n1".to_owned(),
        started_at: time(hour),
        scheduled: true,
        filtered: false,
        before_restore_of: None,
        during_restore: false,
        streams: 2,
        reused_streams: 0,
        recopied: Vec::new(),
        messages: 2,
        stored_bytes: 0,
        new_bytes: 0,
        skipped: Vec::new(),
        failed: Vec::new(),
    }
}

fn write_file(pending: &PendingBackup<'_>, path: &str, content: &str) -> FileDigest {
    let mut file = DigestingWriter::new(pending.create_file(path).unwrap());
    file.write_all(content.as_bytes()).unwrap();
    file.finish().1
}

/// Writes the files of a backup that copies the stream `BUSY`, and reuses `IDLE` if it can.
fn write_files(pending: &PendingBackup<'_>, hour: i64) -> BackupManifest {
    write_files_as(pending, hour, 1, &DOCUMENT)
}

fn write_files_as(
    pending: &PendingBackup<'_>,
    hour: i64,
    author: usize,
    document: &ForestDocument,
) -> BackupManifest {
    let copy = |index, name: &str| {
        let file = |kind| write_file(pending, &snapshot_file_path(pending.id(), index, name, kind), name);
        BackedUpStream {
            name: name.to_owned(),
            copied_by: pending.id().clone(),
            index,
            fingerprint: String::new(),
            server_version: "2.15.1".to_owned(),
            messages: 1,
            last_seq: Some(1),
            consumers: 0,
            wrapped_key: String::new(),
            archive: file(SnapshotFileKind::Archive),
            split: None,
            read_back_turn: 0,
            metadata: file(SnapshotFileKind::Metadata),
            record: file(SnapshotFileKind::Record),
        }
    };
    let idle = pending
        .reusable_streams(&TRUST, &node(author), "first", &[])
        .unwrap()
        .into_iter()
        .find(|stream| stream.name == "IDLE");
    let stored = document.sign(&OPERATOR).unwrap().file().render();
    let mut manifest = BackupManifest {
        format: MANIFEST_FORMAT,
        backup: BackupSummary { node_id: node(author).to_string(), ..summary(hour) },
        recipients: Vec::new(),
        document: write_file(pending, &pending.id().document_path(), &stored),
        streams: vec![copy(0, "BUSY"), idle.unwrap_or_else(|| copy(1, "IDLE"))],
        signature: None,
    };
    manifest.sign(document, &NODE_KEYS[author - 1]);
    manifest
}

fn back_up(repository: &WritableRepository, hour: i64) -> BackupManifest {
    let pending = PendingBackup::begin(repository, id(hour), "test").unwrap();
    let manifest = write_files(&pending, hour);
    assert!(!repository.ids().unwrap().contains(&id(hour)), "the backup is visible before its commit");
    pending.commit(&manifest, &TRUST).unwrap();
    manifest
}

fn is_intact(repository: &WritableRepository, stream: &BackedUpStream) -> bool {
    stream.files().all(|(path, digest)| repository.copy_checked(&path, digest, io::sink()).is_ok())
}

#[test]
fn retention_keeps_a_reused_snapshot_until_its_last_backup_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let repository = repository(dir.path());
    let [first, _, third] = [1, 2, 3].map(|hour| back_up(&repository, hour));
    assert_eq!(third.streams[1].copied_by, id(1));

    assert_eq!(repository.apply_retention(&DOCUMENT, &third.backup.id, 1).unwrap(), [id(2), id(1)]);
    assert!(third.streams.iter().all(|stream| is_intact(&repository, stream)));
    assert!(!is_intact(&repository, &first.streams[0]));

    repository.delete(&[id(3)]).unwrap();
    assert!(repository.list("data").unwrap().is_empty());
}

#[test]
fn retention_keeps_the_last_backup_of_a_deleted_stream_and_the_catalog_names_it() {
    let dir = tempfile::tempdir().unwrap();
    let repository = repository(dir.path());
    for hour in 1..=4 {
        let pending = PendingBackup::begin(&repository, id(hour), "test").unwrap();
        let mut manifest = write_files(&pending, hour);
        manifest.streams.retain(|stream| hour <= 2 || stream.name != "BUSY");
        manifest.backup.streams = manifest.streams.len();
        manifest.sign(&DOCUMENT, &NODE_KEYS[0]);
        pending.commit(&manifest, &TRUST).unwrap();
    }

    repository.apply_retention(&DOCUMENT, &id(4), 1).unwrap();

    assert_eq!(repository.ids().unwrap(), [id(4), id(2)]);
    let catalog = repository.read_catalog(&mut BackupTrust::of(&DOCUMENT), None, &|_| {}).unwrap();
    let missing = catalog.last_with_missing_streams(&catalog.backups[0]);
    assert_eq!(Vec::from_iter(missing), [("BUSY".to_owned(), id(2))]);
}

#[test]
fn retention_keeps_the_last_backup_from_before_a_stream_lost_its_messages() {
    // Each backup has the stream's messages and last sequence. A safety backup also has the hour of the restored one.
    let kept = |history: &[(u64, u64, Option<i64>)]| {
        let dir = tempfile::tempdir().unwrap();
        let repository = repository(dir.path());
        for (hour, &(messages, last_seq, restored)) in (1..).zip(history) {
            let pending = PendingBackup::begin(&repository, id(hour), "test").unwrap();
            let mut manifest = write_files(&pending, hour);
            manifest.streams[0].messages = messages;
            manifest.streams[0].last_seq = Some(last_seq);
            manifest.backup.before_restore_of = restored.map(id);
            manifest.sign(&DOCUMENT, &NODE_KEYS[0]);
            pending.commit(&manifest, &TRUST).unwrap();
        }
        repository.apply_retention(&DOCUMENT, &id(9), 1).unwrap();
        repository.ids().unwrap()
    };
    assert_eq!(kept(&[(4, 4, None), (5, 5, None), (0, 0, None), (1, 1, None)]), [id(4), id(2)], "lost");
    assert_eq!(kept(&[(5, 5, None), (6, 6, Some(1)), (0, 0, None)]), [id(3), id(1)], "lost after a restore");
    assert_eq!(kept(&[(5, 5, None), (0, 0, None), (5, 5, None)]), [id(3)], "recovered");
    assert_eq!(kept(&[(5, 5, None), (0, 5, None)]), [id(2)], "consumed");
    assert_eq!(kept(&[(5, 5, None), (0, 5, None), (0, 0, None)]), [id(3)], "lost while empty");
    assert_eq!(kept(&[(2, 2, None), (5, 5, None), (5, 5, Some(1)), (2, 2, None)]), [id(4)], "replaced");
}

#[test]
fn backup_that_the_storage_does_not_deliver_leaves_every_search_without_an_answer() {
    type Search = fn(&WritableRepository, &BackupSummary) -> Option<Fault>;
    let searches: [(&str, Search); 4] = [
        ("missing stream", |backups, _| backups.newest_holding(["GONE".to_owned()].into(), &TRUST).err()),
        ("failed stream", |backups, newest| backups.last_with_failed_streams(newest, &TRUST).err()),
        ("lost messages", |backups, newest| backups.last_before_loss(newest, &TRUST).err()),
        ("retention", |backups, newest| backups.apply_retention(&DOCUMENT, &newest.id, 1).err()),
    ];
    let dir = tempfile::tempdir().unwrap();
    let repository = repository(dir.path());
    let [_, _, newest] = [1, 2, 3].map(|hour| back_up(&repository, hour));
    let failed = vec![OmittedStream { name: "GONE".to_owned(), reason: "offline".to_owned() }];
    let newest = BackupSummary { failed, ..newest.backup };

    // Even root cannot open a file below a link that leads to itself.
    let data = repository.display_path(&id(2).data_dir());
    fs::remove_dir_all(&data).unwrap();
    std::os::unix::fs::symlink(&data, &data).unwrap();

    for (name, search) in searches {
        let fault = search(&repository, &newest);
        assert!(fault.as_ref().is_some_and(Fault::is_backup_storage_failure), "{name}: {fault:?}");
    }
    assert_eq!(repository.ids().unwrap().len(), 3);
}

#[test]
fn manifest_that_the_storage_does_not_deliver_is_not_skipped_as_invalid() {
    let dir = tempfile::tempdir().unwrap();
    let repository = repository(dir.path());
    back_up(&repository, 1);
    let manifest = repository.display_path(&id(1).manifest_path());
    fs::remove_file(&manifest).unwrap();
    assert!(repository.verified_if_valid(&id(1), &TRUST).unwrap().is_none());

    std::os::unix::fs::symlink(&manifest, &manifest).unwrap();

    assert!(repository.verified_if_valid(&id(1), &TRUST).unwrap_err().is_backup_storage_failure());
}

#[test]
fn deletion_keeps_data_that_a_running_backup_or_an_unreadable_manifest_may_need() {
    let dir = tempfile::tempdir().unwrap();
    let repository = repository(dir.path());
    back_up(&repository, 1);
    let pending = PendingBackup::begin(&repository, id(2), "test").unwrap();
    let second = write_files(&pending, 2);
    repository.delete(&[id(1)]).unwrap();
    pending.commit(&second, &TRUST).unwrap();

    fs::write(repository.display_path(&id(2).manifest_path()), "{").unwrap();
    repository.delete(&[]).unwrap();
    assert_eq!(repository.verified(&id(2), &TRUST).unwrap_err().reason, Reason::BackupCorrupt);
    assert!(repository.verified_if_valid(&id(2), &TRUST).unwrap().is_none());
    assert!(second.streams.iter().all(|stream| is_intact(&repository, stream)));
}

#[test]
fn stalled_backup_blocks_others_until_it_expires_and_then_cannot_commit() {
    let dir = tempfile::tempdir().unwrap();
    let repository = repository(dir.path());
    let stalled = PendingBackup::begin(&repository, id(1), "slow node").unwrap();
    let manifest = write_files(&stalled, 1);
    assert!(PendingBackup::begin(&repository, id(2), "test").unwrap_err().message.contains("slow node"));

    let marker = fs::File::open(repository.display_path(&id(1).marker_path())).unwrap();
    marker.set_modified(SystemTime::now() - Duration::from_mins(2)).unwrap();
    back_up(&repository, 3);
    assert_eq!(repository.list("data").unwrap(), [id(3).to_string()]);
    assert_eq!(stalled.commit(&manifest, &TRUST).unwrap_err().reason, Reason::BackupRunning);
    assert_eq!(repository.ids().unwrap(), [id(3)]);
}

#[test]
fn snapshot_is_not_reused_if_it_was_replaced_or_for_other_keys_another_instance_or_another_node() {
    let dir = tempfile::tempdir().unwrap();
    let repository = repository(dir.path());
    let first = back_up(&repository, 1);
    fs::write(repository.display_path(&first.streams[1].path(SnapshotFileKind::Archive)), "FAKE").unwrap();
    let pending = PendingBackup::begin(&repository, id(2), "test").unwrap();
    assert_eq!(pending.reusable_streams(&TRUST, &node(1), "first", &[]).unwrap(), first.streams);
    let replaced = [first.streams[1].path(SnapshotFileKind::Archive)];
    assert_eq!(Vec::from_iter(pending.damaged_files(&first.streams, ReadBack::All)), replaced);
    let found_in_turn = |read_back_turn| {
        pending
            .damaged_files(&[BackedUpStream { read_back_turn, ..first.streams[1].clone() }], ReadBack::InTurn)
    };
    assert_eq!((0..READ_BACK_TURNS).flat_map(found_in_turn).collect::<Vec<_>>(), replaced);
    assert!(pending.reusable_streams(&TRUST, &node(2), "first", &[]).unwrap().is_empty());
    assert!(pending.reusable_streams(&TRUST, &node(1), "first", &["age1new".to_owned()]).unwrap().is_empty());
    assert!(pending.reusable_streams(&TRUST, &node(1), "second", &[]).unwrap().is_empty());
}

#[test]
fn backup_writes_only_its_own_files_and_its_cleanup_follows_no_link() {
    let dir = tempfile::tempdir().unwrap();
    let outside = tempfile::tempdir().unwrap();
    let victim = outside.path().join("document.json");
    fs::write(&victim, "kept").unwrap();
    let repository = repository(dir.path());
    back_up(&repository, 1);
    std::os::unix::fs::symlink(outside.path(), repository.display_path(&id(0).data_dir())).unwrap();

    let pending = PendingBackup::begin(&repository, id(2), "test").unwrap();
    assert!(victim.exists());
    let escape = format!("{}/../{}/document.json.age", id(2).data_dir(), id(1));
    for path in [id(1).manifest_path(), id(1).document_path(), escape] {
        assert!(pending.create_file(&path).is_err(), "{path}");
    }
}

#[test]
fn backup_from_the_future_neither_suspends_the_schedule_nor_displaces_others() {
    let dir = tempfile::tempdir().unwrap();
    let repository = repository(dir.path());
    let [_, current] = [1000, 1].map(|hour| back_up(&repository, hour));
    let latest = repository.latest(&TRUST, "first", time(3)).unwrap();
    assert_eq!(latest.good, Some(time(1)));
    assert_eq!(latest.time_until_due(Duration::from_hours(6), time(3)), Duration::from_hours(4));
    assert!(repository.apply_retention(&DOCUMENT, &current.backup.id, 1).unwrap().is_empty());
}

#[test]
fn incomplete_backup_is_repeated_with_a_growing_delay() {
    let minutes = |hour| {
        let latest = LatestBackups { good: Some(time(0)), attempted: Some(time(hour)), is_uncertain: false };
        latest.time_until_due(Duration::from_hours(6), time(hour)).as_secs() / 60
    };
    assert_eq!([6, 7, 8, 50].map(minutes), [1, 60, 120, 360]);
}

#[test]
fn retention_waits_for_a_restore() {
    let dir = tempfile::tempdir().unwrap();
    let repository = repository(dir.path());
    let [_, second] = [1, 2].map(|hour| back_up(&repository, hour));
    let marker = PendingBackup::hold(&repository, id(3), "restore").unwrap();
    assert!(repository.apply_retention(&DOCUMENT, &second.backup.id, 1).unwrap().is_empty());
    drop(marker);
    assert_eq!(repository.apply_retention(&DOCUMENT, &second.backup.id, 1).unwrap(), [id(1)]);
}

#[test]
fn manifest_with_two_snapshots_of_one_stream_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let repository = repository(dir.path());
    let [first, mut second] = [1, 2].map(|hour| back_up(&repository, hour));
    second.streams.push(first.streams[0].clone());
    fs::write(repository.display_path(&id(2).manifest_path()), serde_json::to_vec(&second).unwrap()).unwrap();
    assert_eq!(repository.verified(&id(2), &TRUST).unwrap_err().reason, Reason::BackupCorrupt);
}

/// Returns an archive whose only range has the message 7.
fn split_with_one_message(file: FileDigest) -> SplitArchive {
    let contents = MessageRange { first_seq: 7, last_seq: 7, messages: 1, ..Default::default() };
    let range = StoredRange { copied_by: id(1), index: 0, contents, wrapped_key: String::new(), file };
    SplitArchive { stream_created_at: None, last_seq: 7, ranges: vec![range], end: file }
}

#[test]
fn signed_manifest_that_omits_or_repeats_a_range_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let repository = repository(dir.path());
    let mut manifest = back_up(&repository, 1);
    for (ranges, messages, is_accepted) in [(1, 1, true), (1, 2, false), (2, 2, false)] {
        let mut split = split_with_one_message(manifest.document);
        split.ranges = vec![split.ranges[0].clone(); ranges];
        manifest.streams[0].split = Some(split);
        manifest.streams[0].messages = messages;
        manifest.sign(&DOCUMENT, &NODE_KEYS[0]);
        fs::write(repository.display_path(&id(1).manifest_path()), serde_json::to_vec(&manifest).unwrap())
            .unwrap();
        assert_eq!(repository.verified(&id(1), &TRUST).is_ok(), is_accepted);
    }
}

#[test]
fn range_key_is_not_released_for_other_sequences_or_as_the_key_of_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let mut stream = back_up(&repository(dir.path()), 1).streams.remove(0);
    let operator = [BackupIdentity::generate()];
    let mut split = split_with_one_message(stream.archive);
    let range = &mut split.ranges[0];
    let key = BackupIdentity::generate();
    range.wrapped_key =
        key.wrap(&forest(), &id(1), "BUSY", Some(&range.contents), &[operator[0].recipient()]).unwrap();
    stream.wrapped_key.clone_from(&range.wrapped_key);
    stream.split = Some(split);

    assert_eq!(
        BackupIdentity::of_ranges(&forest(), &stream, &operator).unwrap()[0].recipient(),
        key.recipient()
    );
    assert!(BackupIdentity::of_snapshot(&forest(), &stream, &operator).is_err());
    stream.split.as_mut().unwrap().ranges[0].contents.last_seq = 8;
    assert!(BackupIdentity::of_ranges(&forest(), &stream, &operator).is_err());
}

#[test]
fn every_operator_and_nobody_else_can_decrypt() {
    let [first, second, other] = [(); 3].map(|()| OperatorKey::generate().unwrap());
    let mut document = DOCUMENT.clone();
    document.operators = vec![first.public_key().clone(), second.public_key().clone()];
    let mut writer = encrypt_writer(&document.backup_recipients().unwrap(), Vec::new()).unwrap();
    writer.write_all(b"orders").unwrap();
    let file = writer.finish().unwrap();

    let decrypt = |key| {
        let mut text = String::new();
        let identities = [BackupIdentity::of_operator(key).unwrap()];
        decrypt_reader(&identities, file.as_slice(), "file")?.read_to_string(&mut text).unwrap();
        Ok::<_, Fault>(text)
    };
    assert_eq!(decrypt(&first).unwrap(), "orders");
    assert_eq!(decrypt(&second).unwrap(), "orders");
    assert_eq!(decrypt(&other).unwrap_err().reason, Reason::BackupKey);
}

#[test]
fn snapshot_key_is_not_released_for_another_forest_or_stream() {
    let dir = tempfile::tempdir().unwrap();
    let mut stream = back_up(&repository(dir.path()), 1).streams.remove(0);
    let operator = [BackupIdentity::generate()];
    let key = BackupIdentity::generate();
    stream.wrapped_key = key.wrap(&forest(), &id(1), "BUSY", None, &[operator[0].recipient()]).unwrap();

    assert_eq!(
        BackupIdentity::of_snapshot(&forest(), &stream, &operator).unwrap().recipient(),
        key.recipient()
    );
    assert!(BackupIdentity::of_snapshot(&"elm".parse().unwrap(), &stream, &operator).is_err());
    stream.name = "OTHER".to_owned();
    assert!(BackupIdentity::of_snapshot(&forest(), &stream, &operator).is_err());
}

#[test]
fn forged_renamed_and_replayed_manifests_count_for_neither_the_schedule_nor_retention() {
    let dir = tempfile::tempdir().unwrap();
    let repository = repository(dir.path());
    let [genuine, target] = [1, 2].map(|hour| back_up(&repository, hour));
    let store = |manifest: &BackupManifest| {
        fs::write(repository.display_path(&id(2).manifest_path()), serde_json::to_vec(manifest).unwrap())
            .unwrap();
        let latest = repository.latest(&TRUST, "first", time(3)).unwrap();
        assert_eq!(
            latest,
            LatestBackups { good: Some(time(1)), attempted: Some(time(1)), is_uncertain: false }
        );
        assert!(repository.apply_retention(&DOCUMENT, &id(3), 1).unwrap().is_empty());
    };
    let mut other_forest = DOCUMENT.clone();
    other_forest.first_instance = "other".to_owned();
    let forgeries: [&dyn Fn(&mut BackupManifest); 8] = [
        &|manifest| manifest.signature = None,
        &|manifest| manifest.sign(&DOCUMENT, &NodeKey::generate().unwrap()),
        &|manifest| manifest.sign(&DOCUMENT, &NODE_KEYS[1]),
        &|manifest| manifest.sign(&other_forest, &NODE_KEYS[0]),
        &|manifest| manifest.streams[0].archive = genuine.streams[1].archive,
        &|manifest| manifest.document = genuine.document,
        &|manifest| *manifest = genuine.clone(),
        &|manifest| *manifest = BackupManifest { backup: summary(2), ..genuine.clone() },
    ];
    for forge in forgeries {
        let mut forged = target.clone();
        forge(&mut forged);
        store(&forged);
        let catalog = repository.read_catalog(&mut TRUST.clone(), None, &|_| {}).unwrap();
        assert_eq!(catalog.rejected[0].cause.reason, Reason::BackupUntrusted);
        assert_eq!(repository.verified(&id(2), &TRUST).unwrap_err().reason, Reason::BackupUntrusted);
        let pending = PendingBackup::begin(&repository, id(3), "test").unwrap();
        assert_eq!(pending.reusable_streams(&TRUST, &node(1), "first", &[]).unwrap(), genuine.streams);
    }

    repository.delete(&[id(2)]).unwrap();
    store(&target);
}

#[test]
fn backups_of_a_node_that_left_are_verified_but_neither_reused_nor_counted() {
    let dir = tempfile::tempdir().unwrap();
    let repository = repository(dir.path());
    let [_, second] = [1, 2].map(|hour| back_up(&repository, hour));
    // A recovery has replaced the instance and the operator, and a new machine has the node's name.
    let mut document = DOCUMENT.clone();
    document.instance = "recovered".to_owned();
    document.operators.clear();
    document.admit(&node(1), NodeKey::generate().unwrap().public_key()).unwrap();
    let retired = BackupTrust::of(&document);
    document.revoke(&node(1));

    for (trust, author) in
        [(retired, BackupAuthor::FormerMember), (BackupTrust::of(&document), BackupAuthor::Revoked)]
    {
        assert_eq!(repository.verified(&id(2), &trust).unwrap().author, author);
        assert_eq!(repository.latest(&trust, "first", time(3)).unwrap().good, None);
        assert!(repository.apply_retention(&document, &second.backup.id, 1).unwrap().is_empty());
        let pending = PendingBackup::begin(&repository, id(3), "test").unwrap();
        assert!(pending.reusable_streams(&trust, &node(1), "first", &[]).unwrap().is_empty());
    }
}

#[test]
fn backup_of_a_lost_forest_needs_its_operators_key_and_any_other_backup_reveals_a_revocation() {
    let dir = tempfile::tempdir().unwrap();
    let repository = repository(dir.path());
    let mut document = DOCUMENT.clone();
    document.revoke(&node(1));
    let pending = PendingBackup::begin(&repository, id(1), "test").unwrap();
    let manifest = write_files_as(&pending, 1, 2, &document);
    pending.commit(&manifest, &TRUST).unwrap();
    back_up(&repository, 2);
    let author = |trust: &BackupTrust| repository.verified(&id(2), trust).map(|found| found.author);

    document.open_key = Some(OPERATOR.clone());
    let mut trust = BackupTrust::of(&document);
    assert_eq!(author(&trust).unwrap_err().reason, Reason::BackupUntrusted);
    trust.operators.push(OPERATOR.public_key().clone());
    assert_eq!(author(&trust), Ok(BackupAuthor::FormerMember));
    let catalog = repository.read_catalog(&mut trust, None, &|_| {}).unwrap();
    assert_eq!(author(&trust), Ok(BackupAuthor::Revoked));
    assert_eq!(catalog.backups[0].author, BackupAuthor::Revoked);
}

#[test]
fn catalog_trusts_no_unknown_or_removed_operator_unless_it_is_named_as_the_signer() {
    let dir = tempfile::tempdir().unwrap();
    let repository = repository(dir.path());
    let key = OPERATOR.public_key();
    let mut document = DOCUMENT.clone();
    document.revoke(&node(1));
    document.former_operators.push(key.clone());
    let pending = PendingBackup::begin(&repository, id(1), "test").unwrap();
    let manifest = write_files_as(&pending, 1, 2, &document);
    pending.commit(&manifest, &TRUST).unwrap();
    back_up(&repository, 2);

    let mut trust = BackupTrust::default();
    let unknown = repository.read_catalog(&mut trust, None, &|_| {}).unwrap();
    assert!(unknown.backups.is_empty());
    assert_eq!(unknown.rejected[0].unknown_signer.as_ref().unwrap().key, *key);
    assert!(trust.revoked_keys.is_empty() && !trust.is_former_operator(key));

    trust.operators.push(key.clone());
    assert!(repository.read_catalog(&mut trust, None, &|_| {}).unwrap().backups.is_empty());
    assert_eq!(repository.read_catalog(&mut trust, Some(key), &|_| {}).unwrap().backups.len(), 2);
}

#[test]
fn recovery_key_unseals_the_variables_in_a_backup_but_not_the_root_key() {
    let dir = tempfile::tempdir().unwrap();
    let repository = repository(dir.path());
    let recovery_key = BackupIdentity::generate();
    let mut document = DOCUMENT.clone();
    document.env.insert("TOKEN".to_owned(), "sealed-canary".into());
    document.spec.backup.get_or_insert_default().recipients.push(recovery_key.recipient().to_string());
    let pending = PendingBackup::begin(&repository, id(1), "test").unwrap();
    let verdict = repository.read_document(&write_files_as(&pending, 1, 1, &document), &TRUST).unwrap();
    let BackedUpDocument::Trusted(stored) = verdict else { panic!("the document was rejected") };

    assert!(!stored.file().render().contains("sealed-canary"));
    assert!(stored.clone().unseal(&BackupIdentity::generate()).content().is_sealed());
    let unsealed = stored.unseal(&recovery_key);
    assert_eq!(unsealed.content().env, document.env);
    assert!(!unsealed.content().root.has_key());
}

#[test]
fn retention_keeps_one_backup_that_shows_an_overlap_with_another_instance() {
    let expired = |other_hour| {
        let backups = [5, 4, 3, 2, 1].map(|hour| {
            let instance = if hour == other_hour { "other" } else { "first" };
            (BackupSummary { instance: instance.to_owned(), ..summary(hour) }, BackupAuthor::Member)
        });
        expired_backups(&backups, "first", 1)
    };

    assert_eq!(expired(3), [id(4), id(1)]);
    assert_eq!(expired(1), [id(4), id(3), id(2)]);
}

#[test]
fn interim_backups_displace_no_full_one_and_expire_with_the_next() {
    let backups = [7, 6, 5, 4, 3, 2, 1].map(|hour| {
        (BackupSummary { filtered: ![4, 1].contains(&hour), ..summary(hour) }, BackupAuthor::Member)
    });

    assert_eq!(expired_backups(&backups, "first", 2), [id(5), id(3), id(2)]);
}

#[test]
fn interim_backup_is_due_for_a_stream_without_a_copy_from_the_last_hour() {
    let dir = tempfile::tempdir().unwrap();
    let repository = repository(dir.path());
    back_up(&repository, 1);
    let mut document = DOCUMENT.clone();
    document.spec = crate::spec::ForestSpec::parse("name: grove\nbackup: { every: 1d }").unwrap();
    let is_due = |document: &ForestDocument, stream: &str, hour| {
        repository.is_interim_backup_due(document, &[stream.to_owned()], time(hour)).unwrap()
    };

    assert!(!is_due(&document, "BUSY", 1));
    assert!(is_due(&document, "BUSY", 2));
    assert!(is_due(&document, "NEW", 1));
    assert!(!is_due(&DOCUMENT, "NEW", 1), "there is no schedule");
}

proptest! {
    #[test]
    fn retention_bounds_scheduled_backups_and_never_expires_the_last_good_one(
        kinds in prop::collection::vec(any::<(bool, bool, bool)>(), 0..40),
        keep in 0..4_usize,
    ) {
        let failure = OmittedStream { name: "A".to_owned(), reason: "offline".to_owned() };
        let backups: Vec<_> = (0..).zip(kinds).map(|(age, (scheduled, has_failed, is_own))| BackupSummary {
            scheduled,
            failed: has_failed.then(|| failure.clone()).into_iter().collect(),
            instance: if is_own { "first" } else { "lost" }.to_owned(),
            ..summary(100 - age)
        }).collect();
        let by_members: Vec<_> = backups.iter().map(|backup| (backup.clone(), BackupAuthor::Member)).collect();
        let expired = expired_backups(&by_members, "first", keep);

        let (managed, others): (Vec<_>, Vec<_>) =
            backups.iter().partition(|backup| backup.scheduled && backup.instance == "first");
        let last_good = managed.iter().find(|backup| backup.is_good());
        prop_assert!(others.iter().chain(last_good).all(|backup| !expired.contains(&backup.id)));
        prop_assert!(managed.len() - expired.len() <= 2 * keep.max(1) + 1);
    }
}
