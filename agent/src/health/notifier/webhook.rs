//! The requests to the operator's URLs. Those are secrets, so an error names only the host.

use std::time::Duration;

use forest_basics::error::root_cause_message;
use forest_basics::fault::Fault;
use forest_basics::http::{self, ProxyPolicy, TrustRoots};
use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_basics::sanitize;
use forest_basics::secret::Secret;
use forest_core::health::{ForestProblem, NotificationStage, NotifiedProblem};
use forest_core::spec::{NotifySpec, NotifyUrls};
use reqwest::StatusCode;
use serde_json::{Value, json};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;
use url::Url;

use super::chat_text::{self, ChatService};
use super::ledger::NotificationLedger;
use crate::config::AgentSettings;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a refusal from Telegram that is quoted.
const MAX_REFUSAL_BYTES: usize = 512;

/// A request that the receiver has not accepted.
struct RequestFailure {
    fault: Fault,
    /// The status of the response, if there was one.
    status: Option<StatusCode>,
}

impl RequestFailure {
    /// Returns whether the receiver objects to this message, and may accept others.
    fn concerns_message(&self) -> bool {
        matches!(
            self.status,
            Some(StatusCode::BAD_REQUEST | StatusCode::PAYLOAD_TOO_LARGE | StatusCode::UNPROCESSABLE_ENTITY)
        )
    }

    /// Also covers the statuses that can mean either a wrong URL or a firewall that filters texts.
    fn may_concern_message(&self) -> bool {
        self.status.is_some_and(|status| {
            status.is_client_error()
                && !matches!(status, StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS)
        })
    }
}

impl From<RequestFailure> for Fault {
    fn from(failure: RequestFailure) -> Self {
        failure.fault
    }
}

/// Sends a test message and a heartbeat, and returns the keys of the spec whose URLs have accepted them.
pub async fn send_test(urls: &NotifyUrls, settings: &AgentSettings) -> Result<Vec<String>, Fault> {
    let AgentSettings { forest, node, .. } = settings;
    let mut keys = Vec::new();
    if let Some(url) = &urls.webhook {
        let text = format!("Test message from {node}. The problems of forest {forest} are reported here.");
        send(url, Some(json!({"text": text, "forest_id": forest, "problem_id": "test", "status": "test"})))
            .await?;
        keys.push("notify.url".to_owned());
    }
    if let Some(url) = &urls.heartbeat {
        send_heartbeat(url).await?;
        keys.push("notify.heartbeat_url".to_owned());
    }
    Ok(keys)
}

/// Sends the next message that is due in `ledger`, if there is one. It stays due unless the receiver accepts it, or never will.
pub(super) async fn send_next(
    url: &Secret,
    forest: &ForestId,
    ledger: &mut NotificationLedger,
    has_ended: impl Fn(&str, &ForestProblem) -> bool,
) -> Option<Result<(), Fault>> {
    let (id, next) = ledger.next_message(has_ended)?;
    let service = ChatService::of(url.expose());
    let mut result = send(url, Some(problem_body(service, forest, &id, &next))).await;
    if result.as_ref().is_err_and(RequestFailure::may_concern_message) {
        result = send(url, Some(problem_body(service, forest, &id, &without_details(forest, &next)))).await;
    }

    // Telegram takes any plain text. Its status 400 means an unknown chat, and the message must outlast that mistake.
    let is_given_up =
        service == ChatService::Slack && result.as_ref().is_err_and(RequestFailure::concerns_message);
    if is_given_up {
        tracing::warn!(problem = id, "the webhook refuses this notification; skipping it");
    }
    if result.is_ok() || is_given_up {
        ledger.store(id, next.problem, next.stage);
    }
    Some(result.map_err(Fault::from))
}

/// Returns `record` without the texts to which a receiver or its firewall may object.
fn without_details(forest: &ForestId, record: &NotifiedProblem) -> NotifiedProblem {
    let problem = ForestProblem {
        message: format!("{}; the webhook has refused the details", record.problem.reason),
        remedy: format!("run `morpheus doctor {forest}`"),
        ..record.problem.clone()
    };
    NotifiedProblem { problem, ..record.clone() }
}

fn problem_body(service: ChatService, forest: &ForestId, id: &str, record: &NotifiedProblem) -> Value {
    let ForestProblem { reason, nodes, message, remedy } = &record.problem;
    let text = if record.stage == NotificationStage::Resolved {
        // Further lines describe the forest as it was at the start.
        let summary = message.lines().next().unwrap_or_default();
        chat_text::render(service, &format!("Resolved in forest {forest}. The problem was: {summary}"), None)
    } else {
        // The message may be delivered much later.
        let description = format!("Problem in forest {forest} at {:.0}: {message}", record.changed_at);
        chat_text::render(service, &description, Some(remedy))
    };
    json!({
        "text": text,
        "forest_id": forest,
        "problem_id": id,
        "status": record.stage,
        "reason": reason,
        "nodes": nodes,
        "remedy": remedy,
    })
}

pub(super) async fn send_heartbeat(url: &Secret) -> Result<(), Fault> {
    Ok(send(url, None).await?)
}

/// Returns whether any address of the host in `url` accepts a connection.
pub(super) async fn is_reachable(url: &Secret) -> bool {
    let connect = async {
        let url = Url::parse(url.expose()).ok()?;
        let addresses =
            lookup_host(format!("{}:{}", url.host_str()?, url.port_or_known_default()?)).await.ok()?;
        let mut attempts: tokio::task::JoinSet<_> = addresses.map(TcpStream::connect).collect();
        while !matches!(attempts.join_next().await?, Ok(Ok(_))) {}
        Some(())
    };
    timeout(CONNECT_TIMEOUT, connect).await == Ok(Some(()))
}

/// Sends a POST with `body`, or else a GET.
async fn send(url: &Secret, body: Option<Value>) -> Result<(), RequestFailure> {
    let origin = NotifySpec::origin_of(url.expose()).unwrap_or_default();
    let key = if body.is_some() { "notify.url" } else { "notify.heartbeat_url" };
    let fault = |cause: String| {
        let message = format!("the request to {key} at {origin} failed: {cause}");
        RequestFailure { fault: Fault::new(Reason::NotificationFailed, message), status: None }
    };
    let transport_fault = |err: reqwest::Error| fault(root_cause_message(&err.without_url()));

    let roots = if origin.starts_with("https:") { TrustRoots::System } else { TrustRoots::Empty };
    let builder = http::client_builder(ProxyPolicy::Direct, roots)
        .user_agent("forest-agent")
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(REQUEST_TIMEOUT);
    // Building the client reads the system's certificates from disk.
    let built =
        tokio::task::spawn_blocking(|| builder.build()).await.map_err(|err| fault(err.to_string()))?;
    let client = built.map_err(transport_fault)?;

    let is_telegram = ChatService::of(url.expose()) == ChatService::Telegram;
    let request = match body {
        // Telegram takes the chat from the query, and every key of the body as a further parameter.
        Some(body) if is_telegram => {
            let message = json!({"text": body["text"], "link_preview_options": {"is_disabled": true}});
            client.post(url.expose()).json(&message)
        }
        Some(body) => client.post(url.expose()).json(&body),
        None => client.get(url.expose()),
    };
    let response = request.send().await.map_err(transport_fault)?;
    let status = response.status();
    if status.is_success() {
        return Ok(());
    }

    let mut cause = format!("HTTP status {status}");
    if is_telegram && let Some(description) = read_telegram_refusal(response).await {
        cause = format!("{cause} ({description})");
    }
    Err(RequestFailure { status: Some(status), ..fault(cause) })
}

/// Returns Telegram's explanation, such as `Bad Request: chat not found`.
async fn read_telegram_refusal(response: reqwest::Response) -> Option<String> {
    let body: Value =
        serde_json::from_slice(&http::read_body(response, MAX_REFUSAL_BYTES).await.ok()?).ok()?;
    Some(sanitize::line(body["description"].as_str()?).replace('`', "'"))
}

#[cfg(test)]
mod tests;
