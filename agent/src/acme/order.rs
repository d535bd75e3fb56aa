//! The requests of one order, through instant-acme. The behaviour that the comments describe is that of its version 0.8.5.
//!
//! A failed request does not show what the CA has done, so the order is read again until its status does.

use std::time::Duration;

use forest_basics::error::root_cause_message;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::keys::generate_p256_key;
use instant_acme::{
    Account, AuthorizationStatus, ChallengeType, Error, Identifier, Key, NewOrder, Order, OrderStatus,
    Problem, RetryPolicy,
};
use jiff::Timestamp;
use rcgen::{CertificateParams, CertificateSigningRequest, DistinguishedName, KeyPair};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};

use super::ca_client::CaClient;
use super::goal::AcmeGoal;
use super::schedule::{IssuedCertificate, OrderFailure};

/// The only profile of Let's Encrypt that covers addresses. Its certificates last 160 hours.
const PROFILE: &str = "shortlived";
/// Maximum wait for the CA to validate, and to issue.
const PROCESSING_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The default policy doubles its delay, and so polls for only 8 of its 30 seconds.
const POLL_POLICY: RetryPolicy =
    RetryPolicy::new().initial_delay(POLL_INTERVAL).backoff(1.0).timeout(PROCESSING_TIMEOUT);
/// Time from a failed request to the next reading of the order.
const REREAD_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum length of the CA's own explanation in a message, in characters.
const MAX_DETAIL_LEN: usize = 500;

/// An order that the CA has accepted.
pub(super) struct AcmeOrder<'a> {
    goal: &'a AcmeGoal,
    client: CaClient,
    order: Order,
}

impl<'a> AcmeOrder<'a> {
    /// Registers the forest's account unless it exists, which accepts the CA's terms, and orders a certificate.
    ///
    /// # Errors
    /// Fails with `acme_order_failed` if the CA cannot be reached or refuses.
    pub(super) async fn place(goal: &'a AcmeGoal) -> Result<Self, OrderFailure> {
        let client = CaClient::new(&goal.ca).map_err(|err| order_fault(goal, &Error::Other(err.into())))?;
        let order = place_order(goal, &client).await.map_err(|err| uncounted_failure(goal, &client, &err))?;
        Ok(Self { goal, client, order })
    }

    /// Returns `false` if the CA still trusts earlier validations of all identifiers.
    pub(super) fn needs_validation(&mut self) -> bool {
        self.order.state().status != OrderStatus::Ready
    }

    /// Asks the CA to validate the identifiers, and waits for the result.
    ///
    /// # Errors
    /// Fails with `acme_validation_failed` and the CA's reason, or with `acme_order_failed` if no result can be read.
    pub(super) async fn validate(&mut self) -> Result<(), OrderFailure> {
        let poller = Poller::new(PROCESSING_TIMEOUT, REREAD_INTERVAL);
        loop {
            let result = self.await_validation().await;
            match (self.order.state().status, result) {
                (OrderStatus::Invalid, _) => break,
                (OrderStatus::Ready, _) | (_, Ok(_)) => return Ok(()),
                (_, Err(err)) => self.pause_or(poller, self.failure(&err)).await?,
            }
        }

        let fault = self.find_failed_challenge().await.unwrap_or_else(|| {
            Fault::new(Reason::AcmeValidationFailed, "the CA has rejected the order without a reason")
        });
        Err(OrderFailure { is_counted: true, ..fault.into() })
    }

    async fn await_validation(&mut self) -> Result<OrderStatus, Error> {
        if let Err(err) = self.accept_challenges().await {
            // `err` explains more than a failure of this request would.
            let _ = self.order.refresh().await;
            return Err(err);
        }
        self.order.poll_ready(&POLL_POLICY).await
    }

    async fn accept_challenges(&mut self) -> Result<(), Error> {
        let mut authorizations = self.order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            // Another node may have validated a host name, after which the CA can refuse this request.
            if authorization.status == AuthorizationStatus::Pending {
                let mut challenge =
                    authorization.challenge(ChallengeType::Http01).ok_or(Error::Unsupported("HTTP-01"))?;
                challenge.set_ready().await?;
            }
        }
        Ok(())
    }

    async fn find_failed_challenge(&mut self) -> Option<Fault> {
        let mut authorizations = self.order.authorizations();
        while let Ok(mut authorization) = authorizations.next().await? {
            let state = authorization.refresh().await.ok()?;
            if let Some(problem) = state.challenges.iter().find_map(|challenge| challenge.error.as_ref()) {
                let message =
                    format!("the CA could not validate {}: {}", state.identifier(), describe(problem));
                return Some(Fault::new(Reason::AcmeValidationFailed, message));
            }
        }
        None
    }

    /// Creates a key, and obtains its certificate.
    ///
    /// # Errors
    /// Fails with `acme_order_failed`.
    pub(super) async fn finalize(mut self) -> Result<IssuedCertificate, OrderFailure> {
        let goal = self.goal;
        let (key, request) = create_request(goal).map_err(|err| self.failure(&Error::Other(err.into())))?;
        let mut finalization_error = self.order.finalize_csr(request.der()).await.err();
        if let Some(err) = finalization_error.take_if(|err| is_refusal(err)) {
            return Err(self.failure(&err));
        }

        let chain = self.fetch_chain(finalization_error.as_ref()).await?;
        let Some((not_before, not_after)) = validity_period(&chain) else {
            return Err(OrderFailure {
                is_counted: true,
                ..self.failure(&Error::Str("a valid certificate"))
            });
        };
        Ok(IssuedCertificate {
            directory: goal.ca.directory_url().to_owned(),
            identifiers: goal.identifiers.clone(),
            chain_and_key: format!("{chain}\n{}", key.serialize_pem()).into(),
            not_before,
            not_after,
        })
    }

    /// Waits for the certificate, which the CA may have issued even after a `finalization_error`.
    async fn fetch_chain(&mut self, finalization_error: Option<&Error>) -> Result<String, OrderFailure> {
        let poller = Poller::new(PROCESSING_TIMEOUT, REREAD_INTERVAL);
        loop {
            let status = self.order.refresh().await.map(|state| state.status);
            let err = match status {
                Ok(OrderStatus::Ready | OrderStatus::Invalid) => {
                    let problem = self.order.state().error.clone();
                    let err = problem.map_or(Error::Str("a certificate"), Error::Api);
                    return Err(self.failure(finalization_error.unwrap_or(&err)));
                }
                Ok(_) => match self.order.poll_certificate(&POLL_POLICY).await {
                    Ok(chain) => return Ok(chain),
                    Err(err) => err,
                },
                Err(err) => err,
            };

            let is_counted = self.order.state().status != OrderStatus::Invalid;
            let failure = self.failure(finalization_error.unwrap_or(&err));
            self.pause_or(poller, OrderFailure { is_counted, ..failure }).await?;
        }
    }

    /// Waits for the next reading. Returns `failure` if the time is up, or if the CA has asked for a longer pause.
    async fn pause_or(&self, poller: Poller, failure: OrderFailure) -> Result<(), OrderFailure> {
        if failure.retry_after.is_some_and(|pause| pause.unsigned_abs() > PROCESSING_TIMEOUT) {
            return Err(failure);
        }
        poller.pause_or(failure).await
    }

    fn failure(&self, err: &Error) -> OrderFailure {
        uncounted_failure(self.goal, &self.client, err)
    }
}

fn uncounted_failure(goal: &AcmeGoal, client: &CaClient, err: &Error) -> OrderFailure {
    OrderFailure { retry_after: client.remaining_pause(), ..order_fault(goal, err).into() }
}

/// Returns a new key and its signing request. `Order::finalize` would lose the key if its request failed.
fn create_request(goal: &AcmeGoal) -> Result<(KeyPair, CertificateSigningRequest), rcgen::Error> {
    let mut params = CertificateParams::new(goal.identifiers.clone())?;
    // Let's Encrypt would check rcgen's default common name as a host name.
    params.distinguished_name = DistinguishedName::new();
    let key = generate_p256_key()?;
    let request = params.serialize_request(&key)?;
    Ok((key, request))
}

async fn place_order(goal: &AcmeGoal, client: &CaClient) -> Result<Order, Error> {
    let der = PrivatePkcs8KeyDer::from_pem_slice(goal.account_key.expose().as_bytes())
        .map_err(|_| Error::KeyRejected)?;
    let key = (Key::from_pkcs8_der(der.clone_key())?, der.into());
    let builder = Account::builder_with_http(Box::new(client.clone()));
    let (account, _) = builder.create_from_key(key, goal.ca.directory_url().to_owned()).await?;

    let to_identifier =
        |text: &String| text.parse().map_or_else(|_| Identifier::Dns(text.clone()), Identifier::Ip);
    let identifiers: Vec<_> = goal.identifiers.iter().map(to_identifier).collect();
    let mut order = NewOrder::new(&identifiers);
    if account.profiles().any(|profile| profile.name == PROFILE) {
        order = order.profile(PROFILE);
    }
    account.new_order(&order).await
}

/// Returns the times at which the first certificate of the PEM `chain` becomes valid and expires.
fn validity_period(chain: &str) -> Option<(Timestamp, Timestamp)> {
    let der = CertificateDer::from_pem_slice(chain.as_bytes()).ok()?;
    let (_, certificate) = x509_parser::parse_x509_certificate(&der).ok()?;
    let validity = certificate.validity();
    let not_before = Timestamp::from_second(validity.not_before.timestamp()).ok()?;
    let not_after = Timestamp::from_second(validity.not_after.timestamp()).ok()?;
    Some((not_before, not_after))
}

fn is_refusal(err: &Error) -> bool {
    matches!(err, Error::Api(problem) if problem.status.is_some_and(|status| status < 500))
}

fn order_fault(goal: &AcmeGoal, err: &Error) -> Fault {
    let directory = goal.ca.directory_url();
    let message = match err {
        Error::Api(problem) => format!("the CA has refused the order: {}", describe(problem)),
        Error::Json(_) => format!("{directory} did not respond as an ACME directory does"),
        _ => format!("the order at {directory} has failed: {}", root_cause_message(err)),
    };
    Fault::new(Reason::AcmeOrderFailed, message)
}

/// Returns the CA's own explanation, as one line. It can quote the response of any web server.
fn describe(problem: &Problem) -> String {
    let text = problem.detail.as_deref().or(problem.r#type.as_deref()).unwrap_or("it gave no reason");
    text.chars().map(|char| if char.is_control() { ' ' } else { char }).take(MAX_DETAIL_LEN).collect()
}

#[cfg(test)]
mod tests;
