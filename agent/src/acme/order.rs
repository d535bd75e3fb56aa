//! The requests of one order, through instant-acme. The behaviour that the comments describe is that of its version 0.8.5.

use std::pin::Pin;
use std::time::Duration;

use axum::http::{Request, Response};
use bytes::Bytes;
use forest_basics::error::root_cause_message;
use forest_basics::fault::Fault;
use forest_basics::http::{self, ProxyPolicy, TrustRoots};
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use instant_acme::{
    Account, AuthorizationStatus, BodyWrapper, BytesResponse, ChallengeType, Error, HttpClient, Identifier,
    Key, NewOrder, Order, OrderStatus, Problem, RetryPolicy,
};
use jiff::Timestamp;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};

use super::goal::AcmeGoal;
use super::schedule::IssuedCertificate;

/// The only profile of Let's Encrypt that covers addresses. Its certificates last 160 hours.
const PROFILE: &str = "shortlived";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum wait for the CA to validate, and to issue.
const PROCESSING_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The default policy doubles its delay, and so polls for only 8 of its 30 seconds.
const POLL_POLICY: RetryPolicy =
    RetryPolicy::new().initial_delay(POLL_INTERVAL).backoff(1.0).timeout(PROCESSING_TIMEOUT);
const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// Maximum length of the CA's own explanation in a message, in characters.
const MAX_DETAIL_LEN: usize = 500;

/// An order that the CA has accepted.
pub(super) struct AcmeOrder<'a> {
    goal: &'a AcmeGoal,
    order: Order,
}

/// The reason why an order has produced no certificate.
pub(super) struct IssuanceFailure {
    pub(super) fault: Fault,
    /// Whether it is certain that the CA has issued none.
    pub(super) was_refused: bool,
}

impl<'a> AcmeOrder<'a> {
    /// Registers the forest's account unless it exists, which accepts the CA's terms, and orders a certificate.
    ///
    /// # Errors
    /// Fails with `acme_order_failed` if the CA cannot be reached or refuses.
    pub(super) async fn place(goal: &'a AcmeGoal) -> Result<Self, Fault> {
        let order = place_order(goal).await.map_err(|err| order_fault(goal, &err))?;
        Ok(Self { goal, order })
    }

    /// Returns `false` if the CA still trusts earlier validations of all identifiers.
    pub(super) fn needs_validation(&mut self) -> bool {
        self.order.state().status != OrderStatus::Ready
    }

    /// Asks the CA to validate the identifiers, and waits for the result.
    ///
    /// # Errors
    /// Fails with `acme_validation_failed` and the CA's reason, or with `acme_order_failed` if a request fails.
    pub(super) async fn validate(&mut self) -> Result<(), Fault> {
        let result = match self.accept_challenges().await {
            Ok(()) => self.order.poll_ready(&POLL_POLICY).await,
            Err(err) => Err(err),
        };
        match result {
            Ok(OrderStatus::Ready) => Ok(()),
            Ok(_) | Err(Error::Api(_)) if let Some(fault) = self.find_failed_challenge().await => Err(fault),
            Ok(_) => Err(Fault::new(
                Reason::AcmeValidationFailed,
                "the CA has rejected the order without a reason",
            )),
            Err(err) => Err(order_fault(self.goal, &err)),
        }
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
    pub(super) async fn finalize(mut self) -> Result<IssuedCertificate, IssuanceFailure> {
        let goal = self.goal;
        let failure =
            |err: &Error, was_refused| IssuanceFailure { fault: order_fault(goal, err), was_refused };
        let key = self.order.finalize().await.map_err(|err| failure(&err, is_refusal(&err)))?;

        // The certificate counts towards the CA's limits by now, so a failed request does not abandon it.
        let poller = Poller::new(PROCESSING_TIMEOUT, POLL_INTERVAL);
        let chain = loop {
            match self.order.poll_certificate(&POLL_POLICY).await {
                Ok(chain) => break chain,
                Err(err) if self.order.state().status == OrderStatus::Invalid => {
                    return Err(failure(&err, true));
                }
                Err(err) => poller.pause_or(failure(&err, false)).await?,
            }
        };

        let (not_before, not_after) =
            validity_period(&chain).ok_or_else(|| failure(&Error::Str("a valid certificate"), false))?;
        Ok(IssuedCertificate {
            directory: goal.ca.directory_url().to_owned(),
            identifiers: goal.identifiers.clone(),
            chain_and_key: format!("{chain}\n{key}").into(),
            not_before,
            not_after,
        })
    }
}

async fn place_order(goal: &AcmeGoal) -> Result<Order, Error> {
    let der = PrivatePkcs8KeyDer::from_pem_slice(goal.account_key.expose().as_bytes())
        .map_err(|_| Error::KeyRejected)?;
    let key = (Key::from_pkcs8_der(der.clone_key())?, der.into());
    let client = AcmeHttpClient::new(goal.ca.roots.as_deref()).map_err(|err| Error::Other(err.into()))?;
    let builder = Account::builder_with_http(Box::new(client));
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

/// Sends instant-acme's requests with the agent's own HTTP client.
struct AcmeHttpClient(reqwest::Client);

impl AcmeHttpClient {
    /// Returns a client that trusts the PEM certificates in `roots` besides those of the operating system.
    fn new(roots: Option<&str>) -> reqwest::Result<Self> {
        let roots = reqwest::Certificate::from_pem_bundle(roots.unwrap_or_default().as_bytes())?;
        let builder = http::client_builder(ProxyPolicy::FromEnvironment, TrustRoots::System)
            .tls_certs_merge(roots)
            // RFC 8555 requires this header.
            .user_agent(concat!("forest-agent/", env!("CARGO_PKG_VERSION")))
            .timeout(REQUEST_TIMEOUT);
        builder.build().map(Self)
    }
}

impl HttpClient for AcmeHttpClient {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let client = self.0.clone();
        Box::pin(async move { send(&client, request).await.map_err(Error::Other) })
    }
}

async fn send(
    client: &reqwest::Client,
    request: Request<BodyWrapper<Bytes>>,
) -> Result<BytesResponse, Box<dyn std::error::Error + Send + Sync>> {
    let response = client.execute(request.map(reqwest::Body::wrap).try_into()?).await?;

    let mut head = Response::new(());
    *head.status_mut() = response.status();
    head.headers_mut().clone_from(response.headers());
    let body = http::read_body(response, MAX_RESPONSE_BYTES)
        .await
        .map_err(|_| "the response is incomplete or too large")?;
    Ok(head.map(|()| BodyWrapper::from(body)).into())
}
