//! Evens out the load of a forest's nodes. The agent of one node plans and does the work.

use std::time::Duration;

use forest_basics::reason::Reason;
use forest_core::health::{HealthCheckName, NimsforestRole};
use forest_core::rpc::Rebalance;
use forest_core::streams::BalancePlan;

use crate::error::CliError;
use crate::machines::discovery::LocatedForest;
use crate::ui::Ui;

/// Time that another command may spend on evening out the leaders.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);

impl LocatedForest<'_> {
    /// Sends `request` to an agent, after adding the nodes that report themselves as slow. Returns its changes.
    ///
    /// # Errors
    /// Fails if no agent responds, and with `rebalance_incomplete` if the agent fails or runs out of time.
    pub(crate) async fn rebalance(&self, mut request: Rebalance, ui: &Ui) -> Result<BalancePlan, CliError> {
        let probes = self.probe_all().await;
        let reports = || probes.iter().filter_map(|probe| Some((&probe.target.node, probe.report()?)));
        // NimsForest's own server has no user in the system account, which a move needs.
        let best = reports().min_by_key(|(_, report)| (report.role == NimsforestRole::Active, report.status));
        let Some((node, _)) = best else {
            let name = &self.record.id;
            let message = format!("cannot rebalance, because no node of {name} responds");
            let next = format!("run `morpheus doctor {name}`");
            return Err(CliError::new(Reason::AgentUnreachable, message).or_next(next));
        };

        for (node, report) in reports() {
            if report.checks[HealthCheckName::NatsServer].has_reason(Reason::ServerSlow) {
                if request.dry_run {
                    ui.print_info(format!(
                        "{node} answers late, so it gives up the leaders that another node can take"
                    ));
                }
                request.slow_nodes.push(node.to_string());
            }
        }

        self.call(node, request, &mut ui.progress()).await
    }

    /// Evens out the leaders after nodes were added or restarted. A failure is only a warning, because the forest works
    /// with any leaders.
    pub(crate) async fn even_out_leaders(&self, keep_consumer_leaders: bool, ui: &Ui) {
        if self.record.members.len() < 2 {
            return;
        }
        // The health reports save a forest without streams the login to a node.
        let probes = self.probe_all().await;
        let mut usages = probes.iter().filter_map(|probe| probe.report()?.jetstream.as_ref());
        let request = Rebalance {
            leaders_only: true,
            keep_consumer_leaders,
            timeout: LEADER_TIMEOUT,
            ..Rebalance::default()
        };
        if usages.any(|usage| usage.streams > 0)
            && let Err(error) = self.rebalance(request, ui).await
        {
            ui.print_warning(&format!("the leaders were not evened out: {error}"));
        }
    }
}
