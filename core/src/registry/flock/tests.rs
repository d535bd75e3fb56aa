use jiff::Timestamp;

use super::*;
use crate::testing::VirtualClock;

fn opener(path: PathBuf) -> impl FnOnce() -> io::Result<File> {
    move || OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)
}

/// Acquires the lock, retrying while it is held. A child that another test is spawning has a copy of the holder's
/// descriptor until its exec.
fn acquired(path: &Path) -> InstanceLock {
    for _ in 0..60_000 {
        match InstanceLock::acquire(path) {
            Err(InstanceError::Held { .. }) => SystemClock.sleep(Duration::from_millis(1)),
            taken => return taken.unwrap(),
        }
    }
    panic!("{} was not released", path.display());
}

#[test]
fn second_acquire_reports_the_pid_of_the_holder() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("agent.lock");
    let first = InstanceLock::acquire(&path).unwrap();
    let err = InstanceLock::acquire(&path).unwrap_err();
    assert!(matches!(err, InstanceError::Held { pid: Some(pid), .. } if pid == std::process::id()), "{err}");
    drop(first);
    acquired(&path);
}

#[test]
fn acquire_waits_when_the_recorded_holder_is_dead() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("agent.lock");
    let mut held = InstanceLock::acquire(&path).unwrap();
    sign(&mut held.file, &format!("{}\n", i32::MAX));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            SystemClock.sleep(Duration::from_millis(50));
            drop(held);
        });
        InstanceLock::acquire(&path).unwrap();
    });
}

#[test]
fn duplicated_descriptor_keeps_the_lock() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("agent.lock");
    let first = InstanceLock::acquire(&path).unwrap();
    let copy = same_file(&first.file, &path).unwrap().expect("the descriptor refers to the lock file");
    drop(first);
    InstanceLock::acquire(&path).unwrap_err();
    let again = InstanceLock::lock(copy, &path).unwrap();
    assert!(same_file(File::open("/dev/null").unwrap(), &path).unwrap().is_none());
    drop(again);
    acquired(&path);
}

#[test]
fn queue_is_bypassed_for_a_while_after_a_timeout() {
    let dir = tempfile::tempdir().unwrap();
    let (local, share) = (dir.path().join("local"), dir.path().join("share"));
    let (clock, limits) = (VirtualClock::new(Timestamp::UNIX_EPOCH), Limits::default());
    let queue = Queue::new(local.clone());
    let stand = |queue: &Queue| queue.stand(opener(share.clone()), &clock, &limits, "me", &mut || false);

    let turn = stand(&Queue::new(local)).expect("the queue is free");
    let mut looks = 0..3;
    let settled = &mut || looks.next().is_none();
    assert!(queue.stand(opener(share.clone()), &clock, &limits, "me", settled).is_none());
    assert!(clock.boottime() < Duration::from_secs(1), "a cancelled wait returns immediately");
    assert!(stand(&queue).is_none());
    assert!(clock.boottime() >= limits.queue_wait);
    drop(turn);
    assert!(stand(&queue).is_none(), "the queue is bypassed after a timeout");
    clock.advance(limits.queue_out);
    assert!(stand(&queue).is_some(), "the queue is used again after the bypass period");
}
