use jiff::Timestamp;

use super::*;
use crate::testing::VirtualClock;

fn opener(path: PathBuf) -> impl FnOnce() -> io::Result<File> {
    move || OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)
}

/// Acquires the single-instance lock, retrying while it is held. A child that another test is spawning has a copy of
/// the holder's descriptor until its exec.
fn acquire_with_retry(path: &Path) -> SingleInstanceLock {
    for _ in 0..60_000 {
        match SingleInstanceLock::acquire(path) {
            Err(SingleInstanceLockError::Held { .. }) => SystemClock.sleep(Duration::from_millis(1)),
            result => return result.unwrap(),
        }
    }
    panic!("{} was not released", path.display());
}

#[test]
fn acquiring_a_held_single_instance_lock_fails_with_the_pid_of_its_holder() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("agent.lock");
    let first = SingleInstanceLock::acquire(&path).unwrap();
    let err = SingleInstanceLock::acquire(&path).unwrap_err();
    assert!(
        matches!(err, SingleInstanceLockError::Held { pid: Some(pid), .. } if pid == std::process::id()),
        "{err}"
    );
    drop(first);
    acquire_with_retry(&path);
}

#[test]
fn single_instance_lock_is_awaited_when_the_pid_in_the_lock_file_is_dead() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("agent.lock");
    let mut lock = SingleInstanceLock::acquire(&path).unwrap();
    write_holder(&mut lock.file, &format!("{}\n", i32::MAX));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            SystemClock.sleep(Duration::from_millis(50));
            drop(lock);
        });
        SingleInstanceLock::acquire(&path).unwrap();
    });
}

#[test]
fn duplicated_file_descriptor_keeps_the_single_instance_lock_held() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("agent.lock");
    let first = SingleInstanceLock::acquire(&path).unwrap();
    let copy =
        duplicate_if_same_file(&first.file, &path).unwrap().expect("the descriptor refers to the lock file");
    drop(first);
    SingleInstanceLock::acquire(&path).unwrap_err();
    let relocked = SingleInstanceLock::lock(copy, &path).unwrap();
    assert!(duplicate_if_same_file(File::open("/dev/null").unwrap(), &path).unwrap().is_none());
    drop(relocked);
    acquire_with_retry(&path);
}

#[test]
fn flock_queue_of_registry_writers_is_bypassed_for_a_while_after_a_timeout() {
    let dir = tempfile::tempdir().unwrap();
    let local = dir.path().join("local");
    let share = dir.path().join("share");
    let clock = VirtualClock::new(Timestamp::UNIX_EPOCH);
    let timeouts = RegistryTimeouts::default();
    let queue = RegistryUpdateQueue::new(local.clone());
    let enqueue = |queue: &RegistryUpdateQueue| {
        queue.wait_for_head(opener(share.clone()), &clock, &timeouts, "me", &mut || false)
    };

    let guard = enqueue(&RegistryUpdateQueue::new(local)).expect("the queue is free");
    let mut polls = 0..3;
    let should_stop = &mut || polls.next().is_none();
    assert!(queue.wait_for_head(opener(share.clone()), &clock, &timeouts, "me", should_stop).is_none());
    assert!(clock.boottime() < Duration::from_secs(1), "a cancelled wait returns immediately");
    assert!(enqueue(&queue).is_none());
    assert!(clock.boottime() >= timeouts.queue_wait);
    drop(guard);
    assert!(enqueue(&queue).is_none(), "the queue is bypassed after a timeout");
    clock.advance(timeouts.queue_bypass);
    assert!(enqueue(&queue).is_some(), "the queue is used again after the bypass period");
}

#[test]
fn waiter_whose_work_the_holder_has_done_does_not_take_the_lock_that_it_has_freed() {
    let dir = tempfile::tempdir().unwrap();
    let clock = VirtualClock::new(Timestamp::UNIX_EPOCH);
    let queue = RegistryUpdateQueue::new(dir.path().join("local"));
    let enqueue = |should_stop: &mut dyn FnMut() -> bool| {
        let share = opener(dir.path().join("share"));
        queue.wait_for_head(share, &clock, &RegistryTimeouts::default(), "me", should_stop)
    };
    let mut holder = enqueue(&mut || false);

    // The holder leaves after the first poll, and the second finds the work done.
    let head = enqueue(&mut || holder.take().is_none());

    assert!(head.is_none());
}
