//! Keeps this node's webhook port open, on the address that NimsForest's variables name.

use std::sync::Arc;

use axum::Router;
use axum::http::StatusCode;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::spec::NIMSFOREST_WEBHOOK_VARIABLE;
use tokio::sync::watch;

use super::deliver::LocalDeliverer;
use super::intake::WebhookIntake;
use super::relay::WebhookRelay;
use super::sources::WebhookSources;
use super::{WebhookService, forward};
use crate::application_ports::{ApplicationPort, ApplicationPortKind};
use crate::host::blocking::run_blocking;
use crate::listener::{self, AcceptedConnection, ConnTimeouts};
use crate::nimsforest::process::forest_yaml::DEFAULT_CONFIG_PATHS;
use crate::nimsforest::process::watchdog::wait_for;
use crate::node::nimsforest::startup::parse_go_listen_address;
use crate::node::nimsforest::webhooks::WebhookHandle;
use crate::servers::engine::launch_options;
use crate::tls_proxy;

const DEFAULT_ADDRESS: &str = "127.0.0.1:8081";
const TIMEOUTS: ConnTimeouts =
    ConnTimeouts { request: forward::REQUEST_TIMEOUT, idle: tls_proxy::IDLE_TIMEOUT };

impl WebhookService {
    /// Listens on the webhook address, and follows changes of the variable that sets it.
    pub(super) async fn accept_webhooks(
        &self,
        handle: &WebhookHandle,
        sources: watch::Receiver<WebhookSources>,
        local: &LocalDeliverer,
    ) -> ! {
        let poller = self.settings_poller();
        let relay = WebhookRelay::new(self.settings.listen.client, handle.clone()).with_local(local.clone());
        let intake = WebhookIntake::new(Arc::clone(&self.settings), self.observed.clone());
        let app = forward::router(relay, intake, sources, handle.clone(), self.clone());
        handle.start_counting_responses();

        // The firewall may be all that limits the senders.
        let mut observed = self.observed.clone();
        wait_for(&mut observed, |observed| observed.network.firewall_start_blocker.is_none()).await;

        loop {
            // The engine step reports variables that cannot be resolved.
            let address = self.configured_address().await.unwrap_or_default();
            let port = address.as_deref().map(|address| self.listen(address)).transpose();
            handle.set_listen_fault(port.as_ref().err().cloned());
            let Ok(Some(port)) = port else {
                poller.pause().await;
                continue;
            };

            let serve = |connection| serve_connection(connection, app.clone(), handle.clone());
            tokio::select! {
                Err(err) = port.serve(serve) => {
                    tracing::warn!(%err, "failed to serve the webhook port; retrying");
                    poller.pause().await;
                }
                () = self.wait_for_other_address(address.as_deref()) => {}
            }
        }
    }

    /// Returns once the port belongs elsewhere than on `address`. NimsForest keeps running with its old variables while
    /// the new ones cannot be read, so the port stays open then.
    async fn wait_for_other_address(&self, address: Option<&str>) {
        let has_changed = async || self.configured_address().await.is_ok_and(|new| new.as_deref() != address);
        let poller = self.settings_poller();
        poller.pause().await;
        poller.until_true(has_changed).await;
    }

    fn listen(&self, address: &str) -> Result<ApplicationPort, Fault> {
        let fault = |cause: &str| {
            let summary = "the agent cannot listen for webhooks";
            Fault::new(Reason::NimsforestPortTaken, format!("{summary} on {address}: {cause}"))
                .with_public_message(summary)
        };
        let remedy = format!("set {NIMSFOREST_WEBHOOK_VARIABLE} to an address such as :8081");

        let Some(parsed) = parse_go_listen_address(address) else {
            return Err(fault("it is not an IP address with a port").with_remedy(remedy));
        };
        if parsed.port() == self.settings.nimsforest_webhook_listen().port() {
            return Err(fault("NimsForest itself listens on that port").with_remedy(remedy));
        }
        self.ports.open(ApplicationPortKind::Http, parsed).map_err(|err| fault(&err.to_string()))
    }

    /// Returns whether NimsForest is operational here, and has opened no webhook port. A closed port shows that to `doctor`.
    fn runs_without_webhooks(&self) -> bool {
        let observed = self.observed.borrow();
        let runs = &observed.nimsforest.runs;
        let assigned = self.settings.nimsforest_webhook_listen();
        runs.serving_pid().is_some()
            && runs.startup().is_some_and(|startup| startup.webhook_target(assigned).is_none())
    }

    /// Returns the address on which this node accepts webhooks, or `None` if NimsForest has no webhook source or the
    /// node has been removed.
    async fn configured_address(&self) -> Result<Option<String>, Fault> {
        let settings = Arc::clone(&self.settings);
        let share = self.observed.borrow().share.clone();
        if share.removed_at.is_some() || self.runs_without_webhooks() {
            return Ok(None);
        }

        let resolve = move || {
            let secrets = share.trusted.as_ref().map(|last_read| &last_read.env);
            let env = launch_options::resolve_env(&settings, secrets)?;
            let variable = |name: &str| {
                let (_, value) = env.iter().find(|(variable, _)| variable == name)?;
                Some(value.expose()).filter(|value| !value.is_empty())
            };

            let exists = |path: &str| settings.engine.data_dir.join(path).exists();
            let has_config = !share.engine_files().is_empty()
                || variable("FOREST_CONFIG").is_some()
                || DEFAULT_CONFIG_PATHS.into_iter().any(exists);
            if !has_config {
                return Ok(None);
            }
            Ok(Some(variable(NIMSFOREST_WEBHOOK_VARIABLE).unwrap_or(DEFAULT_ADDRESS).to_owned()))
        };
        run_blocking(resolve).await
    }
}

/// Serves one connection. The HTTP server itself refuses a request whose head is too large, and then ends the connection.
async fn serve_connection(connection: AcceptedConnection, app: Router, handle: WebhookHandle) {
    let failure = listener::serve_connection(connection, app, None, TIMEOUTS).await;
    if failure.is_some_and(|err| err.is_parse_too_large()) {
        handle.record_response(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, None);
    }
}
