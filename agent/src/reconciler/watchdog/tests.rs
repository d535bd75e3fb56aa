//! Watchdog tests, for a single process and for a disk that keeps failing.

use proptest::prelude::*;

use super::*;

const HANG_TIMEOUT: Duration = Duration::from_secs(60);
const PID: u32 = 7;

fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

fn liveness(port_status: PortProbeResult) -> LivenessProbeResult {
    LivenessProbeResult {
        port_status,
        jetstream_available: (port_status == PortProbeResult::Responding).then_some(true),
    }
}

/// Returns a watchdog for a process that this agent started and that has responded once.
fn started_watchdog(timeout: Duration, at: Instant) -> ServerHangWatchdog {
    let mut watchdog = ServerHangWatchdog::new(timeout);
    watchdog.set_process(Some(PID), false);
    watchdog.record_probe(PID, liveness(PortProbeResult::Responding), at);
    watchdog.record_disk_space(FreeDiskSpaceLevel::Sufficient, at);
    watchdog
}

/// Records a series of probes with the same `result`, `interval` apart, and returns the kind of hang detected.
fn hang_after_probes(
    watchdog: &mut ServerHangWatchdog,
    from: Instant,
    probes: u32,
    interval: Duration,
    result: LivenessProbeResult,
) -> Option<NatsServerHangKind> {
    for probe_index in 1..=probes {
        watchdog.record_probe(PID, result, from + interval * probe_index);
    }
    watchdog.detect_hang(from + interval * probes).map(|hang| hang.kind)
}

#[test]
fn watchdog_declares_the_server_hung_after_a_minute_without_a_response() {
    let start = Instant::now();
    for port_status in [PortProbeResult::Unresponsive, PortProbeResult::Refused] {
        let mut watchdog = started_watchdog(HANG_TIMEOUT, start);
        assert_eq!(hang_after_probes(&mut watchdog, start, 12, secs(5), liveness(port_status)), None, "55 s");
        assert_eq!(
            hang_after_probes(&mut watchdog, start + secs(60), 1, secs(5), liveness(port_status)),
            Some(NatsServerHangKind::Unresponsive)
        );
        // A new process starts with no failed probes.
        watchdog.set_process(Some(PID + 1), false);
        assert_eq!(watchdog.detect_hang(start + secs(65)), None);
    }
    let mut disabled = started_watchdog(Duration::ZERO, start);
    assert_eq!(
        hang_after_probes(&mut disabled, start, 10_000, secs(5), liveness(PortProbeResult::Unresponsive)),
        None
    );
}

#[test]
fn watchdog_does_not_mistake_a_firewall_slow_start_or_wrong_port_for_a_hung_server() {
    let start = Instant::now();
    let mut watchdog = started_watchdog(HANG_TIMEOUT, start);
    assert_eq!(
        hang_after_probes(&mut watchdog, start, 10_000, secs(5), liveness(PortProbeResult::Unreachable)),
        None
    );
    // The process has never responded, so it is starting or listens on another port.
    for (port_status, adopted, probes) in [
        (PortProbeResult::Refused, false, 10_000),
        (PortProbeResult::Refused, true, 10_000),
        (PortProbeResult::Unresponsive, false, 100),
    ] {
        let mut watchdog = ServerHangWatchdog::new(HANG_TIMEOUT);
        watchdog.set_process(Some(PID), adopted);
        watchdog.record_disk_space(FreeDiskSpaceLevel::Sufficient, start);
        assert_eq!(
            hang_after_probes(&mut watchdog, start, probes, secs(5), liveness(port_status)),
            None,
            "{port_status:?}"
        );
    }
    // The server is loading its store. The monitoring port responds, but JetStream is not available yet.
    let mut watchdog = ServerHangWatchdog::new(HANG_TIMEOUT);
    watchdog.set_process(Some(PID), false);
    watchdog.record_disk_space(FreeDiskSpaceLevel::Sufficient, start);
    let loading =
        LivenessProbeResult { port_status: PortProbeResult::Responding, jetstream_available: Some(false) };
    assert_eq!(hang_after_probes(&mut watchdog, start, 10_000, secs(5), loading), None);
}

#[test]
fn watchdog_restarts_the_server_after_a_store_write_error_once_the_disk_has_space() {
    let start = Instant::now();
    let mut watchdog = ServerHangWatchdog::new(HANG_TIMEOUT);
    watchdog.set_process(Some(PID), false);
    watchdog.record_probe(PID, liveness(PortProbeResult::Responding), start);
    watchdog.record_disk_space(FreeDiskSpaceLevel::Sufficient, start);
    watchdog.record_write_failure(PID - 1, start);
    assert_eq!(watchdog.detect_hang(start + HANG_TIMEOUT), None, "the previous process failed");
    watchdog.record_disk_space(FreeDiskSpaceLevel::Full, start);
    watchdog.record_write_failure(PID, start);
    assert_eq!(watchdog.detect_hang(start + HANG_TIMEOUT), None, "the disk is still full");
    watchdog.record_disk_space(FreeDiskSpaceLevel::Low, start + HANG_TIMEOUT);
    assert_eq!(watchdog.detect_hang(start + HANG_TIMEOUT * 2), None);
    watchdog.record_disk_space(FreeDiskSpaceLevel::Sufficient, start + HANG_TIMEOUT * 2);
    assert_eq!(watchdog.detect_hang(start + HANG_TIMEOUT * 2), None, "the restart delay has not elapsed");
    let hang = watchdog.detect_hang(start + HANG_TIMEOUT * 2 + INITIAL_RESTART_DELAY).unwrap();
    assert_eq!(hang.kind, NatsServerHangKind::StoreFailed);
    assert_eq!(
        watchdog.detect_hang(start + HANG_TIMEOUT * 3),
        Some(hang),
        "the start time of the hang is stable"
    );
}

#[test]
fn server_that_cannot_reach_its_leader_is_restarted_at_most_twice() {
    let mut now = Instant::now();
    let mut watchdog = started_watchdog(HANG_TIMEOUT, now);
    let mut restarts = 0;
    for probe_index in 0..200 {
        now += secs(5);
        let pid = PID + restarts;
        watchdog.record_probe(pid, liveness(PortProbeResult::Responding), now);
        // A brief failure is tolerated.
        watchdog.record_api_reachable(pid, probe_index < 20 && probe_index % 4 == 0, now);
        if let Some(hang) = watchdog.detect_hang(now) {
            assert!(
                probe_index >= 28 && hang.kind == NatsServerHangKind::ApiUnreachable,
                "{probe_index}: {hang:?}"
            );
            restarts += 1;
            watchdog.set_process(Some(PID + restarts), false);
        }
    }
    assert_eq!(restarts, 2);
}

#[test]
fn watchdog_restarts_a_newly_started_server_sooner_if_it_cannot_reach_the_meta_leader() {
    let detected_at = |from: u64| {
        let start = Instant::now();
        let mut watchdog = started_watchdog(HANG_TIMEOUT, start);
        let mut is_hung_at = |second: u64| {
            let now = start + secs(second);
            watchdog.record_probe(PID, liveness(PortProbeResult::Responding), now);
            watchdog.record_api_reachable(PID, second < from, now);
            watchdog.detect_hang(now).is_some()
        };
        (0..200).find(|second| is_hung_at(*second))
    };
    assert_eq!((detected_at(0), detected_at(40), detected_at(100)), (Some(25), Some(65), Some(160)));
}

#[test]
fn watchdog_restarts_an_adopted_server_only_after_a_confirmed_write_failure() {
    let start = Instant::now();
    let mut watchdog = ServerHangWatchdog::new(HANG_TIMEOUT);
    watchdog.set_process(Some(PID), true);
    watchdog.record_probe(PID, liveness(PortProbeResult::Responding), start);
    watchdog.record_disk_space(FreeDiskSpaceLevel::Sufficient, start);
    assert_eq!(watchdog.detect_hang(start + HANG_TIMEOUT), None);
    watchdog.record_write_failure(PID, start + HANG_TIMEOUT);
    assert_eq!(watchdog.detect_hang(start + HANG_TIMEOUT * 2).unwrap().kind, NatsServerHangKind::StoreFailed);
}

#[test]
fn watchdog_restarts_the_server_only_a_limited_number_of_times_on_a_faulty_disk() {
    let start = Instant::now();
    let mut watchdog = ServerHangWatchdog::new(HANG_TIMEOUT);
    watchdog.record_disk_space(FreeDiskSpaceLevel::Sufficient, start);
    let mut restarts = 0;
    for run in 0..50 {
        let at = start + secs(3600) * run;
        watchdog.set_process(Some(PID + run), false);
        watchdog.record_write_failure(PID + run, at);
        restarts += u32::from(watchdog.detect_hang(at + secs(3599)).is_some());
    }
    assert_eq!(restarts, MAX_INEFFECTIVE_RESTARTS);
}

#[test]
fn watchdog_detects_that_jetstream_became_unavailable_even_without_a_logged_error() {
    let start = Instant::now();
    let jetstream_down =
        LivenessProbeResult { port_status: PortProbeResult::Responding, jetstream_available: Some(false) };
    let mut watchdog = started_watchdog(HANG_TIMEOUT, start);
    watchdog.record_disk_space(FreeDiskSpaceLevel::Full, start);
    assert_eq!(hang_after_probes(&mut watchdog, start, 60, secs(1), jetstream_down), None);
    assert!(watchdog.is_stuck_on_full_disk());
    watchdog.record_disk_space(FreeDiskSpaceLevel::Sufficient, start + secs(60));
    assert_eq!(
        watchdog.detect_hang(start + secs(70)).unwrap().kind,
        NatsServerHangKind::JetStreamUnavailable
    );
    // If the disk was never seen full, the long timeout applies.
    let mut watchdog = started_watchdog(HANG_TIMEOUT, start);
    assert_eq!(hang_after_probes(&mut watchdog, start, 60, secs(5), jetstream_down), None);
    assert_eq!(
        hang_after_probes(&mut watchdog, start + secs(300), 2, secs(5), jetstream_down),
        Some(NatsServerHangKind::JetStreamUnavailable)
    );
}

/// Generates probe results, each with the seconds since the previous probe.
fn probe_sequence() -> impl Strategy<Value = Vec<(PortProbeResult, u64)>> {
    let port_status = prop_oneof![
        1 => Just(PortProbeResult::Responding),
        4 => Just(PortProbeResult::Refused),
        4 => Just(PortProbeResult::Unreachable),
        20 => Just(PortProbeResult::Unresponsive),
    ];
    // A host may be suspended for days.
    let gap = prop_oneof![20 => 0u64..12, 1 => 0u64..1_000_000];
    proptest::collection::vec((port_status, gap), 1..80)
}

proptest! {
    /// However the clock jumps, a process is hung only after at least five consecutive failed probes whose gaps add up
    /// to the limit. Each gap counts for at most the maximum duration of a probe.
    #[test]
    fn time_the_host_was_suspended_does_not_count_towards_the_server_hang_timeout(probes in probe_sequence()) {
        let mut at = Instant::now();
        let timeout = secs(60);
        let mut watchdog = started_watchdog(timeout, at);
        let mut failed_gaps: Vec<u64> = Vec::new();
        for (port_status, gap) in probes {
            at += secs(gap);
            watchdog.record_probe(PID, liveness(port_status), at);
            if port_status == PortProbeResult::Responding { failed_gaps.clear() } else { failed_gaps.push(gap) }
            let failed_secs: u64 = failed_gaps.iter().skip(1).map(|gap| (*gap).min(MAX_PROBE_DURATION.as_secs())).sum();
            let is_hung = watchdog.detect_hang(at).is_some_and(|hang| hang.kind == NatsServerHangKind::Unresponsive);
            prop_assert!(!is_hung || (failed_gaps.len() >= 5 && failed_secs >= 60), "{failed_gaps:?}");
        }
    }

    /// A disk that fails again on every write causes a few dozen restarts a day at most, not one a minute.
    #[test]
    fn watchdog_backs_off_server_restarts_while_the_disk_keeps_failing(interval in 1u64..30) {
        let start = Instant::now();
        let mut watchdog = ServerHangWatchdog::new(HANG_TIMEOUT);
        let mut pid = PID;
        let mut restarts = 0;
        watchdog.set_process(Some(pid), false);
        watchdog.record_disk_space(FreeDiskSpaceLevel::Full, start);
        for second in (0..86_400).step_by(usize::try_from(interval).unwrap()) {
            let at = start + secs(second);
            watchdog.record_disk_space(FreeDiskSpaceLevel::Sufficient, at);
            watchdog.record_write_failure(pid, at);
            if watchdog.detect_hang(at).is_some() {
                watchdog.set_process(None, false);
                pid += 1;
                restarts += 1;
                watchdog.set_process(Some(pid), false);
                watchdog.record_disk_space(FreeDiskSpaceLevel::Full, at);
            }
        }
        prop_assert!((10..40).contains(&restarts), "{restarts}");
    }
}

#[test]
fn restart_delay_after_a_store_failure_doubles_up_to_an_hour() {
    for (restarts, delay) in [(0, 5), (1, 10), (2, 20), (9, 2560), (10, 3600), (u32::MAX, 3600)] {
        let start = Instant::now();
        let mut watchdog = started_watchdog(HANG_TIMEOUT, start);
        watchdog.restarts = restarts;
        watchdog.record_disk_space(FreeDiskSpaceLevel::Full, start);
        watchdog.record_disk_space(FreeDiskSpaceLevel::Sufficient, start);
        watchdog.record_write_failure(PID, start);

        assert!(watchdog.detect_hang(start + secs(delay - 1)).is_none(), "{restarts}");
        assert!(watchdog.detect_hang(start + secs(delay)).is_some(), "{restarts}");
    }
}
