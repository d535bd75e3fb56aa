//! Upgrading: other programs for the nodes of a forest, one node at a time, and the next only once all are healthy
//! again. Cut short anywhere it goes on when it is run again: what the nodes are to run is recorded, and who has it is
//! left as it is.

use std::time::Duration;

use forest_core::id::NodeId;
use forest_core::program::Download;
use forest_core::reason::Reason;
use jiff::Timestamp;

use super::probe::Target;
use super::provider::{Forest, Provider, Restart};
use super::record;
use super::teardown::Fate;
use crate::failure::Failure;
use crate::ui::progress::Progress;

/// A server that was killed is back within so long, or it is away.
const RETURN: Duration = Duration::from_secs(20);

impl<P: Provider> Forest<'_, P> {
    /// Has every node go over to newer programs. Stops at the first that does not come back.
    ///
    /// # Errors
    /// [`Failure`] where it cannot be begun; what became of each node that was worked on is in the result.
    pub(crate) async fn upgrade(
        &mut self,
        newer: &P::Newer,
        restart: Restart,
        progress: &mut Progress,
    ) -> Result<Vec<Fate>, Failure> {
        let (targets, stopped) = (self.all()?.to_vec(), self.plan.upgrading.clone());
        let away = match stopped {
            // What is ill already would be blamed on the newer program, and two nodes away may be one too many.
            None => {
                self.patience(restart.limit).healthy(&self.plan.id, &targets, progress).await?;
                Vec::new()
            }
            Some(_) => self.patience(restart.limit.min(RETURN)).serving(&targets).await,
        };
        let (turns, older) = (Turns { stopped, away }, self.plan.files());
        let order = turns.order(&targets, |target| &target.node);
        let checked = turns.to_check(order.iter().map(|target| &target.node));
        self.plan.programs = self.provider.supply(self, &checked, newer, restart, progress).await?;
        let mut fates = Vec::new();
        for target in order {
            self.provider.update(&mut |registry| {
                let (plan, node) = (&self.plan, Some(&target.node));
                Ok(record::equip(registry, &plan.id, &plan.programs, node, Timestamp::now()))
            })?;
            let end = match self.provider.go_over(self, &target.node, newer, restart, progress).await {
                Ok(()) if turns.is_away(&target.node) => self.serves(target, restart.limit).await,
                Ok(()) => self.patience(restart.limit).healthy(&self.plan.id, &targets, progress).await,
                err => err,
            };
            progress.end(target.node.as_str(), if end.is_ok() { "upgraded" } else { "not well" });
            let failed = end.is_err();
            fates.push((target.node.clone(), target.ip.to_string(), end));
            if failed {
                return Ok(fates);
            }
        }
        // The older programs go, where no other forest runs them.
        self.provider.update(&mut |registry| {
            let plan = &self.plan;
            let next = record::equip(registry, &plan.id, &plan.programs, None, Timestamp::now());
            self.provider.sweep(next.as_ref().unwrap_or(registry), &plan.id, &older);
            Ok(next)
        })?;
        Ok(fates)
    }

    /// Asks a node's agent whether it would accept the arguments of [`Forest::go_over`]. The node is not changed.
    ///
    /// # Errors
    /// The agent's reason for refusing, or the reason that it is unreachable.
    pub(crate) async fn check_upgrade(
        &self,
        node: &NodeId,
        programs: &[(&str, Download)],
        restart: Restart,
        progress: &mut Progress,
    ) -> Result<(), Failure> {
        let arguments = upgrade_arguments(programs, restart);
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).chain(["--dry-run"]).collect();
        match self.exec(node, &arguments, node, progress).await {
            Ok(_) => Ok(()),
            Err(failure) => {
                Err(Failure::new(failure.reason, format!("{}; nothing was changed", failure.message)))
            }
        }
    }

    /// Has the agent of a node go over to these programs, `agent` and `engine`, which it fetches.
    pub(crate) async fn go_over(
        &self,
        node: &NodeId,
        programs: &[(&str, Download)],
        restart: Restart,
        progress: &mut Progress,
    ) -> Result<(), Failure> {
        let words = upgrade_arguments(programs, restart);
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        self.exec(node, &words, node, progress).await?;
        if programs.iter().any(|(name, _)| *name == "agent")
            && let Err(failure) = self.exec(node, &["install"], node, progress).await
        {
            // It goes on under the unit of before, with what that lets it do.
            progress.at(node.as_str(), &failure.message);
        }
        Ok(())
    }

    /// Waits until the server of a node that was away serves.
    async fn serves(&self, target: &Target, limit: Duration) -> Result<(), Failure> {
        match self.patience(limit).serving(std::slice::from_ref(target)).await.pop() {
            None => Ok(()),
            Some((_, why)) => Err(Failure::new(Reason::NotHealthy, why)),
        }
    }
}

/// Returns the arguments of `forest-agent` that upgrade a node to `programs`.
fn upgrade_arguments(programs: &[(&str, Download)], restart: Restart) -> Vec<String> {
    let mut words = vec!["upgrade".to_owned()];
    for (name, download) in programs {
        words.extend([format!("--{name}"), download.url.to_string()]);
        words.extend([format!("--{name}-sha256"), download.sha256.to_string()]);
    }
    words.extend(["--wait".to_owned(), format!("{}s", restart.limit.as_secs())]);
    words.extend(restart.downgrade.then(|| "--downgrade".to_owned()));
    words
}

/// In which order nodes are upgraded, where that goes on.
#[derive(Debug, Default)]
struct Turns {
    /// The node at which it stopped.
    stopped: Option<NodeId>,
    /// Nodes whose servers do not serve, and why.
    away: Vec<(NodeId, String)>,
}

impl Turns {
    fn is_away(&self, node: &NodeId) -> bool {
        self.away.iter().any(|(away, _)| away == node)
    }

    /// Returns the nodes that must accept the new binaries before they are recorded, given the upgrade's `order`.
    ///
    /// A node that is down is skipped unless it is first, so that it cannot block the recovery of the nodes before it.
    fn to_check<'a>(&self, order: impl Iterator<Item = &'a NodeId>) -> Vec<&'a NodeId> {
        let required = order.enumerate().filter(|(position, node)| *position == 0 || !self.is_away(node));
        required.map(|(_, node)| node).collect()
    }

    /// First those that are away, for the others have to be there when one that serves is restarted; then the one that
    /// it stopped at, which may be ill; then the rest, each in the order that they have.
    fn order<'a, T>(&self, nodes: &'a [T], id: impl Fn(&T) -> &NodeId) -> Vec<&'a T> {
        let rank = |node: &&T| {
            let is_stopped = self.stopped.as_ref() == Some(id(node));
            (!self.is_away(id(node)), !is_stopped)
        };
        let mut order: Vec<&T> = nodes.iter().collect();
        order.sort_by_key(rank);
        order
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_is_away_comes_first_then_the_one_that_it_stopped_at() {
        let ids: Vec<NodeId> = ["n-1", "n-2", "n-3", "n-4"].map(|id| id.parse().unwrap()).into();
        let order = |stopped: Option<usize>, away: &[usize]| {
            let turns = Turns {
                stopped: stopped.map(|at| ids[at].clone()),
                away: away.iter().map(|at| (ids[*at].clone(), "silent".to_owned())).collect(),
            };
            turns.order(&ids, |id| id).into_iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(order(None, &[]), ["n-1", "n-2", "n-3", "n-4"]);
        assert_eq!(order(Some(1), &[]), ["n-2", "n-1", "n-3", "n-4"]);
        assert_eq!(order(Some(1), &[3]), ["n-4", "n-2", "n-1", "n-3"]);
        assert_eq!(order(Some(3), &[0, 3]), ["n-4", "n-1", "n-2", "n-3"]);
    }

    #[test]
    fn node_that_is_down_is_checked_only_if_it_is_first() {
        let ids: [NodeId; 3] = ["n-1", "n-2", "n-3"].map(|id| id.parse().unwrap());
        assert_eq!(Turns::default().to_check(ids.iter()), [&ids[0], &ids[1], &ids[2]]);
        let away = ids[..2].iter().map(|id| (id.clone(), "down".to_owned())).collect();
        assert_eq!(Turns { stopped: None, away }.to_check(ids.iter()), [&ids[0], &ids[2]]);
    }
}
