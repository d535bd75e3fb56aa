//! Run history of NimsForest on this node: the readiness of the current run and the failures of previous ones. This
//! module does no I/O. The caller supplies events and times.

use std::time::{Duration, Instant};

use forest_basics::engine_exit::LastEngineExit;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::time::doubling_delay;
use forest_core::health::NimsforestStartResult;
use forest_jetstream::error::NatsResult;

use crate::node::nimsforest::startup::NimsforestStartupState;

/// Time for which a NimsForest process must be healthy before earlier failures are forgotten.
const FAILURE_RESET_DELAY: Duration = Duration::from_secs(60);
/// Number of consecutive NimsForest failures that counts as a crash loop. The next run must then be healthy for
/// [`CRASH_LOOP_READY_DELAY`] before it is reported as ready.
const CRASH_LOOP_THRESHOLD: u32 = 3;
const CRASH_LOOP_READY_DELAY: Duration = Duration::from_secs(10);
/// Number of restarts if NimsForest's configured components fail to start. After that it keeps running without them.
const MAX_PARTIAL_START_RETRIES: u32 = 3;
/// Number of consecutive failed runs after which the start counts as failed, although it is still retried. Fewer occur on
/// busy machines, and after one more the node hands NimsForest over.
const FAILED_START_THRESHOLD: u32 = 5;
const INITIAL_RESTART_DELAY: Duration = Duration::from_secs(1);
const MAX_RESTART_DELAY: Duration = Duration::from_secs(60);

/// What a probe has found out about the NimsForest application.
#[derive(Debug, Clone, PartialEq)]
pub enum NimsforestApplicationProbeResult {
    /// The result of a request to its management API.
    Api(NatsResult<()>),
    /// The process keeps running, but its binary lacks the log line that ends the start of the tested version.
    UnrecognizedBinary,
}

/// The current and previous runs of NimsForest.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NimsforestRunHistory {
    /// The current run of the NimsForest process.
    current: Option<SupervisedNimsforestRun>,
    /// Pid of the last NimsForest process that exited.
    last_exited_pid: Option<u32>,
    /// Whether that process had become operational, so that its last lines may be those of a sender.
    pub was_last_run_operational: bool,
    /// Number of consecutive failed NimsForest runs, which exited with an error or stopped before becoming ready.
    /// SIGKILL does not count.
    pub failures: u32,
    /// Number of partial starts that have ended since the last complete start.
    partial_starts: u32,
    /// Time and cause of NimsForest's last exit.
    pub last_exit: Option<(Instant, Fault)>,
}

#[derive(Debug, Clone, PartialEq)]
struct SupervisedNimsforestRun {
    pid: u32,
    started_at: Instant,
    startup: NimsforestStartupState,
    /// Latest result of probing NimsForest's management API, or `None` if it has not been probed yet.
    health: Option<NatsResult<()>>,
    ready_since: Option<Instant>,
    /// Whether the process counts as operational because it cannot report that it is.
    is_unrecognized: bool,
}

impl NimsforestRunHistory {
    /// Returns the pid of the running NimsForest, if there is one.
    pub fn pid(&self) -> Option<u32> {
        self.current.as_ref().map(|run| run.pid)
    }

    /// Returns the pid of the running NimsForest if it may receive messages: it is operational, and is not about to be
    /// restarted because of a partial start.
    pub fn serving_pid(&self) -> Option<u32> {
        let run = self.current.as_ref()?;
        if !run.startup.operational || self.partial_start_to_retry().is_some() {
            return None;
        }
        Some(run.pid)
    }

    /// Returns how the start has ended, or `None` while a process is starting or a retry is likely to help.
    pub fn start_result(&self) -> Option<NimsforestStartResult> {
        let error = match &self.current {
            Some(run) if self.serving_pid().is_some() => run.startup.load_error.clone(),
            None if self.failures >= FAILED_START_THRESHOLD => {
                Some(self.last_exit.as_ref()?.1.message.clone())
            }
            _ => return None,
        };
        Some(NimsforestStartResult { error })
    }

    /// Quotes the log line that reports a partial start, if the current process should be restarted because of it.
    pub fn partial_start_to_retry(&self) -> Option<&str> {
        if self.partial_starts >= MAX_PARTIAL_START_RETRIES {
            return None;
        }
        self.startup()?.runtime_failure.as_deref()
    }

    /// Returns whether the current process runs without the components of its `forest.yaml`, which have failed to start.
    pub fn is_partial_start(&self) -> bool {
        self.startup().is_some_and(|startup| startup.runtime_failure.is_some())
    }

    /// Ends the retries if the current run is a partial start. A previous agent may have given the process work, which
    /// a retry would lose.
    pub fn keep_partial_start(&mut self) {
        if self.partial_start_to_retry().is_some() {
            self.partial_starts = MAX_PARTIAL_START_RETRIES;
        }
    }

    /// Returns whether `pid` is the current NimsForest process or the last one that exited.
    pub fn has_pid(&self, pid: u32) -> bool {
        self.pid() == Some(pid) || self.last_exited_pid == Some(pid)
    }

    /// Returns the startup state that the current NimsForest process has logged.
    pub fn startup(&self) -> Option<&NimsforestStartupState> {
        self.current.as_ref().map(|run| &run.startup)
    }

    /// Returns the time since this agent first saw the current NimsForest process.
    pub fn uptime(&self, now: Instant) -> Duration {
        self.current.as_ref().map_or(Duration::ZERO, |run| now.saturating_duration_since(run.started_at))
    }

    /// Records that the NimsForest process `pid` is running and has logged the startup state `startup`.
    pub fn record_running(&mut self, pid: u32, startup: NimsforestStartupState, now: Instant) {
        if startup.operational && startup.runtime_failure.is_none() {
            self.partial_starts = 0;
        }
        match &mut self.current {
            Some(run) if run.pid == pid && run.is_unrecognized => {}
            Some(run) if run.pid == pid => run.startup = startup,
            run => {
                *run = Some(SupervisedNimsforestRun {
                    pid,
                    started_at: now,
                    startup,
                    health: None,
                    ready_since: None,
                    is_unrecognized: false,
                });
            }
        }
        self.update_readiness(now);
    }

    /// Records the result of probing the application in the process `pid`. An unrecognized version counts as
    /// operational, because restarting it would not make it log the expected line.
    pub fn record_probe(&mut self, pid: u32, result: NimsforestApplicationProbeResult, now: Instant) {
        if let Some(run) = self.current.as_mut().filter(|run| run.pid == pid) {
            match result {
                NimsforestApplicationProbeResult::Api(result) => run.health = Some(result),
                NimsforestApplicationProbeResult::UnrecognizedBinary => {
                    run.is_unrecognized = true;
                    run.startup.operational = true;
                }
            }
        }
        self.update_readiness(now);
    }

    /// Returns a warning if the current process is a version of NimsForest whose start the agent cannot follow.
    pub fn unrecognized_version_fault(&self) -> Option<Fault> {
        if !self.current.as_ref()?.is_unrecognized {
            return None;
        }

        let message = "this version of NimsForest does not log the end of its start, so the agent assumes that it works";
        Some(Fault::new(Reason::NimsforestUntestedVersion, message).mark_public())
    }

    /// Records that the current NimsForest process has exited with the cause `fault`.
    pub fn record_exit(&mut self, exit: Option<&LastEngineExit>, fault: Fault, now: Instant) {
        let Some(run) = self.current.take() else { return };
        self.last_exited_pid = Some(run.pid);
        self.was_last_run_operational = run.startup.operational;
        if run.startup.runtime_failure.is_some() {
            self.partial_starts = self.partial_starts.saturating_add(1);
        }
        let killed = exit.is_some_and(|exit| exit.signal == Some(9));
        let has_failed = exit.is_some_and(|exit| exit.code != Some(0) && !killed);
        if has_failed || (run.ready_since.is_none() && !killed) {
            self.failures = self.failures.saturating_add(1);
        }
        self.last_exit = Some((now, fault));
    }

    fn update_readiness(&mut self, now: Instant) {
        let Some(run) = &mut self.current else { return };
        if run.not_ready_cause().is_some() {
            run.ready_since = None;
            return;
        }
        let since = *run.ready_since.get_or_insert(now);
        if now.saturating_duration_since(since) >= FAILURE_RESET_DELAY {
            self.failures = 0;
            self.last_exit = None;
        }
    }

    /// Returns why the current NimsForest process is not ready. Returns `None` if it is ready or NimsForest is not
    /// running.
    pub fn not_ready_fault(&self, now: Instant) -> Option<Fault> {
        let run = self.current.as_ref()?;
        let is_stable = run
            .ready_since
            .is_some_and(|since| now.saturating_duration_since(since) >= CRASH_LOOP_READY_DELAY);
        let cause = match run.not_ready_cause() {
            Some(cause) => cause,
            None if self.failures >= CRASH_LOOP_THRESHOLD && !is_stable => {
                format!("NimsForest must stay up longer after {} consecutive failed runs", self.failures)
            }
            None => return None,
        };

        let fault = Fault::new(
            Reason::NimsforestNotReady,
            format!("NimsForest (pid {}) is not ready: {cause}", run.pid),
        );
        Some(fault.with_public_message("NimsForest is running but not ready"))
    }

    /// Returns the earliest time for NimsForest's next start, or `None` for no delay. The first failure causes no
    /// delay, and further ones back off exponentially.
    pub fn next_start_at(&self) -> Option<Instant> {
        let (at, _) = self.last_exit.as_ref()?;
        Some(*at + doubling_delay(INITIAL_RESTART_DELAY, self.failures.checked_sub(2)?, MAX_RESTART_DELAY))
    }
}

impl SupervisedNimsforestRun {
    fn not_ready_cause(&self) -> Option<String> {
        match (&self.startup, &self.health) {
            (NimsforestStartupState { runtime_failure: Some(line), .. }, _) => {
                Some(format!("the runtime configured in forest.yaml failed to start; {line}"))
            }
            (NimsforestStartupState { operational: false, .. }, _) => {
                Some("the NimsForest application is not fully operational yet".to_owned())
            }
            (NimsforestStartupState { api_address: Some(_), .. }, None) => {
                Some("NimsForest's management API has not been probed yet".to_owned())
            }
            (NimsforestStartupState { api_address: Some(_), .. }, Some(Err(cause))) => {
                Some(format!("NimsForest's management API is not responding: {cause}"))
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use forest_jetstream::error::NatsServerRequestError;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn operational() -> NimsforestStartupState {
        NimsforestStartupState {
            operational: true,
            api_address: "127.0.0.1:8080".parse().ok(),
            ..NimsforestStartupState::default()
        }
    }

    fn exit(code: Option<i32>, signal: Option<i32>) -> LastEngineExit {
        LastEngineExit { code, signal, time: String::new() }
    }

    fn fault() -> Fault {
        Fault::new(Reason::EngineExited, "process exited")
    }

    #[test]
    fn nimsforest_app_is_ready_once_it_logs_operational_and_its_health_endpoint_responds() {
        let mut history = NimsforestRunHistory::default();
        let now = Instant::now();
        history.record_running(7, NimsforestStartupState::default(), now);
        assert!(
            history.not_ready_fault(now).is_some_and(|fault| fault.message.contains("not fully operational"))
        );
        history.record_running(7, operational(), now);
        assert!(history.not_ready_fault(now).is_some_and(|fault| fault.message.contains("not been probed")));
        history.record_probe(8, NimsforestApplicationProbeResult::Api(Ok(())), now);
        history.record_probe(
            7,
            NimsforestApplicationProbeResult::Api(Err(NatsServerRequestError::new("/health", "refused"))),
            now,
        );
        assert!(history.not_ready_fault(now).is_some_and(|fault| fault.message.contains("refused")));
        history.record_probe(7, NimsforestApplicationProbeResult::Api(Ok(())), now);
        assert_eq!(history.not_ready_fault(now), None);
        let partly_failed =
            NimsforestStartupState { runtime_failure: Some("⚠️".to_owned()), ..operational() };
        history.record_running(7, partly_failed, now);
        assert!(history.not_ready_fault(now).is_some_and(|fault| fault.message.contains("failed to start")));
    }

    #[test]
    fn unrecognized_version_counts_as_operational_with_a_warning_for_the_rest_of_its_run() {
        let mut history = NimsforestRunHistory::default();
        let now = Instant::now();
        history.record_running(7, NimsforestStartupState::default(), now);
        history.record_probe(7, NimsforestApplicationProbeResult::UnrecognizedBinary, now);
        history.record_running(7, NimsforestStartupState::default(), now);
        assert_eq!(history.not_ready_fault(now), None);
        assert_eq!(history.unrecognized_version_fault().unwrap().reason, Reason::NimsforestUntestedVersion);
        history.record_running(8, NimsforestStartupState::default(), now);
        assert!(history.not_ready_fault(now).is_some() && history.unrecognized_version_fault().is_none());
    }

    #[test]
    fn nimsforest_receives_messages_only_once_it_is_operational_and_will_keep_running() {
        let partial = NimsforestStartupState { runtime_failure: Some("failed".to_owned()), ..operational() };
        for (startup, partial_starts, expected) in [
            (NimsforestStartupState::default(), 0, None),
            (operational(), 0, Some(7)),
            (partial.clone(), 0, None),
            (partial, MAX_PARTIAL_START_RETRIES, Some(7)),
        ] {
            let mut history = NimsforestRunHistory { partial_starts, ..NimsforestRunHistory::default() };
            history.record_running(7, startup, Instant::now());
            assert_eq!(history.serving_pid(), expected, "{history:?}");
        }
    }

    #[test]
    fn nimsforest_app_restarts_immediately_after_a_kill_and_backs_off_after_failures() {
        let mut history = NimsforestRunHistory::default();
        let mut now = Instant::now();
        for _ in 0..20 {
            history.record_running(
                7,
                NimsforestStartupState { operational: true, ..NimsforestStartupState::default() },
                now,
            );
            assert_eq!(history.not_ready_fault(now), None);
            history.record_exit(Some(&exit(None, Some(9))), fault(), now);
            history.record_running(
                8,
                NimsforestStartupState { operational: true, ..NimsforestStartupState::default() },
                now,
            );
            history.record_exit(Some(&exit(Some(0), None)), fault(), now);
            assert_eq!((history.failures, history.next_start_at()), (0, None));
        }
        let mut waits = Vec::new();
        for _ in 0..9 {
            history.record_running(9, NimsforestStartupState::default(), now);
            history.record_exit(Some(&exit(Some(1), None)), fault(), now);
            assert!(history.has_pid(9) && !history.has_pid(8));
            waits.push(history.next_start_at().map_or(0, |start_at| (start_at - now).as_secs()));
        }
        assert_eq!(waits, [0, 1, 2, 4, 8, 16, 32, 60, 60]);
        // After a crash loop, a run counts as ready only after a delay. The failures are forgotten once it stays
        // healthy.
        history.record_running(
            10,
            NimsforestStartupState { operational: true, ..NimsforestStartupState::default() },
            now,
        );
        assert!(history.not_ready_fault(now).is_some());
        now += CRASH_LOOP_READY_DELAY;
        assert_eq!(history.not_ready_fault(now), None);
        now += FAILURE_RESET_DELAY + SECOND;
        history.record_running(
            10,
            NimsforestStartupState { operational: true, ..NimsforestStartupState::default() },
            now,
        );
        assert_eq!((history.failures, history.last_exit.as_ref()), (0, None));
    }

    #[test]
    fn partial_start_is_retried_after_other_failures_and_after_a_complete_start() {
        let now = Instant::now();
        let partial = NimsforestStartupState { runtime_failure: Some("failed".to_owned()), ..operational() };
        let mut history = NimsforestRunHistory::default();
        for pid in 0..MAX_PARTIAL_START_RETRIES {
            history.record_running(pid, NimsforestStartupState::default(), now);
            history.record_exit(Some(&exit(Some(1), None)), fault(), now);
        }
        history.record_running(7, partial.clone(), now);
        assert_eq!(history.partial_start_to_retry(), Some("failed"));
        history.keep_partial_start();
        assert_eq!(history.serving_pid(), Some(7));
        history.record_running(8, operational(), now);
        history.record_running(9, partial, now);
        assert_eq!(history.partial_start_to_retry(), Some("failed"));
    }
}
