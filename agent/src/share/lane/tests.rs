use super::*;

const LONG: Duration = Duration::from_secs(60);
const SHORT: Duration = Duration::from_millis(50);

/// Returns a job that blocks until the sender is used or dropped.
fn blocked() -> (mpsc::Sender<()>, impl FnOnce() -> u32 + Send + 'static) {
    let (release, gate) = mpsc::channel::<()>();
    let job = move || {
        let _ = gate.recv();
        1
    };
    (release, job)
}

#[tokio::test]
async fn jobs_run_sequentially_on_one_named_thread() {
    let lane = Lane::new("worker-test");
    let mut threads = Vec::new();
    for n in 0..3 {
        let job = move || (n, thread::current().id(), thread::current().name().map(str::to_owned));
        threads.push(lane.run("naming", LONG, job).await.unwrap());
    }
    assert_eq!(threads.iter().map(|it| it.0).collect::<Vec<_>>(), [0, 1, 2]);
    assert!(threads.iter().all(|it| it.1 == threads[0].1));
    assert_eq!(threads[0].2.as_deref(), Some("worker-test"));
}

#[tokio::test]
async fn idle_waits_for_the_running_job_with_a_timeout() {
    let lane = Lane::new("worker-test");
    assert!(lane.idle(Duration::ZERO).await);
    let (release, job) = blocked();
    let running = lane.run("running", LONG, job);
    tokio::pin!(running);
    assert!(futures::poll!(&mut running).is_pending());
    assert!(!lane.idle(SHORT).await);
    drop(release);
    assert!(lane.idle(LONG).await && lock(&lane.running).is_none());
    assert_eq!(running.await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn overdue_job_is_reported_to_its_caller_and_immediately_to_later_callers() {
    let lane = Lane::new("worker-test");
    let (release, job) = blocked();
    let begun = Instant::now();
    let first = lane.run("reading the share", LONG, job).await.unwrap_err();
    assert!(
        matches!(&first, LaneError::Hung { what, since } if what == "reading the share" && *since == begun)
    );
    assert_eq!(begun.elapsed().as_secs(), LONG.as_secs());
    assert_eq!(lock(&lane.running).as_ref().map(|job| job.since), Some(begun));

    for _ in 0..1000 {
        let next = lane.run("another", LONG, || 2).await.unwrap_err();
        assert!(
            matches!(next, LaneError::Hung { what, since } if what == "reading the share" && since == begun)
        );
    }
    assert_eq!(begun.elapsed().as_secs(), LONG.as_secs(), "later callers should fail without waiting");
    drop(release);
}

#[tokio::test]
async fn late_result_is_dropped_and_the_worker_becomes_free() {
    let lane = Lane::new("worker-test");
    let (release, job) = blocked();
    let dropped = Arc::new(());
    let held = Arc::clone(&dropped);
    let late = lane.run("late", SHORT, move || {
        job();
        held
    });
    assert!(matches!(late.await, Err(LaneError::Hung { .. })));
    drop(release);
    // The job is overdue, so each call fails immediately until it has finished.
    let free = async {
        while lane.run("next", LONG, || 2).await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    timeout(LONG, free).await.expect("the worker should become free");
    assert_eq!(Arc::strong_count(&dropped), 1);
}

#[tokio::test(start_paused = true)]
async fn queued_caller_times_out_at_its_own_deadline() {
    let lane = Arc::new(Lane::new("worker-test"));
    let (release, job) = blocked();
    let first = tokio::spawn({
        let lane = Arc::clone(&lane);
        async move { lane.run("slow", LONG, job).await }
    });
    tokio::task::yield_now().await;
    let begun = Instant::now();
    let second = lane.run("quick", LONG / 2, || 2).await.unwrap_err();
    assert!(matches!(second, LaneError::Hung { what, .. } if what == "slow"));
    assert_eq!(begun.elapsed().as_secs(), (LONG / 2).as_secs());
    drop(release);
    first.abort();
}

#[tokio::test]
async fn all_queued_jobs_run_once_the_worker_is_free() {
    let lane = Arc::new(Lane::new("worker-test"));
    let (release, job) = blocked();
    let mut all = vec![tokio::spawn({
        let lane = Arc::clone(&lane);
        async move { lane.run("first", LONG, job).await.unwrap() }
    })];
    for n in 2..20 {
        let lane = Arc::clone(&lane);
        all.push(tokio::spawn(async move { lane.run("more", LONG, move || n).await.unwrap() }));
    }
    tokio::task::yield_now().await;
    drop(release);
    let mut sum = 0;
    for one in all {
        sum += one.await.unwrap();
    }
    assert_eq!(sum, (1..20).sum::<u32>());
}

#[tokio::test]
async fn job_of_a_cancelled_caller_keeps_running_with_its_deadline() {
    let lane = Lane::new("worker-test");
    let (release, job) = blocked();
    {
        let call = lane.run("abandoned", SHORT, job);
        // The call is cancelled at its first await, or is already overdue on a loaded machine.
        let gone = timeout(Duration::ZERO, call).await;
        assert!(!matches!(gone, Ok(Ok(_))));
    }
    let next = lane.run("next", LONG, || 2).await.unwrap_err();
    assert!(matches!(next, LaneError::Hung { what, .. } if what == "abandoned"));
    drop(release);
}

#[tokio::test]
async fn job_panic_is_reported_and_the_worker_survives() {
    let lane = Lane::new("worker-test");
    let err = lane.run("breaking", LONG, || -> u32 { panic!("bad {}", 7) }).await.unwrap_err();
    assert_eq!(err.to_string(), "breaking panicked: bad 7");
    assert_eq!(lane.run("next", LONG, || 3).await.unwrap(), 3);
}

#[tokio::test]
async fn dropping_the_worker_does_not_wait_for_its_job() {
    let lane = Lane::new("worker-test");
    let (release, job) = blocked();
    assert!(lane.run("stuck", SHORT, job).await.is_err());
    drop(lane);
    // The job is still blocked here, so a drop that waited for it would never have returned.
    release.send(()).unwrap();
}
