//! Finds the ingress addresses of a forest, and keeps the client contexts on the operator's machine up to date.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use forest_core::health::HealthReport;
use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::secrets::{Record, User};
use futures::future::join_all;

use super::diagnosis::complaint;
use super::keyring::Keyring;
use super::probe::Target;
use super::provider::{Forest, Provider};
use super::record::Plan;
use crate::environment::Environment;
use crate::failure::Failure;
use crate::ui::Ui;

/// Maximum wait for any node to report an ingress server. A busy machine can respond late.
const PATIENCE: Duration = Duration::from_secs(10);
/// Interval between health probes.
const LOOK: Duration = Duration::from_millis(200);

impl<P: Provider> Forest<'_, P> {
    /// Returns the health report of each node, in the order of the targets.
    pub(crate) async fn reports(&self) -> Vec<Result<HealthReport, String>> {
        let answers = self.nodes.targets.iter().map(|target| self.provider.http().health(target));
        join_all(answers).await.into_iter().map(|answer| answer.map(|health| health.report)).collect()
    }

    /// Writes the CA certificate, and a `nats` context with the current server addresses for each user whose seed is on
    /// this machine.
    ///
    /// Returns the comma-separated server URLs and the context names. Both are empty if there is no such user.
    ///
    /// # Errors
    /// Returns a [`Failure`] if no node accepts external clients, the forest's secrets cannot be read, or a file cannot
    /// be written. Contexts that were not rewritten keep their previous servers.
    pub(crate) async fn tell_clients(&self, ring: &Keyring) -> Result<(String, Vec<String>), Failure> {
        let secrets = self.provider.store().secrets(&self.plan.id)?;
        let (known, here) = (secrets.clients().users, ring.users());
        let users: Vec<&User> = known.iter().filter(|user| here.contains(&user.name)).collect();
        if users.is_empty() {
            return Ok(Default::default());
        }
        // Update the CA even if no node responds, because the old certificate may no longer be valid.
        let authority = secrets.record().and_then(Record::trust).map(|trust| trust.certificates());
        ring.trust(&authority.unwrap_or_default())?;
        let urls = self.servers().await?;
        let told = users.iter().map(|user| ring.write(&user.name, user.inbox().as_str(), &urls));
        let contexts = told.collect::<Result<Vec<_>, _>>()?;
        Ok((urls, contexts.into_iter().flatten().collect()))
    }

    async fn servers(&self) -> Result<String, Failure> {
        let begun = Instant::now();
        loop {
            let reports = self.reports().await;
            if let Some(urls) = servers(&self.nodes.targets, &reports) {
                return Ok(urls);
            }
            if begun.elapsed() > PATIENCE {
                return Err(closed(self.plan.id.as_str(), &reports));
            }
            tokio::time::sleep(LOOK).await;
        }
    }
}

/// Refreshes the client contexts after the nodes have changed. That change has already succeeded, so a failure here is
/// only printed as a note.
pub(crate) async fn tell_clients_anew<P: Provider>(provider: &P, id: &ForestId, env: &Environment, ui: &Ui) {
    let ring = Keyring::of(id, env).ok().filter(|ring| !ring.users().is_empty());
    let Some(ring) = ring else { return };
    let tell = async {
        let registry = provider.read()?;
        let plan = Plan::live(&registry, id)?;
        Forest::locate(provider, &registry, plan).await.tell_clients(&ring).await
    };
    if let Err(untold) = tell.await {
        ui.tell(&format!("note: failed to update the nats contexts: {}", untold.message));
    }
}

/// Builds the error for a forest in which no node accepts external clients.
fn closed(forest: &str, reports: &[Result<HealthReport, String>]) -> Failure {
    let next = format!("when a node is ready, run `morpheus connect {forest} --context`");
    match reports.iter().find_map(|report| report.as_ref().ok()) {
        Some(report) => {
            let message =
                format!("no node of forest {forest} accepts external clients yet: {}; {next}", complaint(report));
            Failure::new(Reason::NotHealthy, message)
        }
        None => {
            let why = reports.iter().find_map(|report| report.as_ref().err());
            let why = why.map_or("the forest has no nodes", String::as_str);
            Failure::new(Reason::AgentUnreachable, format!("no agent of forest {forest} is reachable: {why}; {next}"))
        }
    }
}

/// Returns the comma-separated URLs of the ingress servers, or `None` if no node reports one. An unreachable node is
/// listed with the port of the others, because it may come back.
fn servers(targets: &[Target], reports: &[Result<HealthReport, String>]) -> Option<String> {
    let port = |report: &Result<HealthReport, String>| Some(report.as_ref().ok()?.outside.as_ref()?.port);
    let usual = reports.iter().find_map(port)?;
    let urls = targets.iter().zip(reports).map(|(target, report)| {
        format!("tls://{}", SocketAddr::new(target.ip, port(report).unwrap_or(usual)))
    });
    Some(urls.collect::<Vec<_>>().join(","))
}
