//! Finds the ingress addresses of a forest, and keeps the client contexts on the operator's machine up to date.

use std::net::IpAddr;
use std::time::Duration;

use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_core::diagnosis::describe_cause;
use forest_core::health::HealthReport;
use forest_core::signed_document::{ExternalClientSettings, ExternalNatsUser};
use futures::future::join_all;

use crate::clients::client_endpoints::ClientEndpoints;
use crate::clients::keyring::ClientCredentialStore;
use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;
use crate::machines::Provider;
use crate::machines::discovery::LocatedForest;
use crate::transport::probe::{NodeProbeError, NodeProbeResult};
use crate::ui::Ui;

/// Maximum wait for any node to report an ingress server, which accepts external clients. A busy machine can respond
/// late.
const INGRESS_TIMEOUT: Duration = Duration::from_secs(10);

/// The `nats` contexts that were written for a forest's users.
#[derive(Default)]
pub(crate) struct WrittenContexts {
    /// The servers to which they connect.
    pub(crate) endpoints: ClientEndpoints,
    pub(crate) names: Vec<String>,
    pub(crate) private_port_urls: Vec<String>,
}

impl LocatedForest<'_> {
    /// Returns the health report of each node, in the order of the targets.
    pub(crate) async fn health_reports(&self) -> Vec<Result<HealthReport, NodeProbeError>> {
        let responses = self.nodes.targets.iter().map(|target| self.provider.http().health(target));
        join_all(responses).await.into_iter().map(|response| response.map(|health| health.report)).collect()
    }

    /// Writes the CA certificate, and for each user whose seed is on this machine a `nats` context and the files for
    /// the other protocols, with the current server addresses.
    ///
    /// The result is empty if the forest has no user.
    ///
    /// # Errors
    /// Returns a [`CliError`] if no node accepts external clients, the signed document cannot be read, or a file cannot
    /// be written. Contexts that were not rewritten keep their previous servers.
    pub(crate) async fn write_client_contexts(
        &self,
        keyring: &ClientCredentialStore,
    ) -> Result<WrittenContexts, CliError> {
        let document = self.provider.registry_client().documents().read_signed(&self.record.id)?;
        let clients = document.clients();
        let local_users = keyring.users();
        let users: Vec<&ExternalNatsUser> =
            clients.users.iter().filter(|user| local_users.contains(&user.name)).collect();
        if clients.users.is_empty() {
            return Ok(WrittenContexts::default());
        }

        // Update the CA even if no node responds, because the old certificate may no longer be valid.
        keyring.write_cas(&document)?;

        let endpoints = self.wait_for_endpoints(&clients.hostnames).await?;
        let urls = endpoints.nats_urls().join(",");
        let ca_file = keyring.trusted_ca_path(&clients);
        let max_payload = document
            .committed_server_config()
            .resolve()
            .ok()
            .and_then(|options| options.number("max_payload"));

        let mut contexts = Vec::new();
        for user in users {
            keyring.write_protocol_files(user, &clients, &endpoints, max_payload)?;
            contexts.extend(keyring.write_user_context(
                &user.name,
                user.inbox().as_str(),
                &urls,
                ca_file.as_deref(),
            )?);
        }
        Ok(WrittenContexts {
            endpoints,
            names: contexts,
            private_port_urls: self.private_port_urls(&clients).await,
        })
    }

    /// Returns the URLs at which the nodes that respond serve the private port of `clients`.
    pub(crate) async fn private_port_urls(&self, clients: &ExternalClientSettings) -> Vec<String> {
        if clients.private.is_none() {
            return Vec::new();
        }
        let ports =
            self.health_reports().await.into_iter().flatten().filter_map(|report| report.private_port);
        ports.flat_map(|port| port.addresses).map(|address| format!("nats://{address}")).collect()
    }

    async fn wait_for_endpoints(&self, hostnames: &[String]) -> Result<ClientEndpoints, CliError> {
        let find_endpoints = |probes: &[NodeProbeResult]| {
            let addresses = self.nodes.targets.iter().flat_map(|target| {
                let probe = probes.iter().find(|probe| probe.target == *target);
                let report = probe.and_then(|probe| Some(&probe.health.as_ref().ok()?.report));
                self.nodes.client_addresses(&target.node).into_iter().map(move |ip| (ip, report))
            });
            client_endpoints(hostnames, addresses)
                .ok_or_else(|| no_ingress_error(self.record.id.as_str(), probes))
        };
        self.await_probes(&self.nodes.targets, INGRESS_TIMEOUT, find_endpoints).await
    }
}

/// Refreshes the `nats` CLI contexts after a forest's nodes have changed. That change has already succeeded, so a
/// failure here is only printed as a note.
pub(crate) async fn refresh_client_contexts(
    provider: &Provider,
    id: &ForestId,
    env: &EnvironmentVariables,
    ui: &Ui,
) {
    // A user who logs in with a password needs only the CA.
    let is_used = |keyring: &ClientCredentialStore| !keyring.users().is_empty() || keyring.ca_path().exists();
    let Some(keyring) = ClientCredentialStore::for_forest(id, env).ok().filter(is_used) else { return };
    let refresh =
        async { LocatedForest::locate_live(provider, id).await?.write_client_contexts(&keyring).await };
    if let Err(error) = refresh.await {
        ui.print_warning(&format!("failed to update the nats contexts: {error}"));
    }
}

/// Builds the error for a forest in which no node accepts external clients.
fn no_ingress_error(forest: &str, probes: &[NodeProbeResult]) -> CliError {
    let advice = format!("when a node is ready, run `morpheus user show {forest} NAME`");
    match probes.iter().find_map(|probe| probe.health.as_ref().ok()) {
        Some(health) => {
            let message = format!(
                "no node of forest {forest} accepts external clients yet: {}",
                describe_cause(&health.report)
            );
            CliError::new(Reason::NotHealthy, message).or_next(advice)
        }
        None => {
            let cause = probes.iter().find_map(|probe| probe.health.as_ref().err());
            let cause = cause.map_or_else(|| "the forest has no nodes".to_owned(), ToString::to_string);
            let message = format!("no agent of forest {forest} is reachable: {cause}");
            CliError::new(Reason::AgentUnreachable, message).or_next(advice)
        }
    }
}

/// Returns the endpoints of `hostnames`, or of the nodes if there are none, or `None` if no node reports an ingress
/// server. An unreachable node is listed with the port of the others, because it may come back.
pub(crate) fn client_endpoints<'a>(
    hostnames: &[String],
    nodes: impl Iterator<Item = (IpAddr, Option<&'a HealthReport>)> + Clone,
) -> Option<ClientEndpoints> {
    let port = |report: Option<&HealthReport>| Some(report?.ingress.as_ref()?.port);
    let default_port = nodes.clone().find_map(|(_, report)| port(report))?;
    if !hostnames.is_empty() {
        return Some(ClientEndpoints(hostnames.iter().map(|host| (host.clone(), default_port)).collect()));
    }
    Some(ClientEndpoints(
        nodes.map(|(ip, report)| (ip.to_string(), port(report).unwrap_or(default_port))).collect(),
    ))
}
