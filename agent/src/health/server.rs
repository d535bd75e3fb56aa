//! The agent's HTTP server. Responses about this node come from the last published status, so they never wait for the
//! share. The metrics and the views of the streams and of the whole forest may wait for servers or other agents.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Json, Router};
use backon::{BackoffBuilder, ExponentialBuilder};
use forest_basics::fault::Fault;
use forest_basics::id::NodeId;
use forest_basics::reason::{HealthStatus, Reason};
use forest_core::diagnosis::node_hosts::NodeHosts;
use forest_core::diagnosis::suggested_command::{adapt_commands, fill_placeholder};
use forest_core::diagnosis::{ForestReach, ForestState, diagnose};
use forest_core::health::CONTENT_TYPE;
use forest_core::output::{
    AgentEventLogEntry, AgentEventsResponse, AgentIdentity, ErrorOutput, ForestHealthResponse,
    ForestHealthResponseNode, HttpProbeStatus, LivenessResponse, ReadinessResponse, UnmetReadinessCheck,
};
use forest_core::status_page::widgets::MessageRenderer;
use forest_core::status_page::{StatusPage, StatusPageServer};
use futures::{FutureExt as _, stream};
use jiff::Timestamp;
use serde::Serialize;
use serde_json::json;
use tokio::sync::Semaphore;

use crate::agent_client::{ForestHealthSource, NodeHealth};
use crate::context::NodeContext;
use crate::data::stream_inventory::StreamInventoryGatherer;
use crate::health::caller::HttpCaller;
use crate::health::forest_cache::ForestHealthCache;
use crate::health::forest_state::{forest_state, is_watching};
use crate::health::metrics::render_metrics;
use crate::health::report_cache::HealthReportCache;
use crate::health::{HttpCallerTrustLevel, build_report, nats_metrics, prometheus, redact_peer_report};
use crate::listener::{
    ConnLimits, ConnTimeouts, ConnectionTasks, EvictionCounts, TlsAcceptorCache, descriptor_limit, listen,
    serve_connection,
};
use crate::node::NodeStatus;

/// State shared by the health server's request handlers.
#[derive(Clone)]
struct HealthHandlerState {
    forest_cache: Arc<ForestHealthCache>,
    report_cache: Arc<HealthReportCache>,
    context: NodeContext,
    streams: StreamInventoryGatherer,
    scrapes: Arc<Semaphore>,
    evictions: EvictionCounts,
}

const TIMEOUTS: ConnTimeouts =
    ConnTimeouts { request: Duration::from_secs(5), idle: Duration::from_secs(30) };
/// Number of scrapes whose data may be in memory at once. It allows for a pair of Prometheus servers and a person.
const MAX_CONCURRENT_SCRAPES: usize = 3;
/// Time without a reconciler heartbeat after which `/livez` fails. An idle node has one at least every ten seconds.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves the health endpoints forever, retrying with backoff while the port cannot be bound, because the agent
/// must not exit over a problem in its environment.
#[expect(clippy::disallowed_methods, reason = "the delay is an exponential backoff")]
pub async fn serve(address: SocketAddr, app: Router, tls: TlsAcceptorCache, evictions: EvictionCounts) {
    let backoff = ExponentialBuilder::default()
        .with_max_delay(Duration::from_secs(30))
        .with_jitter()
        .without_max_times();
    let mut backoff = backoff.build();
    loop {
        match listen(address) {
            Ok(listener) => {
                tracing::info!(url = %format_args!("http://{address}/health"), "serving the health endpoint");
                let limits = ConnLimits::for_health_port(descriptor_limit());
                let serve = move |connection| {
                    serve_connection(connection, app.clone(), Some(tls.clone()), TIMEOUTS).map(drop)
                };
                // `accept` never returns, so its result has no value to match.
                match ConnectionTasks::new(limits, evictions).accept(&listener, serve).await {}
            }
            Err(err) => tracing::warn!(%address, %err, "failed to listen on the health port; retrying"),
        }
        tokio::time::sleep(backoff.next().unwrap_or(Duration::from_secs(30))).await;
    }
}

/// Builds the HTTP router of the health endpoints. The handlers require [`SocketAddr`] connect info.
pub fn router(
    context: NodeContext,
    forest: Arc<dyn ForestHealthSource>,
    streams: StreamInventoryGatherer,
    evictions: EvictionCounts,
) -> Router {
    let status_updates = context.status_updates.clone();
    let forest_cache = Arc::new(ForestHealthCache::new(forest));
    Router::new()
        .route("/", get(get_page))
        .route("/health", get(get_health))
        .route("/livez", get(get_livez))
        .route("/readyz", get(get_readyz))
        .route("/events", get(get_events))
        .route("/forest", get(get_forest))
        .route("/streams", get(get_streams))
        .route("/streams/health", get(get_stream_health))
        .route("/metrics", get(get_metrics))
        .route("/targets", get(get_targets))
        .fallback(not_found)
        .layer(Extension(status_updates))
        .with_state(HealthHandlerState {
            forest_cache,
            report_cache: Arc::default(),
            context,
            streams,
            scrapes: Arc::new(Semaphore::new(MAX_CONCURRENT_SCRAPES)),
            evictions,
        })
}

async fn get_health(State(state): State<HealthHandlerState>, caller: HttpCaller) -> Response {
    let (status, body) = state.report_cache.get_or_render(&caller.node_status, caller.trust, Instant::now());
    let code = if status == HealthStatus::Fail { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
    let headers = [
        (header::CONTENT_TYPE, HeaderValue::from_static(CONTENT_TYPE)),
        (header::CACHE_CONTROL, HeaderValue::from_static("no-store")),
    ];
    (code, headers, body).into_response()
}

/// `GET /metrics`: the health report for Prometheus, and the NATS metrics for a caller that may see stream names.
async fn get_metrics(State(state): State<HealthHandlerState>, caller: HttpCaller) -> Response {
    let trust = caller.scraper_trust(&state.context.settings);
    let node_status = caller.node_status;
    let report = build_report(&node_status, trust, Instant::now(), Timestamp::now());
    let problems = if is_watching(&node_status) {
        diagnose(&state_of(&node_status, &*state.forest_cache.get().await)).problems
    } else {
        Vec::new()
    };
    let webhooks = state.context.observed.borrow().nimsforest.webhooks.response_counts();
    let own = render_metrics(&report, &node_status, &problems, &state.evictions, &webhooks);

    let headers = [(header::CONTENT_TYPE, prometheus::CONTENT_TYPE)];
    if trust == HttpCallerTrustLevel::Untrusted {
        return (headers, own).into_response();
    }

    let permit = Arc::clone(&state.scrapes).acquire_owned().await;
    // The permit is held until the last piece of the servers' metrics has been rendered.
    let pieces = nats_metrics::scrape(&state.context.settings, &state.streams, &node_status).await.chain(
        std::iter::once_with(move || {
            drop(permit);
            own
        }),
    );
    (headers, Body::from_stream(stream::iter(pieces.map(Ok::<_, !>)))).into_response()
}

/// `GET /targets`: the health ports of all nodes, in the format of Prometheus's HTTP service discovery.
async fn get_targets(State(state): State<HealthHandlerState>, caller: HttpCaller) -> Response {
    if caller.scraper_trust(&state.context.settings) == HttpCallerTrustLevel::Untrusted {
        let message = format!("{} may not list the nodes", caller.source.to_canonical());
        return forbidden(
            &Fault::new(Reason::StreamsHidden, message)
                .with_remedy("add it to monitoring_from in the forest's spec"),
        );
    }

    let settings = &state.context.settings;
    let observed = state.context.observed.borrow();
    // After an error, Prometheus keeps the targets that it has. An incomplete list would replace them.
    let (Some(own), Some(_)) = (observed.network.address(), &observed.share.registry) else {
        return StatusCode::SERVICE_UNAVAILABLE.into_response();
    };

    let peers = observed.share.peers();
    let nodes = peers.peers.iter().map(|peer| (peer.id.as_str(), peer.agent_addr()));
    let nodes =
        nodes.chain([(settings.node.as_str(), SocketAddr::new(own.ip(), settings.listen.health.port()))]);
    let groups = nodes.map(|(node, address)| json!({"targets": [address], "labels": {"instance": node}}));
    Json(groups.collect::<Vec<_>>()).into_response()
}

/// `GET /livez`: reports whether the agent itself is making progress. The body identifies the agent, so that another
/// node can check before it replaces a registry entry. It also echoes the caller's source address, which the firewall
/// may be blocking.
async fn get_livez(HttpCaller { node_status, ip_for_trust, .. }: HttpCaller) -> Response {
    let status = HttpProbeStatus::pass_if(node_status.last_heartbeat.elapsed() <= HEARTBEAT_TIMEOUT);
    let identity = AgentIdentity {
        forest_id: node_status.agent.forest.clone(),
        node_id: node_status.agent.node.clone(),
        instance: node_status.agent.instance.to_string(),
        process: forest_host::instance_id::process_instance_id().to_owned(),
        caller: ip_for_trust.to_canonical(),
        time: forest_basics::time::round_to_seconds(Timestamp::now()),
    };
    probe_response(status, LivenessResponse { status, identity })
}

/// `GET /readyz`: succeeds if the process, server and JetStream checks all pass. Advisory warnings do not count.
/// For example, consumers must still reach a full store to drain it, and all servers may be slow at once.
async fn get_readyz(HttpCaller { node_status, trust, .. }: HttpCaller) -> Response {
    let report = build_report(&node_status, trust, Instant::now(), Timestamp::now());
    let missing: Vec<_> = ReadinessResponse::REQUIRED_CHECKS
        .into_iter()
        .map(|name| (name, &report.checks[name]))
        .filter(|(_, check)| !check.passes_or_is_advisory())
        .map(|(name, check)| UnmetReadinessCheck {
            check: name,
            reason: check.reason.clone(),
            output: check.output.clone(),
        })
        .collect();
    let status = HttpProbeStatus::pass_if(missing.is_empty());
    probe_response(status, ReadinessResponse { status, missing })
}

/// `GET /`: the status page. It shows what `/forest` and `/events` reveal to the same caller.
async fn get_page(State(state): State<HealthHandlerState>, caller: HttpCaller) -> Response {
    let HttpCaller { node_status, trust, .. } = caller;
    let health_by_node = state.forest_cache.get().await;
    let redact = |health: &NodeHealth| NodeHealth {
        report: redact_peer_report(health.report.clone(), trust),
        events: redact_events(trust, health.events.clone()),
    };
    let redacted: BTreeMap<_, _> =
        health_by_node.iter().map(|(node, health)| (node.clone(), health.as_ref().map(redact))).collect();

    let forest = node_status.agent.forest.as_str();
    let mut forest_state = state_of(&node_status, &redacted);
    let reach = ForestReach::of(&forest_state);
    let adapt = |message: &str, _: Option<&str>| {
        let message = fill_placeholder(message, "FOREST", forest);
        adapt_commands(&message, |command| reach.adapt_nats_command(command.line, forest))
    };
    // The name of a host reveals its address.
    if trust == HttpCallerTrustLevel::Untrusted {
        forest_state.hosts = NodeHosts::default();
    }

    let mut diagnosis = diagnose(&forest_state);
    // The record of an operation names a user and a host, and its error can name anything.
    if trust == HttpCallerTrustLevel::Untrusted {
        for problem in
            diagnosis.problems.iter_mut().filter(|problem| problem.has_reason(Reason::OperationInterrupted))
        {
            "a command that changes the forest was interrupted".clone_into(&mut problem.message);
            problem.symptoms.clear();
        }
    }

    let mut page = StatusPage {
        state: forest_state,
        diagnosis,
        messages: MessageRenderer { adapt: &adapt },
        server: StatusPageServer::Agent(node_status.agent.node.as_str()),
        events: Vec::new(),
        now: Timestamp::now(),
    };
    for (name, health) in &redacted {
        page.events
            .extend(health.iter().flat_map(|health| &health.events).map(|event| (name.as_str(), event)));
    }
    page.to_http_response().into_response()
}

fn state_of<'a>(
    node_status: &'a NodeStatus,
    nodes: &'a BTreeMap<NodeId, Option<NodeHealth>>,
) -> ForestState<'a> {
    forest_state(
        node_status,
        nodes.iter().map(|(node, health)| (node.as_str(), health.as_ref().map(|health| &health.report))),
    )
}

/// `GET /streams`: the current inventory of the forest's streams and consumers, for trusted callers only.
async fn get_streams(State(state): State<HealthHandlerState>, caller: HttpCaller) -> Response {
    if caller.trust == HttpCallerTrustLevel::Untrusted {
        return streams_hidden();
    }
    deferred_json(async move { serde_json::to_vec(&*state.streams.gather_current().await) })
}

/// `GET /streams/health`: the problems in a new inventory, or `null` from a node that does not monitor the streams.
async fn get_stream_health(State(state): State<HealthHandlerState>, caller: HttpCaller) -> Response {
    if caller.trust == HttpCallerTrustLevel::Untrusted {
        return streams_hidden();
    }
    deferred_json(async move { serde_json::to_vec(&state.streams.current_health().await) })
}

/// Sends the head of the response at once. The connection allows it five seconds, but a new inventory waits for the running
/// one, and each can take four.
fn deferred_json(body: impl Future<Output = serde_json::Result<Vec<u8>>> + Send + 'static) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], Body::from_stream(stream::once(body))).into_response()
}

fn streams_hidden() -> Response {
    forbidden(&Fault::new(
        Reason::StreamsHidden,
        "only this host, its peers and operators may list the streams",
    ))
}

fn forbidden(fault: &Fault) -> Response {
    (StatusCode::FORBIDDEN, Json(ErrorOutput { error: fault.to_reported() })).into_response()
}

/// `GET /forest`: the health of every node, and the names of the unreachable ones. Concurrent callers share one query.
async fn get_forest(
    State(state): State<HealthHandlerState>,
    caller: HttpCaller,
) -> Json<ForestHealthResponse> {
    let HttpCaller { node_status, trust, .. } = caller;
    let health_by_node = state.forest_cache.get().await;
    let unreachable: Vec<_> =
        health_by_node.iter().filter(|(_, health)| health.is_none()).map(|(node, _)| node.clone()).collect();
    let status = diagnose(&state_of(&node_status, &health_by_node)).status;
    let nodes: Vec<_> = health_by_node
        .iter()
        .map(|(node, health)| {
            let report = health.as_ref().map(|health| redact_peer_report(health.report.clone(), trust));
            ForestHealthResponseNode { node_id: node.clone(), health: report }
        })
        .collect();
    Json(ForestHealthResponse { forest_id: node_status.agent.forest.clone(), status, nodes, unreachable })
}

/// `GET /events`: the recent events.
async fn get_events(HttpCaller { node_status, trust, .. }: HttpCaller) -> Json<AgentEventsResponse> {
    Json(AgentEventsResponse { events: redact_events(trust, node_status.events.all()) })
}

fn redact_events(
    trust: HttpCallerTrustLevel,
    mut events: Vec<AgentEventLogEntry>,
) -> Vec<AgentEventLogEntry> {
    if trust == HttpCallerTrustLevel::Untrusted {
        for event in &mut events {
            event.message.clear();
        }
    }
    events
}

async fn not_found(request: Request) -> Response {
    let message = format!(
        "unknown path {}; the endpoints are / (status page), /health, /livez, /readyz, /events, /forest, \
         /streams, /streams/health, /metrics and /targets",
        request.uri().path()
    );
    (StatusCode::NOT_FOUND, Json(ErrorOutput::new(Reason::NotFound, message))).into_response()
}

fn probe_response(status: HttpProbeStatus, body: impl Serialize) -> Response {
    let code = if status == HttpProbeStatus::Pass { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (code, Json(body)).into_response()
}
