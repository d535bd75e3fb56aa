//! The requests to the operator's URLs. Those are secrets, so an error names only the host.

use std::time::Duration;

use forest_basics::error::root_cause_message;
use forest_basics::fault::Fault;
use forest_basics::http::{self, ProxyPolicy, TrustRoots};
use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_core::health::{ForestProblem, NotificationStage, NotifiedProblem};
use forest_core::spec::{NotifySpec, NotifyUrls};
use serde_json::{Value, json};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;
use url::Url;

use crate::config::AgentSettings;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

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

pub(super) async fn send_problem(
    url: &Secret,
    settings: &AgentSettings,
    id: &str,
    record: &NotifiedProblem,
) -> Result<(), Fault> {
    send(url, Some(problem_body(&settings.forest, id, record))).await
}

fn problem_body(forest: &ForestId, id: &str, record: &NotifiedProblem) -> Value {
    let ForestProblem { reason, nodes, message, remedy } = &record.problem;
    let text = match record.stage {
        // Further lines describe the forest as it was at the start.
        NotificationStage::Resolved => {
            format!(
                "Resolved in forest {forest}. The problem was: {}",
                message.lines().next().unwrap_or_default()
            )
        }
        // The message may be delivered much later.
        _ => format!("Problem in forest {forest} at {:.0}: {message}\nNext: {remedy}", record.changed_at),
    };
    // Clients choose the names of streams, and Slack reads angle brackets as links and mentions.
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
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
    send(url, None).await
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
async fn send(url: &Secret, body: Option<Value>) -> Result<(), Fault> {
    let origin = NotifySpec::origin_of(url.expose()).unwrap_or_default();
    let key = if body.is_some() { "notify.url" } else { "notify.heartbeat_url" };
    let fault = |cause: String| {
        Fault::new(Reason::NotificationFailed, format!("the request to {key} at {origin} failed: {cause}"))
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

    let request = match body {
        Some(body) => client.post(url.expose()).json(&body),
        None => client.get(url.expose()),
    };
    let status = request.send().await.map_err(transport_fault)?.status();
    if status.is_success() { Ok(()) } else { Err(fault(format!("HTTP status {status}"))) }
}

#[cfg(test)]
mod tests {
    use forest_basics::testing::{assert_json_includes, parse_losslessly, read_sample};

    use super::*;
    use crate::health::notifier::ledger::NotificationLedger;

    #[test]
    fn problem_in_the_sample_ledger_is_sent_with_the_values_of_the_sample_notification() {
        let ledger: NotificationLedger = parse_losslessly(&read_sample("0.1/node/notifications.json"));
        let body = problem_body(&"grove".parse().unwrap(), "sample", &ledger.problems["sample"]);

        let mut sample: Value = read_sample("0.1/wire/notification.json").parse().unwrap();
        // The wording is not part of the format.
        sample["text"] = body["text"].as_str().unwrap().into();
        assert_json_includes(&body, &sample);
    }
}
