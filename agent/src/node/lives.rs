//! Run history of NimsForest on this node: the readiness of the current run and the failures of previous ones. This
//! module does no I/O. The caller supplies events and times.

use std::time::{Duration, Instant};

use forest_core::health::LastExit;
use forest_core::reason::Reason;

use crate::fault::Fault;
use crate::node::Said;

/// Time for which a run must be healthy before earlier failures are forgotten.
const PROVEN: Duration = Duration::from_secs(60);
/// Number of consecutive failures that counts as a crash loop. The next run must then be healthy for [`CALM`] before it
/// is reported as ready.
const LOOP: u32 = 3;
const CALM: Duration = Duration::from_secs(10);
const FIRST_WAIT: Duration = Duration::from_secs(1);
const LONGEST_WAIT: Duration = Duration::from_secs(60);

/// The current and previous runs of NimsForest.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Lives {
    /// The current run.
    life: Option<Life>,
    /// Pid of the last process that exited.
    buried: Option<u32>,
    /// Number of consecutive failed runs, which exited with an error or stopped before becoming ready. SIGKILL does not
    /// count.
    pub failures: u32,
    /// Time and cause of the last exit.
    pub last: Option<(Instant, Fault)>,
}

#[derive(Debug, Clone, PartialEq)]
struct Life {
    pid: u32,
    since: Instant,
    said: Said,
    /// Latest result of NimsForest's own `/health`, or `None` if it has not been probed yet.
    answers: Option<Result<(), String>>,
    ready_since: Option<Instant>,
}

impl Lives {
    /// Returns the pid of the running NimsForest, if there is one.
    pub fn pid(&self) -> Option<u32> {
        self.life.as_ref().map(|life| life.pid)
    }

    /// Returns whether `pid` is the current process or the last one that exited.
    pub fn knows(&self, pid: u32) -> bool {
        self.pid() == Some(pid) || self.buried == Some(pid)
    }

    /// Returns the startup state that the current run has logged.
    pub fn said(&self) -> Option<&Said> {
        self.life.as_ref().map(|life| &life.said)
    }

    /// Returns the time since this agent first saw the current run.
    pub fn lasts(&self, now: Instant) -> Duration {
        self.life.as_ref().map_or(Duration::ZERO, |life| now.saturating_duration_since(life.since))
    }

    /// Records that the process `pid` is running and has logged the startup state `startup`.
    pub fn lives(&mut self, pid: u32, said: Said, now: Instant) {
        match &mut self.life {
            Some(life) if life.pid == pid => life.said = said,
            life => *life = Some(Life { pid, since: now, said, answers: None, ready_since: None }),
        }
        self.judge(now);
    }

    /// Records the result of probing NimsForest's own `/health`.
    pub fn heard(&mut self, pid: u32, answer: Result<(), String>, now: Instant) {
        if let Some(life) = self.life.as_mut().filter(|life| life.pid == pid) {
            life.answers = Some(answer);
        }
        self.judge(now);
    }

    /// Records that the current run has exited with the cause `fault`.
    pub fn ended(&mut self, exit: Option<&LastExit>, fault: Fault, now: Instant) {
        let Some(life) = self.life.take() else { return };
        self.buried = Some(life.pid);
        let killed = exit.is_some_and(|exit| exit.signal == Some(9));
        let by_itself = exit.is_some_and(|exit| exit.code != Some(0) && !killed);
        if by_itself || (life.ready_since.is_none() && !killed) {
            self.failures = self.failures.saturating_add(1);
        }
        self.last = Some((now, fault));
    }

    fn judge(&mut self, now: Instant) {
        let Some(life) = &mut self.life else { return };
        if life.lacks().is_some() {
            life.ready_since = None;
            return;
        }
        let since = *life.ready_since.get_or_insert(now);
        if now.saturating_duration_since(since) >= PROVEN {
            (self.failures, self.last) = (0, None);
        }
    }

    /// Returns why the current run is not ready. Returns `None` if it is ready or NimsForest is not running.
    pub fn lacks(&self, now: Instant) -> Option<Fault> {
        let life = self.life.as_ref()?;
        let why = life.lacks().or_else(|| {
            let calm = life.ready_since.is_some_and(|since| now.saturating_duration_since(since) >= CALM);
            (self.failures >= LOOP && !calm)
                .then(|| format!("it must stay up longer after {} consecutive failed runs", self.failures))
        })?;
        let fault =
            Fault::new(Reason::NimsforestNotReady, format!("NimsForest (pid {}) is not ready: {why}", life.pid));
        Some(fault.withhold("NimsForest is running but not ready"))
    }

    /// Returns the earliest time for the next start, or `None` for no delay. The first failure causes no delay, and
    /// further ones back off exponentially.
    pub fn due(&self) -> Option<Instant> {
        let doubled = 2_u32.checked_pow(self.failures.checked_sub(2)?).unwrap_or(u32::MAX);
        let (at, _) = self.last.as_ref()?;
        Some(*at + FIRST_WAIT.saturating_mul(doubled).min(LONGEST_WAIT))
    }
}

impl Life {
    fn lacks(&self) -> Option<String> {
        match (&self.said, &self.answers) {
            (Said { half: Some(line), .. }, _) => Some(format!("the runtime configured in forest.yaml failed to start: {line}")),
            (Said { operational: false, .. }, _) => Some("it is not fully operational yet".to_owned()),
            (Said { api: Some(_), .. }, None) => Some("its /health endpoint has not been probed yet".to_owned()),
            (Said { api: Some(_), .. }, Some(Err(why))) => {
                Some(format!("its /health endpoint is not responding: {why}"))
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn up() -> Said {
        Said { operational: true, api: "127.0.0.1:8080".parse().ok(), ..Said::default() }
    }

    fn exit(code: Option<i32>, signal: Option<i32>) -> LastExit {
        LastExit { code, signal, time: String::new() }
    }

    fn fault() -> Fault {
        Fault::new(Reason::EngineExited, "process exited")
    }

    #[test]
    fn run_is_ready_once_it_logs_operational_and_its_health_endpoint_responds() {
        let (mut lives, now) = (Lives::default(), Instant::now());
        lives.lives(7, Said::default(), now);
        assert!(lives.lacks(now).is_some_and(|fault| fault.message.contains("not fully operational")));
        lives.lives(7, up(), now);
        assert!(lives.lacks(now).is_some_and(|fault| fault.message.contains("not been probed")));
        lives.heard(8, Ok(()), now);
        lives.heard(7, Err("refused".to_owned()), now);
        assert!(lives.lacks(now).is_some_and(|fault| fault.message.contains("refused")));
        lives.heard(7, Ok(()), now);
        assert_eq!(lives.lacks(now), None);
        let half = Said { half: Some("⚠️".to_owned()), ..up() };
        lives.lives(7, half, now);
        assert!(lives.lacks(now).is_some());
    }

    #[test]
    fn restart_is_immediate_after_a_kill_and_backs_off_after_failures() {
        let (mut lives, mut now) = (Lives::default(), Instant::now());
        for _ in 0..20 {
            lives.lives(7, Said { operational: true, ..Said::default() }, now);
            assert_eq!(lives.lacks(now), None);
            lives.ended(Some(&exit(None, Some(9))), fault(), now);
            lives.lives(8, Said { operational: true, ..Said::default() }, now);
            lives.ended(Some(&exit(Some(0), None)), fault(), now);
            assert_eq!((lives.failures, lives.due()), (0, None));
        }
        let mut waits = Vec::new();
        for _ in 0..9 {
            lives.lives(9, Said::default(), now);
            lives.ended(Some(&exit(Some(1), None)), fault(), now);
            assert!(lives.knows(9) && !lives.knows(8));
            waits.push(lives.due().map_or(0, |due| (due - now).as_secs()));
        }
        assert_eq!(waits, [0, 1, 2, 4, 8, 16, 32, 60, 60]);
        // After a crash loop, a run counts as ready only after a delay. The failures are forgotten once it stays
        // healthy.
        lives.lives(10, Said { operational: true, ..Said::default() }, now);
        assert!(lives.lacks(now).is_some());
        now += CALM;
        assert_eq!(lives.lacks(now), None);
        now += PROVEN + SECOND;
        lives.lives(10, Said { operational: true, ..Said::default() }, now);
        assert_eq!((lives.failures, lives.last.as_ref()), (0, None));
    }
}
