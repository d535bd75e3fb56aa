//! Orders from a CA that fails as Let's Encrypt's server does, and as Pebble cannot be made to.

use std::collections::VecDeque;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use forest_core::spec::AcmeSpec;
use jiff::SignedDuration;
use serde_json::{Value, json};

use super::*;

/// A request that fails once.
struct PlannedFailure {
    path: &'static str,
    status: u16,
    /// The status of the order afterwards.
    order_status: &'static str,
    retry_after: Option<&'static str>,
}

impl PlannedFailure {
    fn new(path: &'static str, status: u16, order_status: &'static str) -> Self {
        Self { path, status, order_status, retry_after: None }
    }
}

struct FakeCa {
    url: String,
    order_status: &'static str,
    failures: VecDeque<PlannedFailure>,
}

impl FakeCa {
    /// Starts a CA whose requests fail in the order of `failures`, and returns a goal that names it.
    fn start(failures: impl Into<VecDeque<PlannedFailure>>) -> AcmeGoal {
        let listener = crate::listener::listen((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let spec = AcmeSpec { directory: Some(format!("{url}/directory")), roots: None };

        let ca = Arc::new(Mutex::new(Self { url, order_status: "pending", failures: failures.into() }));
        let router = Router::new().fallback(async move |uri: Uri| ca.lock().unwrap().respond(uri.path()));
        tokio::spawn(axum::serve(listener, router).into_future());
        AcmeGoal { ca: spec, ..AcmeGoal::example(0, 1) }
    }

    fn respond(&mut self, path: &str) -> Response {
        let headers = [("replay-nonce", "nonce".to_owned()), ("location", format!("{}/order", self.url))];
        if let Some(failure) = self.failures.pop_front_if(|failure| failure.path == path) {
            self.order_status = failure.order_status;
            let status = StatusCode::from_u16(failure.status).unwrap();
            let retry_after = failure.retry_after.map(|value| [("retry-after", value)]);
            let problem = json!({"status": failure.status, "detail": "canary"});
            return (status, headers, retry_after, problem.to_string()).into_response();
        }

        match path {
            "/challenge" => self.order_status = "ready",
            "/finalize" => self.order_status = "valid",
            "/certificate" => {
                let issued = rcgen::generate_simple_self_signed(["grove.example.org".to_owned()]).unwrap();
                return (headers, issued.cert.pem()).into_response();
            }
            _ => {}
        }
        (headers, self.resource(path).to_string()).into_response()
    }

    fn resource(&self, path: &str) -> Value {
        let url = |path: &str| format!("{}/{path}", self.url);
        let status =
            if matches!(self.order_status, "pending" | "invalid") { self.order_status } else { "valid" };
        let challenge =
            json!({"type": "http-01", "url": url("challenge"), "token": "token", "status": status});
        let identifier = json!({"type": "dns", "value": "grove.example.org"});
        match path {
            "/directory" => {
                json!({"newNonce": url("nonce"), "newAccount": url("account"), "newOrder": url("new-order")})
            }
            "/challenge" => challenge,
            "/authorization" => {
                json!({"identifier": identifier, "status": status, "challenges": [challenge]})
            }
            _ => json!({
                "status": self.order_status,
                "authorizations": [url("authorization")],
                "finalize": url("finalize"),
                "certificate": url("certificate"),
            }),
        }
    }
}

async fn obtain(goal: &AcmeGoal) -> Result<IssuedCertificate, OrderFailure> {
    let mut order = AcmeOrder::place(goal).await?;
    order.validate().await?;
    order.finalize().await
}

#[tokio::test]
async fn order_survives_errors_after_which_the_ca_has_done_its_part() {
    let goal = FakeCa::start([
        PlannedFailure::new("/order", 503, "ready"),
        PlannedFailure::new("/finalize", 500, "valid"),
    ]);

    let certificate = obtain(&goal).await.unwrap();

    assert!(certificate.chain_and_key.expose().contains("PRIVATE KEY"));
}

#[tokio::test]
async fn only_what_the_ca_counts_is_counted() {
    for (path, order_status, is_counted) in
        [("/challenge", "invalid", true), ("/finalize", "invalid", false), ("/finalize", "ready", false)]
    {
        let goal = FakeCa::start([PlannedFailure::new(path, 500, order_status)]);

        let failure = obtain(&goal).await.unwrap_err();

        assert_eq!(failure.is_counted, is_counted, "{path} {order_status}: {failure:?}");
    }
}

#[tokio::test]
async fn failure_has_the_pause_that_the_ca_asks_for() {
    for (path, status, order_status) in [("/new-order", 429, "pending"), ("/order", 503, "pending")] {
        let failure = PlannedFailure::new(path, status, order_status);
        let goal = FakeCa::start([PlannedFailure { retry_after: Some("3600"), ..failure }]);

        let failure = obtain(&goal).await.unwrap_err();

        assert!(!failure.is_counted && failure.fault.message.contains("canary"), "{failure:?}");
        assert!(failure.retry_after > Some(SignedDuration::from_mins(50)), "{failure:?}");
    }
}
