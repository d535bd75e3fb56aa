//! Waits for nodes to become healthy, and reports each node's stage, how long it has been there, and why.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Duration;

use forest_core::health::{CheckName, HealthReport, Status};
use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use futures::future::join_all;
use tokio::time::Instant;

use super::diagnosis::{Due, on_its_way};
use super::probe::{Http, Target};
use crate::failure::Failure;
use crate::ui::progress::Progress;

/// Time that a booting machine may be unreachable before the progress line shows the wait.
const BOOT: Duration = Duration::from_secs(90);
/// Time that a node may stay in one stage before the progress line shows the details and the wait.
const STILL: Duration = Duration::from_secs(30);
/// Number of trailing bytes of an agent's log that are searched for its last line.
const TAIL: usize = 4096;

/// A node that is being waited for.
#[derive(Debug)]
pub struct Awaited {
    pub target: Target,
    /// The agent process and the path of its log, if this process started the agent.
    pub agent: Option<(Child, PathBuf)>,
}

/// The result of waiting for one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum End {
    /// The node is healthy.
    Ready,
    /// The agent exited. The text has its exit status and its last log line.
    Exited(String),
    /// The node was not healthy in time. The fields are its status, if it responds, and the reason.
    Late(Option<Status>, String),
}

impl End {
    /// Returns the status name for JSON and text output.
    pub fn word(&self) -> &'static str {
        match self {
            Self::Ready | Self::Late(Some(Status::Pass), _) => "pass",
            Self::Exited(_) => "exited",
            Self::Late(Some(Status::Warn), _) => "warn",
            Self::Late(Some(Status::Fail), _) => "fail",
            Self::Late(None, _) => "unreachable",
        }
    }

    /// Returns the reason that the node is not ready.
    pub fn why(&self) -> Option<&str> {
        match self {
            Self::Ready => None,
            Self::Exited(why) | Self::Late(_, why) => Some(why),
        }
    }
}

/// A waiter that polls nodes until they are healthy or a timeout expires.
#[derive(Clone, Copy)]
pub struct Patience<'a> {
    pub http: &'a Http,
    /// The maximum wait.
    pub limit: Duration,
    /// Returns troubleshooting advice for a machine that does not respond.
    pub hint: fn(IpAddr) -> String,
}

/// A node's last observed stage, and when it entered that stage.
struct Standing {
    what: String,
    since: Instant,
}

impl Patience<'_> {
    /// Waits until all nodes meet the readiness conditions at the same time, except those whose agent has exited. Shows
    /// and returns the result for each node.
    pub async fn wait(
        &self,
        mut nodes: Vec<Awaited>,
        due: &Due,
        progress: &mut Progress,
    ) -> BTreeMap<NodeId, End> {
        let ends = self.look(&mut nodes, due, progress).await;
        for (node, end) in &ends {
            progress.end(node.as_str(), end.why().unwrap_or("ready"));
        }
        ends
    }

    /// Waits until all nodes of a forest are healthy at the same time.
    ///
    /// # Errors
    /// Returns a [`Failure`] that names the nodes that were not healthy in time.
    pub async fn healthy(
        &self,
        forest: &ForestId,
        targets: &[Target],
        progress: &mut Progress,
    ) -> Result<(), Failure> {
        let due = Due { peers: targets.len().saturating_sub(1), ..Due::default() };
        let awaited = |target: &Target| Awaited { target: target.clone(), agent: None };
        let mut nodes: Vec<Awaited> = targets.iter().map(awaited).collect();
        // Check twice, because the first report may be stale.
        for _ in 0..2 {
            let ends = self.look(&mut nodes, &due, progress).await;
            let why = |(node, end): (&NodeId, &End)| Some(format!("{node}: {}", end.why()?));
            let ill: Vec<String> = ends.iter().filter_map(why).collect();
            if !ill.is_empty() {
                let message = format!("not all nodes of {forest} are healthy: {}", ill.join("; "));
                return Err(Failure::new(Reason::NotHealthy, message));
            }
            tokio::time::sleep(pause(targets)).await;
        }
        Ok(())
    }

    /// Waits until the NATS servers of these nodes respond, ignoring all other checks. Returns the nodes that did not
    /// in time, with the reasons.
    pub async fn serving(&self, targets: &[Target]) -> Vec<(NodeId, String)> {
        let until = Instant::now() + self.limit;
        loop {
            let answers = join_all(targets.iter().map(|target| self.http.health(target))).await;
            let answers = answers.into_iter().map(|answer| answer.map(|health| health.report));
            let away = |(target, answer): (&Target, _)| Some((target.node.clone(), why_away(&answer)?));
            let away: Vec<_> = targets.iter().zip(answers).filter_map(away).collect();
            if away.is_empty() || Instant::now() >= until {
                return away;
            }
            tokio::time::sleep(pause(targets)).await;
        }
    }

    async fn look(&self, nodes: &mut [Awaited], due: &Due, progress: &mut Progress) -> BTreeMap<NodeId, End> {
        let began = Instant::now();
        let mut standing: BTreeMap<NodeId, Standing> = BTreeMap::new();
        loop {
            let late = began.elapsed() >= self.limit;
            let answers = join_all(nodes.iter().map(|node| self.http.health(&node.target))).await;
            let mut ends = BTreeMap::new();
            for (node, answer) in nodes.iter_mut().zip(answers) {
                let answer = answer.map(|health| health.report);
                let (id, what) = (&node.target.node, at(&node.target, &answer, due));
                let stands = standing
                    .entry(id.clone())
                    .or_insert_with(|| Standing { what: String::new(), since: Instant::now() });
                if stands.what != what {
                    *stands = Standing { what, since: Instant::now() };
                }
                let still = stands.since.elapsed();
                let end = match (&answer, node.agent.as_mut().and_then(ended)) {
                    (_, Some(ended)) => Some(End::Exited(ended)),
                    (Ok(report), None) if due.is_met(report) => Some(End::Ready),
                    _ if late => Some(self.too_late(&node.target, &answer, &stands.what, still)),
                    _ => None,
                };
                let line = end.as_ref().map_or_else(
                    || line(&answer, &stands.what, still),
                    |end| end.why().unwrap_or("ready").to_owned(),
                );
                progress.at(id.as_str(), &line);
                ends.extend(end.map(|end| (id.clone(), end)));
            }
            let ready = ends.values().filter(|end| **end == End::Ready).count();
            progress.count(ready, nodes.len());
            if ends.len() == nodes.len() {
                return ends;
            }
            tokio::time::sleep(pause(nodes.iter().map(|node| &node.target))).await;
        }
    }

    fn too_late(
        &self,
        target: &Target,
        answer: &Result<HealthReport, String>,
        what: &str,
        still: Duration,
    ) -> End {
        let still = minutes(still);
        match answer {
            Ok(report) => End::Late(Some(report.status), format!("{what} (for {still})")),
            Err(why) => End::Late(None, format!("unreachable for {still}: {why}{}", (self.hint)(target.ip))),
        }
    }
}

/// Returns the poll interval, which is shorter if all nodes are local.
fn pause<'a>(targets: impl IntoIterator<Item = &'a Target>) -> Duration {
    let is_here = targets.into_iter().all(|target| target.ip.is_loopback());
    Duration::from_millis(if is_here { 50 } else { 700 })
}

/// Describes a node's stage. The text changes only when the node's state does.
fn at(target: &Target, answer: &Result<HealthReport, String>, due: &Due) -> String {
    match answer {
        Err(_) if target.ip.is_loopback() => "starting the agent".to_owned(),
        Err(_) => "waiting for the agent: the machine is booting or downloading it".to_owned(),
        Ok(report) => due.stage(report),
    }
}

/// Returns the progress line for a node. Normal startup states get a short message until they last too long.
fn line(answer: &Result<HealthReport, String>, what: &str, still: Duration) -> String {
    let patience = if answer.is_err() { BOOT } else { STILL };
    if still < patience {
        let usual = answer.as_ref().ok().and_then(on_its_way);
        return usual.map_or_else(|| what.to_owned(), str::to_owned);
    }
    format!("{what} (for {})", minutes(still))
}

/// Returns the exit status and the last log line of an agent that has exited.
fn ended((agent, log): &mut (Child, PathBuf)) -> Option<String> {
    let status = agent.try_wait().ok()??;
    Some(format!("the agent exited ({status}): {}", last_words(log)))
}

fn last_words(log: &Path) -> String {
    let text = std::fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text[text.len().saturating_sub(TAIL)..]).into_owned();
    let last = text.lines().rev().map(str::trim).find(|line| !line.is_empty());
    last.map_or_else(|| format!("its log {} is empty", log.display()), str::to_owned)
}

/// Returns the reason that a node's server is unavailable, or `None` if it responds.
fn why_away(answer: &Result<HealthReport, String>) -> Option<String> {
    match answer {
        Ok(report) => {
            let server = &report.checks[CheckName::NatsServer];
            (server.status == Status::Fail).then(|| server.output.clone())
        }
        Err(why) => Some(why.clone()),
    }
}

/// Formats a duration coarsely, because a line that changes every second is hard to read.
fn minutes(time: Duration) -> String {
    match time.as_secs() / 30 {
        0 => "a few seconds".to_owned(),
        1 => "half a minute".to_owned(),
        2 | 3 => "a minute".to_owned(),
        halves => format!("{} minutes", halves / 2),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_durations_are_formatted_coarsely() {
        let told = [0, 29, 30, 60, 119, 120, 601].map(|seconds| minutes(Duration::from_secs(seconds)));
        assert_eq!(
            told,
            [
                "a few seconds",
                "a few seconds",
                "half a minute",
                "a minute",
                "a minute",
                "2 minutes",
                "10 minutes"
            ]
        );
    }

    #[test]
    fn unreachable_node_shows_the_wait_only_after_the_boot_allowance() {
        let silent: Result<HealthReport, String> = Err("connection refused".to_owned());
        let target = Target::at("a-1".parse().unwrap(), "::9".parse().unwrap());
        let what = at(&target, &silent, &Due::default());
        assert_eq!(line(&silent, &what, Duration::from_secs(10)), what);
        assert!(line(&silent, &what, Duration::from_secs(125)).ends_with("(for 2 minutes)"));
    }
}
