//! Obtains and renews the certificate of the listeners and TLS ports that have `certificate: auto`.
//!
//! ```text
//!   goal ──► schedule: is an order due and allowed? ──► readiness: does the name lead here? ──► order ──► ports
//!                                                                                                 │
//!   challenge: port 80 of whichever node the CA picks ◄───────────────────────────────────────────┘
//! ```
//!
//! There is no leader. Each node orders its own certificate, whose key never leaves it. All nodes share one account, so
//! each can answer the challenges of the others without knowing about them. Nothing else in the agent waits for this
//! service, which needs neither the share nor NATS.

mod ca_client;
mod challenge;
mod dns;
mod goal;
mod order;
mod readiness;
pub mod schedule;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::spec::ACME_CHALLENGE_PORT;
use forest_host::own_thread::run_on_own_thread;
use jiff::Timestamp;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::goal::AcmeGoal;
use self::order::AcmeOrder;
use self::schedule::{AcmeState, OrderFailure};
use crate::application_ports::ApplicationPorts;
use crate::config::AgentSettings;
use crate::host::state_file::AgentStateFile;
use crate::node::{BackgroundStatus, ObservedNodeState};

/// Interval at which the goal and the wall clock are read. A timer would miss a jump of that clock.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time for which an order waits until every address of the names answers challenges. It covers the spread of a
/// new document, and the TTL of a removed record. A dead node may stay in DNS, so the order then takes its chance.
const READINESS_TIMEOUT: Duration = Duration::from_secs(90);

/// The service that keeps the node's automatic certificate current.
#[derive(Clone)]
pub struct AcmeService {
    pub settings: Arc<AgentSettings>,
    pub observed: watch::Receiver<ObservedNodeState>,
    pub ports: ApplicationPorts,
    /// Receives the report for `/health`.
    pub status: watch::Sender<BackgroundStatus>,
    /// Makes the ports take a new certificate at once.
    pub reconcile_requests: Arc<Notify>,
}

impl AcmeService {
    /// Offers the stored certificate to the ports, so that they present no other one after a restart. Blocks.
    pub fn restore_certificate(&self) {
        self.offer_certificate(&self.state_file().read().unwrap_or_default());
    }

    /// Runs the service whenever the spec needs it, until the reconciler exits.
    pub async fn run(self) {
        let mut observed = self.observed.clone();
        while observed.wait_for(goal::is_wanted).await.is_ok() {
            let serve = || {
                let service = self.clone();
                async move {
                    let port_fault = watch::Sender::new(None);
                    tokio::select! {
                        biased;
                        never = service.answer_challenges(&port_fault) => match never {},
                        never = Box::pin(service.keep_certificate(&port_fault)) => match never {},
                    }
                }
            };

            // Anyone can connect to port 80, which must not delay the reconciler.
            tokio::select! {
                () = run_on_own_thread("acme", serve) => {}
                _ = observed.wait_for(|observed| !goal::is_wanted(observed)) => {}
            }
            self.status.send_modify(|status| status.acme = None);
        }
    }

    /// Serves port 80, and sets `port_fault` while that is impossible.
    async fn answer_challenges(&self, port_fault: &watch::Sender<Option<Fault>>) -> ! {
        let address = SocketAddr::new(self.settings.ingress_listen().client.ip(), ACME_CHALLENGE_PORT);
        let poller = Poller::without_timeout(CHECK_INTERVAL);
        loop {
            port_fault.send_replace(None);
            let Err(err) = challenge::serve(&self.ports, address, self.observed.clone()).await;

            let mut fault =
                Fault::new(Reason::AcmePortUnavailable, format!("cannot listen on {address}: {err}"));
            if err.kind() == std::io::ErrorKind::PermissionDenied {
                fault.message.push_str("; the agent needs the capability CAP_NET_BIND_SERVICE");
            }
            port_fault.send_replace(Some(fault));
            poller.pause().await;
        }
    }

    async fn keep_certificate(&self, port_fault: &watch::Sender<Option<Fault>>) -> ! {
        let file = self.state_file();
        let mut state =
            tokio::task::spawn_blocking(move || file.read()).await.ok().flatten().unwrap_or_default();
        let mut is_saved = true;
        let mut unready_since = None;

        let poller = Poller::without_timeout(CHECK_INTERVAL);
        loop {
            let goal = AcmeGoal::of(&self.settings, &self.observed.borrow());
            if let Some(goal) = goal {
                let now = Timestamp::now();
                state.adopt(&goal, now);
                self.publish_report(&state, &goal);

                if state.next_attempt_at(&goal, now) <= now {
                    let port_fault = port_fault.borrow().clone();
                    is_saved &= !self.attempt(&mut state, &goal, port_fault, &mut unready_since).await;
                    self.publish_report(&state, &goal);
                }
            }

            // A certificate that could not be saved is served all the same.
            is_saved = is_saved || self.save(&state).await.is_ok();
            poller.pause().await;
        }
    }

    /// Tries to obtain a certificate, and returns whether it has recorded a result in `state`. It has not if the order
    /// still waits for the nodes, as it has done since `unready_since`.
    async fn attempt(
        &self,
        state: &mut AcmeState,
        goal: &AcmeGoal,
        port_fault: Option<Fault>,
        unready_since: &mut Option<Instant>,
    ) -> bool {
        let readiness = match port_fault {
            Some(fault) => Err(fault),
            None => readiness::check(goal).await,
        };
        if readiness == Ok(false)
            && unready_since.get_or_insert_with(Instant::now).elapsed() < READINESS_TIMEOUT
        {
            return false;
        }
        *unready_since = None;

        state.begin_attempt(Timestamp::now());
        let result = match readiness {
            Ok(_) => self.order(state, goal).await,
            Err(fault) => Err(fault.into()),
        };
        match result {
            Ok(()) => self.offer_certificate(state),
            Err(failure) => {
                if state.record_failure(&failure, Timestamp::now()) {
                    tracing::warn!(cause = failure.fault.message, "failed to obtain a certificate; retrying");
                }
            }
        }
        true
    }

    /// Orders a certificate. Each step that counts towards a limit of the CA is on disk first, because the agent can
    /// crash at any point.
    async fn order(&self, state: &mut AcmeState, goal: &AcmeGoal) -> Result<(), OrderFailure> {
        self.save(state).await?;
        let mut order = AcmeOrder::place(goal).await?;

        if order.needs_validation() {
            state.begin_validation(Timestamp::now());
            self.save(state).await?;
            let result = order.validate().await;
            state.end_validation(result.as_ref().err());
            result?;
        }

        state.begin_issuance(goal, Timestamp::now());
        self.save(state).await?;
        let certificate = order.finalize().await.inspect_err(|failure| state.fail_issuance(failure))?;

        tracing::info!(identifiers = ?goal.identifiers, not_after = %certificate.not_after, "obtained a certificate");
        state.record_certificate(certificate);
        Ok(())
    }

    async fn save(&self, state: &AcmeState) -> Result<(), Fault> {
        let file = self.state_file();
        let state = state.clone();
        let result = tokio::task::spawn_blocking(move || file.write(&state)).await;
        result.map_err(|err| Fault::new(Reason::StateDir, err.to_string()))?
    }

    fn offer_certificate(&self, state: &AcmeState) {
        if let Some(chain_and_key) = state.chain_and_key() {
            self.observed
                .borrow()
                .network
                .acme_chain_and_key
                .send_replace(Some(Arc::new(chain_and_key.clone())));
            self.reconcile_requests.notify_one();
        }
    }

    fn publish_report(&self, state: &AcmeState, goal: &AcmeGoal) {
        let report = state.report(goal, Timestamp::now());
        self.status.send_if_modified(|status| status.acme.replace(report) != status.acme);
    }

    fn state_file(&self) -> AgentStateFile<AcmeState> {
        AgentStateFile::new(&self.settings)
    }
}
