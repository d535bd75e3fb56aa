//! The agent's HTTP server. Responses about this node come from the last published snapshot, so they never wait for the
//! share or the engine.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::{ConnectInfo, FromRef, RawQuery, Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware;
use axum::response::sse::{self, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use backon::{BackoffBuilder, ExponentialBuilder};
use forest_core::health::{CONTENT_TYPE, CheckName, HealthReport, Status};
use futures::future::BoxFuture;
use futures::{Stream, StreamExt as _, stream};
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::health::accept::{Limits, accept, listen};
use crate::health::answers::Answers;
use crate::health::gathering::{Gathering, Told};
use crate::health::metrics::{self, metrics};
use crate::health::page::Page;
use crate::health::tls::Tls;
use crate::health::{Audience, passed_on, report};
use crate::node::{EventRecord, Snapshot};

type Snapshots = watch::Receiver<Arc<Snapshot>>;

/// Source of health data for the whole forest.
pub trait Forest: Send + Sync {
    /// Queries every node. A node that does not respond in time maps to `None`.
    fn gather(&self) -> BoxFuture<'static, BTreeMap<String, Option<Told>>>;
}

/// State shared by the request handlers.
#[derive(Clone)]
struct Sources {
    snapshots: Snapshots,
    forest: Arc<Gathering>,
    answers: Arc<Answers>,
}

impl FromRef<Sources> for Snapshots {
    fn from_ref(sources: &Sources) -> Self {
        sources.snapshots.clone()
    }
}

/// Keep-alive interval of an event stream. It must be below the 30 s idle timeout.
const SIGN_OF_LIFE: Duration = Duration::from_secs(10);
/// Time without a reconciler heartbeat after which `/livez` fails. The heartbeat comes every second.
const DEAD_AFTER: Duration = Duration::from_secs(30);

/// The running server.
#[derive(Debug)]
pub struct Server {
    task: tokio::task::JoinHandle<()>,
}

impl Server {
    /// Serves HTTP on `address` until `stop` is cancelled. If the port is in use, binding is retried indefinitely,
    /// because the agent must not exit over a problem in its environment.
    pub fn start(
        address: SocketAddr,
        snapshots: Snapshots,
        forest: Arc<dyn Forest>,
        certificate: PathBuf,
        stop: CancellationToken,
    ) -> Self {
        let task = tokio::spawn(async move {
            tokio::select! {
                () = serve(address, router(snapshots, forest), Tls::new(certificate)) => {}
                () = stop.cancelled() => {}
            }
        });
        Self { task }
    }

    pub async fn stopped(self) {
        if let Err(err) = self.task.await {
            tracing::warn!(%err, "the health server task failed");
        }
    }
}

/// Serves forever, retrying with backoff while the port cannot be bound.
async fn serve(address: SocketAddr, app: Router, tls: Tls) {
    let pauses = ExponentialBuilder::default()
        .with_max_delay(Duration::from_secs(30))
        .with_jitter()
        .without_max_times();
    let mut pauses = pauses.build();
    loop {
        match listen(address) {
            Ok(listener) => {
                tracing::info!(url = %format_args!("http://{address}/health"), "serving the health endpoint");
                match accept(listener, app, tls, Limits::of_process()).await {}
            }
            Err(err) => tracing::warn!(%address, %err, "failed to listen on the health port; retrying"),
        }
        tokio::time::sleep(pauses.next().unwrap_or(Duration::from_secs(30))).await;
    }
}

/// Builds the router. The handlers require [`SocketAddr`] connect info.
pub fn router(snapshots: Snapshots, forest: Arc<dyn Forest>) -> Router {
    let forest = Arc::new(Gathering::new(forest));
    Router::new()
        .route("/", get(page))
        .route("/health", get(health))
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .route("/events", get(events))
        .route("/forest", get(whole_forest))
        .route("/metrics", get(prometheus))
        .fallback(unknown)
        .layer(middleware::map_request(by_name))
        .with_state(Sources { snapshots, forest, answers: Arc::default() })
}

/// Treats a request as untrusted if its `Host` header is a name other than `localhost`. This prevents DNS rebinding: a
/// foreign page in a local browser could otherwise point its own name at this host and read the full report.
async fn by_name(mut request: Request) -> Request {
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    if !is_address(host)
        && let Some(ConnectInfo(caller)) = request.extensions_mut().get_mut::<ConnectInfo<SocketAddr>>()
    {
        caller.set_ip(Ipv6Addr::UNSPECIFIED.into());
    }
    request
}

fn is_address(host: &str) -> bool {
    let is_port = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    let name = host.rsplit_once(':').filter(|(_, port)| is_port(port)).map_or(host, |(name, _)| name);
    let name = name.trim_matches(['[', ']']);
    // An empty host is safe, because browsers always send the header.
    name.is_empty() || name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok()
}

fn current(snapshots: &Snapshots, caller: SocketAddr) -> (Arc<Snapshot>, HealthReport) {
    let snapshot = Arc::clone(&snapshots.borrow());
    let audience = Audience::of(caller.ip(), &snapshot);
    let report = report(&snapshot, audience, Instant::now(), Timestamp::now());
    (snapshot, report)
}

async fn health(State(sources): State<Sources>, ConnectInfo(caller): ConnectInfo<SocketAddr>) -> Response {
    let snapshot = Arc::clone(&sources.snapshots.borrow());
    let (status, body) = sources.answers.of(&snapshot, Audience::of(caller.ip(), &snapshot), Instant::now());
    let code = if status == Status::Fail { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
    let headers = [
        (header::CONTENT_TYPE, HeaderValue::from_static(CONTENT_TYPE)),
        (header::CACHE_CONTROL, HeaderValue::from_static("no-store")),
    ];
    (code, headers, body).into_response()
}

/// `GET /metrics`: the health report for Prometheus. It contains no log lines or addresses. An untrusted caller sees
/// whether the engine runs, but not its pid.
async fn prometheus(
    State(snapshots): State<Snapshots>,
    ConnectInfo(caller): ConnectInfo<SocketAddr>,
    headers: HeaderMap,
) -> Response {
    let (snapshot, report) = current(&snapshots, caller);
    let accepts = headers.get(header::ACCEPT).and_then(|types| types.to_str().ok()).unwrap_or_default();
    let wants_plain = accepts.contains("text/plain") && !accepts.contains("application/openmetrics-text");
    match metrics(&report, snapshot.engine.pid.is_some(), &snapshot.acts) {
        Ok(text) if wants_plain => {
            ([(header::CONTENT_TYPE, metrics::PLAIN)], metrics::plain(&text)).into_response()
        }
        Ok(text) => ([(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], text).into_response(),
        Err(err) => (StatusCode::INTERNAL_SERVER_ERROR, err.to_string()).into_response(),
    }
}

/// `GET /livez`: reports whether the agent itself is making progress. The body identifies the agent, so that another
/// node can check before it replaces a registry entry. It also echoes the caller's source address, which the firewall
/// may be blocking.
async fn livez(State(snapshots): State<Snapshots>, ConnectInfo(caller): ConnectInfo<SocketAddr>) -> Response {
    let snapshot = Arc::clone(&snapshots.borrow());
    let alive = snapshot.beat.elapsed() <= DEAD_AFTER;
    let body = json!({
        "status": if alive { "pass" } else { "fail" },
        "forest_id": snapshot.forest.as_str(),
        "node_id": snapshot.node.as_str(),
        "instance": &*snapshot.instance,
        "process": crate::instance::of_process(),
        "caller": caller.ip().to_canonical(),
    });
    verdict(alive, body)
}

/// `GET /readyz`: succeeds if the process, server and JetStream checks all pass.
async fn readyz(
    State(snapshots): State<Snapshots>,
    ConnectInfo(caller): ConnectInfo<SocketAddr>,
) -> Response {
    let (_, report) = current(&snapshots, caller);
    let asked = [CheckName::EngineProcess, CheckName::NatsServer, CheckName::NatsJetstream];
    let asked = asked.map(|name| (name, &report.checks[name]));
    let missing: Vec<_> = asked
        .iter()
        .filter(|(_, check)| check.status != Status::Pass)
        .map(|(name, check)| json!({"check": name.as_str(), "reason": check.reason, "output": check.output}))
        .collect();
    let ready = missing.is_empty();
    verdict(ready, json!({"status": if ready { "pass" } else { "fail" }, "missing": missing}))
}

/// `GET /`: the status page. Its Content Security Policy allows only its own script, and requests only to this server.
async fn page(State(sources): State<Sources>, ConnectInfo(caller): ConnectInfo<SocketAddr>) -> Response {
    let snapshot = Arc::clone(&sources.snapshots.borrow());
    let audience = Audience::of(caller.ip(), &snapshot);
    let gathered = sources.forest.join().await;
    let report = |told: &Told| passed_on(told.report.clone(), audience);
    let nodes = gathered.iter().map(|(node, told)| (node.clone(), told.as_ref().map(report))).collect();
    let told = gathered.iter().filter_map(|(node, told)| Some((node, told.as_ref()?)));
    let events = told.flat_map(|(node, told)| {
        told_to(audience, told.events.clone()).into_iter().map(|event| (node.as_str(), event))
    });
    let page = Page {
        forest: snapshot.forest.as_str(),
        node: snapshot.node.as_str(),
        status: whole(&gathered),
        nodes: &nodes,
        events: &events.collect::<Vec<_>>(),
    };
    let nonce = format!("{:032x}", rand::random::<u128>());
    let policy = format!(
        "default-src 'none'; style-src 'nonce-{nonce}'; script-src 'nonce-{nonce}'; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    );
    let headers = [
        (header::CONTENT_TYPE, "text/html; charset=utf-8".to_owned()),
        (header::CACHE_CONTROL, "no-store".to_owned()),
        (header::CONTENT_SECURITY_POLICY, policy),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff".to_owned()),
        (header::REFERRER_POLICY, "no-referrer".to_owned()),
    ];
    (headers, page.render(&nonce).into_string()).into_response()
}

/// Returns the overall status of the forest, computed as in `morpheus status`.
fn whole(gathered: &BTreeMap<String, Option<Told>>) -> Status {
    let said: Vec<_> = gathered.values().map(|told| told.as_ref().map(|told| told.report.status)).collect();
    forest_core::health::verdict(&said)
}

/// `GET /forest`: the health of every node, and the names of the unreachable ones. Concurrent callers share one query.
async fn whole_forest(
    State(sources): State<Sources>,
    ConnectInfo(caller): ConnectInfo<SocketAddr>,
) -> Json<Value> {
    let snapshot = Arc::clone(&sources.snapshots.borrow());
    let audience = Audience::of(caller.ip(), &snapshot);
    let gathered = sources.forest.join().await;
    let silent: Vec<_> = gathered.iter().filter(|(_, told)| told.is_none()).map(|(node, _)| node).collect();
    let status = whole(&gathered);
    let nodes: Vec<_> = gathered
        .iter()
        .map(|(node, told)| {
            let report = told.as_ref().map(|told| passed_on(told.report.clone(), audience));
            json!({"node_id": node, "health": report})
        })
        .collect();
    Json(json!({"forest_id": snapshot.forest.as_str(), "status": status, "nodes": nodes, "unreachable": silent}))
}

/// `GET /events`: the recent events. With `?follow`, streams new events as server-sent events until the client
/// disconnects.
async fn events(
    State(snapshots): State<Snapshots>,
    ConnectInfo(caller): ConnectInfo<SocketAddr>,
    RawQuery(query): RawQuery,
) -> Response {
    if query.as_deref() == Some("follow") {
        return follow(snapshots, caller.ip()).into_response();
    }
    let snapshot = Arc::clone(&snapshots.borrow());
    let audience = Audience::of(caller.ip(), &snapshot);
    Json(json!({"events": told_to(audience, snapshot.events.all())})).into_response()
}

fn follow(snapshots: Snapshots, caller: IpAddr) -> Sse<impl Stream<Item = Result<sse::Event, Infallible>>> {
    let known = snapshots.borrow().events.count();
    let changes = stream::unfold((snapshots, known), move |(mut snapshots, known)| async move {
        let is_news = |snapshot: &Arc<Snapshot>| snapshot.events.count() != known;
        let snapshot = Arc::clone(&*snapshots.wait_for(is_news).await.ok()?);
        let news = told_to(Audience::of(caller, &snapshot), snapshot.events.after(known));
        let news = news.into_iter().filter_map(|event| sse::Event::default().json_data(event).ok());
        Some((stream::iter(news.map(Ok).collect::<Vec<_>>()), (snapshots, snapshot.events.count())))
    });
    // Start the response immediately, or the request would time out.
    let begins = stream::iter([Ok(sse::Event::default().comment("streaming new events"))]);
    Sse::new(begins.chain(changes.flatten())).keep_alive(KeepAlive::new().interval(SIGN_OF_LIFE))
}

fn told_to(audience: Audience, mut events: Vec<EventRecord>) -> Vec<EventRecord> {
    if audience == Audience::Stranger {
        events.iter_mut().for_each(|event| event.message.clear());
    }
    events
}

async fn unknown(request: Request) -> Response {
    let message = format!(
        "unknown path {}; the endpoints are / (status page), /health, /livez, /readyz, /events, /forest and \
         /metrics",
        request.uri().path()
    );
    (StatusCode::NOT_FOUND, Json(json!({"error": {"reason": "not_found", "message": message}})))
        .into_response()
}

fn verdict(good: bool, body: Value) -> Response {
    let code = if good { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (code, Json(body)).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ip_literal_localhost_and_empty_hosts_can_be_trusted() {
        for host in
            ["127.0.0.1:8223", "127.0.0.1", "[::1]:8223", "[fd00::2]", "localhost:8223", "LOCALHOST", ""]
        {
            assert!(is_address(host), "{host}");
        }
        for host in
            ["example.org:8223", "example.org", "127.0.0.1.example.org", "localhost.example.org:8223", "a:b"]
        {
            assert!(!is_address(host), "{host}");
        }
    }
}
