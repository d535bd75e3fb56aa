//! Tests of the log tailer on real files, mostly polled manually.

use std::fs::OpenOptions;
use std::io::Write;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use forest_basics::redact::Redactor;

use super::file::LogFileReadCursor;
use super::tailer::LogTailer;
use super::*;
use crate::supervisor::limits::ChildLogLimits;

/// Fixture: a log in a temporary directory, and the lines forwarded from it.
struct LogFixture {
    dir: tempfile::TempDir,
    limits: ChildLogLimits,
    redactor: Redactor,
    forwarded: Arc<Mutex<Vec<String>>>,
}

impl LogFixture {
    fn new(change: impl FnOnce(&mut ChildLogLimits)) -> Self {
        let mut limits = ChildLogLimits::default();
        change(&mut limits);
        Self {
            dir: tempfile::tempdir().unwrap(),
            limits,
            redactor: Redactor::default(),
            forwarded: Arc::default(),
        }
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("engine.log")
    }

    fn tailer(&self) -> (LogTailer, watch::Receiver<ChildProcessLogSummary>) {
        let (sender, state) = watch::channel(ChildProcessLogSummary::default());
        let forwarded = Arc::clone(&self.forwarded);
        let sink: LineSink = Box::new(move |line| forwarded.lock().unwrap().push(line.to_owned()));
        let file = LogFileReadCursor::open(&self.path()).unwrap();
        let mut tailer = LogTailer::new(
            file,
            self.limits.clone(),
            ChildLogFilter { classify, redactor: self.redactor.clone(), ..ChildLogFilter::default() },
            sink,
            sender,
        );
        tailer.refill_tail().unwrap();
        (tailer, state)
    }

    fn open_as_child(&self) -> std::fs::File {
        OpenOptions::new().append(true).create(true).open(self.path()).unwrap()
    }

    fn forwarded(&self) -> Vec<String> {
        std::mem::take(&mut self.forwarded.lock().unwrap())
    }

    fn bytes_on_disk(&self) -> u64 {
        let entries = std::fs::read_dir(self.dir.path()).unwrap();
        entries.map(|entry| entry.unwrap().metadata().unwrap().len()).sum()
    }
}

fn classify(line: &str) -> ChildLogLineRetentionClass {
    match line {
        "run start" | "run ready" => ChildLogLineRetentionClass::Significant,
        "run warning" => ChildLogLineRetentionClass::Warning,
        "run recurring" => ChildLogLineRetentionClass::Recurring("problem"),
        _ => ChildLogLineRetentionClass::Ordinary,
    }
}

#[test]
fn significant_lines_survive_a_new_tailer_after_the_log_was_rotated() {
    let fixture = LogFixture::new(|limits| limits.max_file_bytes = 1000);
    let (mut tailer, _state) = fixture.tailer();
    let mut child = fixture.open_as_child();
    writeln!(child, "run start\nrun warning\n{}", "ordinary\n".repeat(200)).unwrap();
    tailer.poll().unwrap();
    writeln!(child, "run ready").unwrap();
    tailer.poll().unwrap();
    tailer.save_position().unwrap();
    assert_eq!(std::fs::read_to_string(fixture.path()).unwrap(), "run ready\n");

    let (mut tailer, state) = fixture.tailer();
    tailer.poll().unwrap();
    assert_eq!(raw_lines(&state), ["run start", "run warning", "run ready"]);
}

fn raw_lines(state: &watch::Receiver<ChildProcessLogSummary>) -> Vec<String> {
    state.borrow().run_log.lines.iter().map(|line| line.raw.clone()).collect()
}

#[test]
fn first_significant_lines_are_retained_until_the_process_exits() {
    let fixture = LogFixture::new(|_| ());
    let (mut tailer, state) = fixture.tailer();
    write!(fixture.open_as_child(), "run ready\n{}", "run start\n".repeat(100)).unwrap();
    tailer.poll().unwrap();
    assert_eq!((raw_lines(&state).len(), &*raw_lines(&state)[0]), (32, "run ready"));

    tailer.drain_after_exit().unwrap();

    let (mut next_tailer, next_state) = fixture.tailer();
    next_tailer.poll().unwrap();
    for state in [state, next_state] {
        assert_eq!(
            state.borrow().run_log,
            RetainedRunLog { covers_start: true, ..RetainedRunLog::default() }
        );
    }
}

#[test]
fn line_is_classified_before_redaction_and_shown_after_it() {
    let fixture = LogFixture::new(|_| ());
    fixture.redactor.add_secrets(&["warning".into()]);
    let (mut tailer, state) = fixture.tailer();
    writeln!(fixture.open_as_child(), "run warning").unwrap();
    tailer.poll().unwrap();
    assert_eq!(raw_lines(&state), ["run warning"]);
    assert_eq!(fixture.forwarded(), ["run ***"]);
    assert!(!format!("{:?}", *state.borrow()).contains("warning"));
}

#[test]
fn many_warnings_leave_room_for_a_significant_line() {
    let fixture = LogFixture::new(|_| ());
    let (mut tailer, state) = fixture.tailer();
    writeln!(fixture.open_as_child(), "run start\n{}run ready", "run warning\n".repeat(100)).unwrap();
    tailer.poll().unwrap();
    assert_eq!(raw_lines(&state).last().unwrap(), "run ready");
}

#[test]
fn recurring_line_is_retained_only_for_the_hold_time() {
    for (hold_time, expected) in [
        (Duration::from_secs(3600), &["run start", "run recurring"][..]),
        (Duration::ZERO, &["run start"][..]),
    ] {
        let fixture = LogFixture::new(|limits| limits.flood_hold_time = hold_time);
        let (mut tailer, state) = fixture.tailer();
        writeln!(fixture.open_as_child(), "run start\nrun recurring\nrun recurring").unwrap();
        tailer.poll().unwrap();
        assert_eq!(raw_lines(&state), expected);
    }
}

#[test]
fn new_log_tailer_resumes_at_the_saved_file_position() {
    let fixture = LogFixture::new(|limits| limits.tail_lines = 2);
    let (mut tailer, state) = fixture.tailer();
    let mut child = fixture.open_as_child();
    write!(child, "one\ntwo\nthr").unwrap();
    tailer.poll().unwrap();
    assert_eq!(fixture.forwarded(), ["one", "two"]);
    assert_eq!(state.borrow().tail, ["one", "two"]);
    tailer.save_position().unwrap();
    drop(tailer);

    write!(child, "ee\nfour\n").unwrap();
    let (mut tailer, state) = fixture.tailer();
    tailer.poll().unwrap();
    assert_eq!(fixture.forwarded(), ["three", "four"]);
    assert_eq!(state.borrow().tail, ["three", "four"]);
    tailer.save_position().unwrap();

    let (mut tailer, state) = fixture.tailer();
    tailer.poll().unwrap();
    assert_eq!(fixture.forwarded(), [""; 0]);
    assert_eq!(state.borrow().tail, ["three", "four"], "the tail is refilled from the file");
}

#[test]
fn log_tailer_starts_at_the_end_of_the_file_without_a_saved_position() {
    let fixture = LogFixture::new(|_| ());
    writeln!(fixture.open_as_child(), "old").unwrap();
    let (mut tailer, state) = fixture.tailer();
    tailer.poll().unwrap();
    assert_eq!(fixture.forwarded(), [""; 0]);
    assert_eq!(state.borrow().tail, ["old"]);
}

#[test]
fn unterminated_last_log_line_is_emitted_when_the_child_process_exits() {
    let fixture = LogFixture::new(|_| ());
    let (mut tailer, state) = fixture.tailer();
    write!(fixture.open_as_child(), "panic: \x1b[1mbad\x1b[0m").unwrap();
    tailer.poll().unwrap();
    assert_eq!(state.borrow().tail, [""; 0]);
    tailer.drain_after_exit().unwrap();
    assert_eq!(state.borrow().tail, ["panic: \\u{1b}[1mbad\\u{1b}[0m"]);
}

#[test]
fn log_rotation_loses_no_lines_while_the_child_process_holds_the_file_open() {
    let fixture = LogFixture::new(|limits| {
        limits.max_file_bytes = 1000;
        limits.lines_per_second = 10_000;
    });
    let (mut tailer, _state) = fixture.tailer();
    let mut child = fixture.open_as_child();
    for n in 0..1000 {
        writeln!(child, "line {n:04}").unwrap();
        if n % 7 == 0 {
            tailer.poll().unwrap();
        }
    }
    tailer.poll().unwrap();
    let expected: Vec<_> = (0..1000).map(|n| format!("line {n:04}")).collect();
    assert_eq!(fixture.forwarded(), expected);
    assert!(fixture.bytes_on_disk() < 4 * 1250, "{}", fixture.bytes_on_disk());
    let old = std::fs::read_to_string(fixture.dir.path().join("engine.log.2")).unwrap();
    assert!(old.starts_with("line ") && old.ends_with('\n'), "{old}");
}

#[test]
fn log_flood_is_reported_rate_limited_and_bounded_on_disk() {
    let fixture = LogFixture::new(|limits| {
        limits.max_file_bytes = 100_000;
        limits.max_backlog_bytes = 200_000;
        limits.flood_bytes_per_second = 100_000;
    });
    let (mut tailer, state) = fixture.tailer();
    let mut child = fixture.open_as_child();
    let chunk = b"y\n".repeat(500_000);
    for _ in 0..20 {
        child.write_all(&chunk).unwrap();
        assert!(tailer.poll().unwrap() > 0);
        assert!(fixture.bytes_on_disk() <= 4 * 125_000, "{}", fixture.bytes_on_disk());
    }
    assert!(state.borrow().is_flooding);
    assert_eq!(state.borrow().tail.len(), 20);
    let forwarded = fixture.forwarded();
    assert!(forwarded.iter().filter(|line| *line == "y").count() < 20 * 500_000 / 100);
}

#[test]
fn log_tailer_truncates_an_overlong_line() {
    let fixture = LogFixture::new(|_| ());
    let (mut tailer, state) = fixture.tailer();
    let mut child = fixture.open_as_child();
    child.write_all(&[b'x'; 1 << 20]).unwrap();
    tailer.poll().unwrap();
    writeln!(child, "\nnext").unwrap();
    tailer.poll().unwrap();
    let lengths: Vec<_> = fixture.forwarded().iter().map(String::len).collect();
    assert_eq!(lengths, [4096, 4]);
    assert_eq!(state.borrow().tail[0].len(), 400);
}

#[test]
fn log_tailer_continues_after_the_file_is_truncated_deleted_or_replaced() {
    let fixture = LogFixture::new(|_| ());
    let (mut tailer, _state) = fixture.tailer();
    let mut child = fixture.open_as_child();
    writeln!(child, "a long first line").unwrap();
    tailer.poll().unwrap();
    child.set_len(0).unwrap();
    writeln!(child, "cut").unwrap();
    tailer.poll().unwrap();
    std::fs::remove_file(fixture.path()).unwrap();
    writeln!(child, "still the deleted file").unwrap();
    tailer.poll().unwrap();
    writeln!(fixture.open_as_child(), "another").unwrap();
    tailer.poll().unwrap();
    tailer.poll().unwrap();
    let expected = ["a long first line", "cut", "still the deleted file", "another"];
    assert_eq!(fixture.forwarded(), expected);
}

#[tokio::test]
async fn tailing_starts_once_an_unopenable_log_can_be_opened() {
    let fixture = LogFixture::new(|limits| limits.poll_interval = Duration::from_millis(5));
    let dir = fixture.dir.path().join("later");
    std::fs::write(&dir, "a file, not a directory").unwrap();
    let limits = fixture.limits.clone();
    let sink = tracing_sink("engine", |_| Level::INFO);
    let log =
        LogThread::start().unwrap().tail(dir.join("engine.log"), limits, ChildLogFilter::default(), sink);
    log.drain_after_exit().await;
    std::fs::remove_file(&dir).unwrap();
    log.sync().await;
    // The log thread also creates the directory.
    let try_open = || OpenOptions::new().append(true).open(dir.join("engine.log")).ok();
    let mut child = loop {
        if let Some(child) = try_open() {
            break child;
        }
        log.sync().await;
    };
    log.sync().await;
    let mut state = log.state();
    writeln!(child, "here").unwrap();
    let wait = state.wait_for(|state| state.tail == ["here"]);
    tokio::time::timeout(Duration::from_secs(60), wait).await.unwrap().unwrap();
    log.close().await;
    assert!(dir.join("engine.position").exists());
}

#[tokio::test]
async fn panic_while_tailing_one_log_file_does_not_affect_tailing_the_others() {
    let fixture = LogFixture::new(|_| ());
    let log_thread = LogThread::start().unwrap();
    let tail = |name: &str, sink: LineSink| {
        log_thread.tail(
            fixture.dir.path().join(name),
            fixture.limits.clone(),
            ChildLogFilter::default(),
            sink,
        )
    };
    let bad = tail("bad.log", Box::new(|line| panic!("{line}")));
    let good = tail("good.log", tracing_sink("good", |_| Level::INFO));
    for (log, name) in [(&bad, "bad.log"), (&good, "good.log")] {
        log.sync().await;
        let mut child = OpenOptions::new().append(true).open(fixture.dir.path().join(name)).unwrap();
        writeln!(child, "here").unwrap();
        log.sync().await;
    }
    assert_eq!(good.state().borrow().tail, ["here"]);
}
