//! Rolling upgrade of a forest's binaries. Nodes are upgraded one at a time, and the next starts only when all are
//! healthy again.
//!
//! An interrupted upgrade resumes when it is run again, because the target binaries are recorded and nodes that already
//! run them are left unchanged.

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

/// Maximum wait for a killed server to come back before it counts as down.
const RETURN: Duration = Duration::from_secs(20);

impl<P: Provider> Forest<'_, P> {
    /// Upgrades every node, and returns the result for each one processed. Stops at the first node that does not
    /// recover.
    ///
    /// # Errors
    /// Returns a [`Failure`] if the upgrade cannot be started or recorded.
    pub(crate) async fn upgrade(
        &mut self,
        newer: &P::Newer,
        restart: Restart,
        progress: &mut Progress,
    ) -> Result<Vec<Fate>, Failure> {
        let (targets, stopped) = (self.all()?.to_vec(), self.plan.upgrading.clone());
        let away = match stopped {
            // Start only from a healthy forest. An existing fault would be blamed on the new binary, and a second node
            // down could cost the quorum.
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
            progress.end(target.node.as_str(), if end.is_ok() { "upgraded" } else { "unhealthy" });
            let failed = end.is_err();
            fates.push((target.node.clone(), target.ip.to_string(), end));
            if failed {
                return Ok(fates);
            }
        }
        // Delete the previous binaries unless another forest uses them.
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

    /// Asks a node's agent to fetch and switch to these binaries, which are named `agent` or `engine`.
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
            // This is not fatal: the agent keeps running under its previous systemd unit, with that unit's permissions.
            progress.at(node.as_str(), &failure.message);
        }
        Ok(())
    }

    /// Waits until the server of a node that was down responds.
    async fn serves(&self, target: &Target, limit: Duration) -> Result<(), Failure> {
        match self.patience(limit).serving(std::slice::from_ref(target)).await.pop() {
            None => Ok(()),
            Some((_, why)) => Err(Failure::new(Reason::NotHealthy, why)),
        }
    }
}

/// Returns the arguments of `forest-agent` that upgrade a node to `binaries`.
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

/// The state that determines the order of nodes when an upgrade is resumed.
#[derive(Debug, Default)]
struct Turns {
    /// The node at which the previous run stopped.
    stopped: Option<NodeId>,
    /// Nodes whose servers are down, with the reasons.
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

    /// Sorts nodes into upgrade order. Nodes that are down come first, because they must be back before a working
    /// server is restarted. Next is the node at which the previous run stopped, which may be unhealthy. The rest keep
    /// their order.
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
    fn upgrade_order_starts_with_down_nodes_then_the_interrupted_node() {
        let ids: Vec<NodeId> = ["n-1", "n-2", "n-3", "n-4"].map(|id| id.parse().unwrap()).into();
        let order = |stopped: Option<usize>, away: &[usize]| {
            let turns = Turns {
                stopped: stopped.map(|at| ids[at].clone()),
                away: away.iter().map(|at| (ids[*at].clone(), "unreachable".to_owned())).collect(),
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
