//! Renders the permissions of the ingress server's logins to the system account, which are meant for monitoring.
//!
//! The system account also carries Raft traffic and the requests that remove a server or purge an account, so these
//! users get only the requests that read.
//! See <https://docs.nats.io/running-a-nats-service/configuration/sys_accounts>.

use forest_core::signed_document::ExternalNatsUser;

use super::permissions::allow_only;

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
