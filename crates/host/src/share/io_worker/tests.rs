use super::*;

const LONG_TIMEOUT: Duration = Duration::from_secs(60);
const SHORT_TIMEOUT: Duration = Duration::from_millis(50);

/// Returns a job that blocks until the sender is used or dropped.
fn blocking_job() -> (mpsc::Sender<()>, impl FnOnce() -> u32 + Send + 'static) {
    let (release, gate) = mpsc::channel::<()>();
    let job = move || {
        let _ = gate.recv();
        1
    };
    (release, job)
}

#[tokio::test]
async fn io_worker_runs_jobs_sequentially_on_one_named_thread() {
    let worker = IoWorker::new("worker-test");
    let mut threads = Vec::new();
    for n in 0..3 {
        let job = move || (n, thread::current().id(), thread::current().name().map(str::to_owned));
        threads.push(worker.run("naming", LONG_TIMEOUT, job).await.unwrap());
    }
    assert_eq!(threads.iter().map(|it| it.0).collect::<Vec<_>>(), [0, 1, 2]);
    assert!(threads.iter().all(|it| it.1 == threads[0].1));
    assert_eq!(threads[0].2.as_deref(), Some("worker-test"));
}

#[tokio::test]
async fn waiting_for_the_io_worker_to_be_idle_ends_when_its_job_finishes_or_on_timeout() {
    let worker = IoWorker::new("worker-test");
    assert!(worker.wait_until_idle(Duration::ZERO).await);
    let (release, job) = blocking_job();
    let running = worker.run("running", LONG_TIMEOUT, job);
    tokio::pin!(running);
    assert!(futures::poll!(&mut running).is_pending());
    assert!(!worker.wait_until_idle(SHORT_TIMEOUT).await);
    drop(release);
    assert!(worker.wait_until_idle(LONG_TIMEOUT).await && worker.running.lock().is_none());
    assert_eq!(running.await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn io_worker_reports_a_hung_job_to_its_caller_and_fails_later_callers_immediately() {
    let worker = IoWorker::new("worker-test");
    let (release, job) = blocking_job();
    let start = Instant::now();
    let first = worker.run("reading the share", LONG_TIMEOUT, job).await.unwrap_err();
    assert!(
        matches!(&first, IoWorkerError::Hung { description, since } if description == "reading the share" && *since == start)
    );
    assert_eq!(start.elapsed().as_secs(), LONG_TIMEOUT.as_secs());
    assert_eq!(worker.running.lock().as_ref().map(|job| job.since), Some(start));

    for _ in 0..1000 {
        let next = worker.run("another", LONG_TIMEOUT, || 2).await.unwrap_err();
        assert!(
            matches!(next, IoWorkerError::Hung { description, since } if description == "reading the share" && since == start)
        );
    }
    assert_eq!(
        start.elapsed().as_secs(),
        LONG_TIMEOUT.as_secs(),
        "later callers should fail without waiting"
    );
    drop(release);
}

#[tokio::test]
async fn io_worker_drops_the_result_of_a_timed_out_job_and_accepts_jobs_again() {
    let worker = IoWorker::new("worker-test");
    let (release, job) = blocking_job();
    let dropped = Arc::new(());
    let held = Arc::clone(&dropped);
    let late = worker.run("late", SHORT_TIMEOUT, move || {
        job();
        held
    });
    assert!(matches!(late.await, Err(IoWorkerError::Hung { .. })));
    drop(release);
    // The job is overdue, so each call fails immediately until it has finished.
    let free = async {
        while worker.run("next", LONG_TIMEOUT, || 2).await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    timeout(LONG_TIMEOUT, free).await.expect("the worker should become free");
    assert_eq!(Arc::strong_count(&dropped), 1);
}

#[tokio::test(start_paused = true)]
async fn caller_queued_behind_a_slow_io_worker_job_times_out_at_its_own_deadline() {
    let worker = Arc::new(IoWorker::new("worker-test"));
    let (release, job) = blocking_job();
    let first = tokio::spawn({
        let worker = Arc::clone(&worker);
        async move { worker.run("slow", LONG_TIMEOUT, job).await }
    });
    tokio::task::yield_now().await;
    let start = Instant::now();
    let second = worker.run("quick", LONG_TIMEOUT / 2, || 2).await.unwrap_err();
    assert!(matches!(second, IoWorkerError::Hung { description, .. } if description == "slow"));
    assert_eq!(start.elapsed().as_secs(), (LONG_TIMEOUT / 2).as_secs());
    drop(release);
    first.abort();
}

#[tokio::test]
async fn all_queued_jobs_run_once_the_io_worker_is_free() {
    let worker = Arc::new(IoWorker::new("worker-test"));
    let (release, job) = blocking_job();
    let mut tasks = vec![tokio::spawn({
        let worker = Arc::clone(&worker);
        async move { worker.run("first", LONG_TIMEOUT, job).await.unwrap() }
    })];
    for n in 2..20 {
        let worker = Arc::clone(&worker);
        tasks.push(tokio::spawn(async move { worker.run("more", LONG_TIMEOUT, move || n).await.unwrap() }));
    }
    tokio::task::yield_now().await;
    drop(release);
    let mut sum = 0;
    for task in tasks {
        sum += task.await.unwrap();
    }
    assert_eq!(sum, (1..20).sum::<u32>());
}

#[tokio::test]
async fn io_worker_job_keeps_running_with_its_deadline_after_its_caller_is_cancelled() {
    let worker = IoWorker::new("worker-test");
    let (release, job) = blocking_job();
    {
        let call = worker.run("abandoned", SHORT_TIMEOUT, job);
        // The call is cancelled at its first await, or is already overdue on a loaded machine.
        let result = timeout(Duration::ZERO, call).await;
        assert!(!matches!(result, Ok(Ok(_))));
    }
    let next = worker.run("next", LONG_TIMEOUT, || 2).await.unwrap_err();
    assert!(matches!(next, IoWorkerError::Hung { description, .. } if description == "abandoned"));
    drop(release);
}

#[tokio::test]
async fn io_worker_reports_a_panicking_job_as_an_error_and_keeps_working() {
    let worker = IoWorker::new("worker-test");
    let err = worker.run("breaking", LONG_TIMEOUT, || -> u32 { panic!("bad {}", 7) }).await.unwrap_err();
    assert_eq!(err.to_string(), "breaking panicked: bad 7");
    assert_eq!(worker.run("next", LONG_TIMEOUT, || 3).await.unwrap(), 3);
}

#[tokio::test]
async fn dropping_the_io_worker_does_not_wait_for_its_blocked_job() {
    let worker = IoWorker::new("worker-test");
    let (release, job) = blocking_job();
    assert!(worker.run("stuck", SHORT_TIMEOUT, job).await.is_err());
    drop(worker);
    // The job is still blocked here, so a drop that waited for it would never have returned.
    release.send(()).unwrap();
}
