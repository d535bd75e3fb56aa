//! Renders the permissions of the ingress server's logins to the system account, which are meant for monitoring.
//!
//! The system account also carries Raft traffic and the requests that remove a server or purge an account, so these
//! users get only the requests that read. The node's own agent may also disconnect clients.
//! See <https://docs.nats.io/running-a-nats-service/configuration/sys_accounts>.

use forest_core::keys::NodeKey;
use forest_core::nats::account::SYSTEM_ACCOUNT;
use forest_core::signed_document::ExternalNatsUser;
use forest_jetstream::client::INGRESS_INBOX_PREFIX;

use super::permissions::allow_only;
use super::quote;

/// The monitoring endpoints below `$SYS.REQ.SERVER.<id>` and `$SYS.REQ.SERVER.PING`.
const SERVER_ENDPOINTS: [&str; 13] = [
    "ACCOUNTZ",
    "CONNZ",
    "GATEWAYZ",
    "HEALTHZ",
    "IDZ",
    "IPQUEUESZ",
    "JSZ",
    "LEAFZ",
    "RAFTZ",
    "ROUTEZ",
    "STATSZ",
    "SUBSZ",
    "VARZ",
];
/// The monitoring endpoints below `$SYS.REQ.ACCOUNT.<name>` and `$SYS.REQ.ACCOUNT.PING`.
const ACCOUNT_ENDPOINTS: [&str; 7] = ["CONNS", "CONNZ", "INFO", "JSZ", "LEAFZ", "STATZ", "SUBSZ"];
/// The requests with which a client discovers the servers and its own permissions.
const DISCOVERY_REQUESTS: [&str; 2] = ["$SYS.REQ.SERVER.PING", "$SYS.REQ.USER.INFO"];
/// The subjects on which servers publish their statistics and their connection events.
const EVENT_SUBJECTS: [&str; 2] = ["$SYS.SERVER.>", "$SYS.ACCOUNT.>"];
/// The requests with which the agent lists the clients, looks for a meta leader and disconnects a client.
const AGENT_REQUESTS: [&str; 3] =
    ["$SYS.REQ.SERVER.*.CONNZ", "$SYS.REQ.SERVER.PING.JSZ", "$SYS.REQ.SERVER.*.KICK"];

/// Renders the `permissions` field of the entry of a system user.
pub(super) fn render_permissions(user: &ExternalNatsUser) -> String {
    let server_requests = SERVER_ENDPOINTS.iter().map(|name| format!("$SYS.REQ.SERVER.*.{name}"));
    let account_requests = ACCOUNT_ENDPOINTS.iter().map(|name| format!("$SYS.REQ.ACCOUNT.*.{name}"));
    let publish =
        allow_only(server_requests.chain(account_requests).chain(DISCOVERY_REQUESTS.map(str::to_owned)));
    let subscribe =
        allow_only(EVENT_SUBJECTS.into_iter().map(str::to_owned).chain([user.inbox().wildcard()]));
    format!(", permissions: {{publish: {publish}, subscribe: {subscribe}}}")
}

/// Renders the entry with which the agent disconnects MQTT clients before it stops the server on the client port `port`.
pub(super) fn render_agent_login(key: &NodeKey, port: u16) -> String {
    let nkey = quote(key.account_nkey(SYSTEM_ACCOUNT, port).public_key.as_bytes());
    let publish = allow_only(AGENT_REQUESTS.into_iter().map(str::to_owned));
    let subscribe = allow_only(std::iter::once(format!("{INGRESS_INBOX_PREFIX}.>")));
    format!(
        "{{nkey: {nkey}, allowed_connection_types: [\"STANDARD\"], \
         permissions: {{publish: {publish}, subscribe: {subscribe}}}}}"
    )
}
