use std::fs::{self, File};
use std::sync::Barrier;
use std::time::SystemTime;

use forest_basics::testing::{parse_losslessly, read_sample};
use tempfile::TempDir;

use super::*;
use crate::config::RegistryConfig;

/// A share, and the home directories of the operators who use it.
struct LockFixture {
    share_dir: TempDir,
    homes: TempDir,
    share: RegistryClient,
    forest: ForestId,
}

impl LockFixture {
    fn new() -> Self {
        let share_dir = tempfile::tempdir().unwrap();
        let config = RegistryConfig::Directory(share_dir.path().join("registry.json"));
        let share = RegistryClient::open_configured(config).unwrap();
        Self { share_dir, homes: tempfile::tempdir().unwrap(), share, forest: "grove".parse().unwrap() }
    }

    fn command(&self, user: &str, name: &'static str) -> OperationLock {
        let home = self.homes.path().join(user);
        let env = EnvironmentVariables::from([("HOME", home.to_str().unwrap()), ("USER", user)]);
        OperationLock::new(LockPolicy::AtStart(name), &env)
    }

    fn try_lock(&self, user: &str) -> Result<LockFile, CliError> {
        let home = self.homes.path().join(user);
        let file =
            LockFile::create(&self.share, &self.forest, LockHolder::current("grow", user), Some(&home))?;
        file.require_no_other_holder().map(|()| file)
    }

    fn backdate_lock_files(&self) {
        for entry in fs::read_dir(&self.share_dir).unwrap() {
            File::open(entry.unwrap().path())
                .unwrap()
                .set_modified(SystemTime::now() - LOCK_TTL * 2)
                .unwrap();
        }
    }
}

fn is_locked(share: &RegistryClient, forest: &ForestId, state_dir: Option<&std::path::Path>) -> bool {
    describe_lock_holder(share, forest, state_dir).is_some()
}

#[tokio::test]
async fn second_operator_sees_the_holder_until_the_lock_is_released() {
    let fixture = LockFixture::new();
    let upgrade = fixture.command("alice", "upgrade");
    upgrade.acquire(&fixture.share, &fixture.forest).await.unwrap();

    let error = fixture.try_lock("bob").err().unwrap();
    assert!(error.reason == Reason::Busy && error.message.contains("`upgrade`, which alice"), "{error}");
    let other_forest = fixture.command("bob", "grow");
    other_forest.acquire(&fixture.share, &"grove-2".parse().unwrap()).await.unwrap();
    other_forest.release();

    upgrade.release();
    assert_eq!(fs::read_dir(&fixture.share_dir).unwrap().count(), 0);
}

#[test]
fn lock_expires_unless_it_is_renewed() {
    let fixture = LockFixture::new();
    let mut held = fixture.try_lock("alice").unwrap();
    fixture.backdate_lock_files();
    assert_eq!(held.renew(), Ok(RenewalOutcome::Renewed));
    assert!(fixture.try_lock("bob").is_err());

    fixture.backdate_lock_files();
    assert!(fixture.try_lock("bob").is_ok());
    assert_eq!(held.renew(), Ok(RenewalOutcome::Lost));
}

#[test]
fn lock_from_before_a_reboot_is_free_at_once_only_on_its_own_machine() {
    let fixture = LockFixture::new();
    let mut holder = LockHolder::current("grow", "alice");
    holder.process.boot_id = "an earlier boot".to_owned();
    let home = fixture.homes.path().join("alice");
    fs::create_dir(&home).unwrap();
    fs::write(holder.liveness_path(&home), "").unwrap();
    let _left_behind = LockFile::create(&fixture.share, &fixture.forest, holder, None).unwrap();

    assert!(is_locked(&fixture.share, &fixture.forest, None));
    assert!(!is_locked(&fixture.share, &fixture.forest, Some(&home)));

    assert!(fixture.try_lock("bob").is_err());
    assert!(fixture.try_lock("alice").is_ok());
}

#[test]
fn commands_that_start_together_never_both_get_the_lock() {
    let fixture = LockFixture::new();
    let barrier = Barrier::new(3);
    let compete = |user| {
        barrier.wait();
        fixture.try_lock(user)
    };
    for _ in 0..100 {
        let results = thread::scope(|scope| {
            ["alice", "bob", "carol"]
                .map(|user| scope.spawn(move || compete(user)))
                .map(|run| run.join().unwrap())
        });
        assert!(results.iter().flatten().count() <= 1);
    }
}

#[tokio::test]
async fn lock_is_lost_when_no_renewal_succeeds_in_time() {
    let lock = OperationLock::default();
    lock.state.send_replace(LockState::HeldUntil(Instant::now()));
    assert!(lock.lost().await.message.contains("not renewed"));
}

#[test]
fn reader_sees_a_lock_until_it_expires_and_leaves_it_in_place() {
    let fixture = LockFixture::new();
    let is_locked = || is_locked(&fixture.share, &fixture.forest, Some(&fixture.homes.path().join("alice")));
    assert!(!is_locked());
    let mut held = fixture.try_lock("alice").unwrap();
    assert!(is_locked());

    fixture.backdate_lock_files();

    assert!(!is_locked());
    assert_eq!(held.renew(), Ok(RenewalOutcome::Renewed));
}

#[test]
fn file_of_a_command_that_was_killed_while_writing_it_is_no_lock() {
    let fixture = LockFixture::new();
    fixture
        .share
        .storage
        .backend()
        .write_new_unsynced(&format!("{}.operation-0.lock", fixture.forest), b"")
        .unwrap();
    assert!(!is_locked(&fixture.share, &fixture.forest, None));
}

#[test]
fn sample_lock_file_names_its_holder() {
    let holder: LockHolder = parse_losslessly(&read_sample("0.1/share/operation-lock.json"));
    assert!(
        holder.to_string().contains("`morpheus stream rebalance`, which ops started on laptop"),
        "{holder}"
    );
}
