//! Lists the clients of the whole forest for morpheus's status page and plans. This runs on a node, because the client
//! port accepts only local connections. The daemon takes no part in it.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::output::{ClientListOutput, ConnectedClient};
use forest_jetstream::client::{AGENT_CLIENT_NAME, NatsClient};
use forest_jetstream::monitor::MonitoringClient;
use futures::StreamExt as _;
use futures::future::try_join_all;
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::json;
use tokio::time::{Instant, timeout_at};

use super::{CommandResult, block_on};
use crate::config::AgentSettings;
use crate::servers::ingress::INGRESS_NAME_PREFIX;
use crate::share;

/// Every server responds on this subject with the connections of the requester's own account. It needs no system user
/// (see `registerSystemImports` in nats-server's events.go).
const ACCOUNT_CONNZ_SUBJECT: &str = "$SYS.REQ.ACCOUNT.PING.CONNZ";
/// Number of connections in one response, which stays well below the default `max_payload`.
const PAGE_SIZE: usize = 500;
/// Maximum number of connections that are listed for each server and account.
const MAX_CONNECTIONS_PER_SERVER: usize = 10_000;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which a silent server's clients are left out.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// One server's response. The daemon only counts connections, so its `Connz` type lacks these details.
#[derive(Deserialize)]
struct AccountConnzResponse {
    server: RespondingServer,
    data: ConnectionPage,
}

#[derive(Deserialize)]
struct RespondingServer {
    name: String,
    #[serde(default)]
    jetstream: bool,
}

#[derive(Deserialize)]
struct ConnectionPage {
    total: usize,
    connections: Option<Vec<ConnectionDetails>>,
}

/// The fields of `ConnInfo` in nats-server's monitor.go. `in` and `out` are from the server's point of view.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ConnectionDetails {
    name: String,
    mqtt_client: Option<String>,
    authorized_user: Option<String>,
    ip: String,
    kind: String,
    /// The protocol of a client. A leaf node has none.
    #[serde(rename = "type")]
    protocol: Option<String>,
    lang: String,
    version: String,
    start: Timestamp,
    subscriptions: u64,
    in_msgs: u64,
    out_msgs: u64,
}

pub(super) fn perform(settings: &AgentSettings) -> CommandResult<ClientListOutput> {
    let responses = block_on(query_accounts(settings))?
        .map_err(|err| Fault::new(Reason::NatsUnreachable, format!("failed to list the clients: {err}")))?;
    Ok(merge_responses(responses))
}

async fn query_accounts(settings: &AgentSettings) -> anyhow::Result<Vec<AccountConnzResponse>> {
    let nats = NatsClient::connect(settings.listen.client, CONNECT_TIMEOUT).await?;
    let nats = nats.with_accounts(share::account_logins(settings));
    let routes = MonitoringClient::new(CONNECT_TIMEOUT)?.routez(settings.listen.monitor).await?.routes;
    let mut servers: BTreeSet<String> = routes.into_iter().map(|route| route.remote_name).collect();
    servers.insert(nats.client().server_info().server_name);
    let queries = nats
        .accounts()
        .map(async |account| query_all_pages(&nats.in_account(account).await?, &servers).await);
    Ok(try_join_all(queries).await?.into_iter().flatten().collect())
}

/// Returns one response for each of `servers` that responds, with the connections of all its pages.
async fn query_all_pages(
    nats: &NatsClient,
    servers: &BTreeSet<String>,
) -> anyhow::Result<Vec<AccountConnzResponse>> {
    let mut responses = query_servers(nats, servers, 0).await?;
    anyhow::ensure!(!responses.is_empty(), "no server responded to {ACCOUNT_CONNZ_SUBJECT}");

    for offset in (PAGE_SIZE..MAX_CONNECTIONS_PER_SERVER).step_by(PAGE_SIZE) {
        let unfinished = responses.iter().filter(|response| response.data.total > offset);
        let unfinished = unfinished.map(|response| response.server.name.clone()).collect();
        let pages = query_servers(nats, &unfinished, offset).await?;
        if pages.is_empty() {
            break;
        }
        for page in pages {
            if let Some(first) = responses.iter_mut().find(|first| first.server.name == page.server.name) {
                first
                    .data
                    .connections
                    .get_or_insert_default()
                    .extend(page.data.connections.into_iter().flatten());
            }
        }
    }
    Ok(responses)
}

/// Asks `servers` for their connections from `offset` on. The default order, by age, does not change with the traffic.
async fn query_servers(
    nats: &NatsClient,
    servers: &BTreeSet<String>,
    offset: usize,
) -> anyhow::Result<Vec<AccountConnzResponse>> {
    let inbox = nats.client().new_inbox();
    let mut replies = nats.client().subscribe(inbox.clone()).await?;

    // After a reload, a server passes on only one response to each request.
    // See findings/nats-server-passes-on-one-account-ping-response-after-a-reload.sh.
    for server in servers {
        let request = json!({
            "server_name": server, "exact_match": true,
            "auth": true, "offset": offset, "limit": PAGE_SIZE,
        });
        nats.client()
            .publish_with_reply(ACCOUNT_CONNZ_SUBJECT, inbox.clone(), request.to_string().into())
            .await?;
    }

    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    let mut responses = Vec::new();
    while responses.len() < servers.len()
        && Instant::now() < deadline
        && let Ok(Some(reply)) = timeout_at(deadline, replies.next()).await
    {
        // An application that subscribes to all subjects may reply too.
        if let Ok(response) = serde_json::from_slice(&reply.payload) {
            responses.push(response);
        }
    }
    Ok(responses)
}

fn merge_responses(responses: Vec<AccountConnzResponse>) -> ClientListOutput {
    let mut list = ClientListOutput::default();
    for AccountConnzResponse { server, data } in responses {
        // A node's own name can start with the prefix too, as EC2 instance ids do.
        let ingress_node =
            if server.jetstream { None } else { server.name.strip_prefix(INGRESS_NAME_PREFIX) };
        // A server whose name is not a node id is no part of the forest.
        let Ok(node_id) = ingress_node.unwrap_or(&server.name).parse::<NodeId>() else { continue };

        let connections = data.connections.unwrap_or_default();
        list.total = list.total.saturating_add(data.total.max(connections.len()));
        for connection in connections {
            // An engine reports a user for anonymous clients too.
            // See findings/nats-server-names-a-user-for-anonymous-clients.sh.
            let user = if ingress_node.is_some() { connection.authorized_user } else { None };
            // A connection is listed from the moment that it is accepted, before an agent has sent its name.
            let is_silent = connection.name.is_empty()
                && connection.lang.is_empty()
                && connection.subscriptions == 0
                && connection.in_msgs == 0;
            // On an ingress server, a connection without a login is a port probe or has not been admitted yet.
            if user.is_none() && (is_silent || connection.name == AGENT_CLIENT_NAME || ingress_node.is_some())
            {
                list.total -= 1;
                continue;
            }

            list.clients.push(ConnectedClient {
                name: connection.mqtt_client.unwrap_or(connection.name),
                node_id: node_id.clone(),
                user,
                ip: connection.ip,
                protocol: connection.protocol.unwrap_or_else(|| connection.kind.to_lowercase()),
                library: format!("{} {}", connection.lang, connection.version).trim().to_owned(),
                connected_at: connection.start,
                subscriptions: connection.subscriptions,
                published_messages: connection.in_msgs,
                received_messages: connection.out_msgs,
            });
        }
    }

    list.clients.sort_by_key(|client| (Reverse(client.published_messages), client.connected_at));
    list
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_list_omits_agents_and_probes_but_not_a_user_with_the_agents_name() {
        let responses = json!([
            {"server": {"name": "i-0a", "jetstream": true}, "data": {"total": 3, "connections": [
                {},
                {"name": AGENT_CLIENT_NAME, "authorized_user": "nats-8knF0Lzg"},
                {"name": "app", "authorized_user": "nats-8knF0Lzg"},
            ]}},
            {"server": {"name": "i-i-0a"}, "data": {"total": 5, "connections": [
                {},
                {"name": AGENT_CLIENT_NAME, "authorized_user": "UABC", "in_msgs": 7},
            ]}},
        ]);
        let list = merge_responses(serde_json::from_value(responses).unwrap());
        let clients: Vec<_> =
            list.clients.iter().map(|client| (client.name.as_str(), client.node_id.as_str())).collect();
        assert_eq!(clients, [(AGENT_CLIENT_NAME, "i-0a"), ("app", "i-0a")]);
        assert_eq!(list.total, 5);
    }
}
