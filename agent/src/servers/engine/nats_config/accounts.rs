//! Renders the accounts of a server, with their logins and subject mappings.
//!
//! Every server of a forest has every account, because any of them may be the meta leader or pass a message on. Only the
//! logins differ: an engine admits local clients and the agent, and an ingress server the external users.

use forest_core::keys::NodeKey;
use forest_core::nats::account::{DEFAULT_ACCOUNT, SYSTEM_ACCOUNT};
use forest_core::nats::quirks::refuses_small_order_nkeys;
use forest_core::signed_document::ExternalClientSettings;
use forest_core::spec::ClientProtocol;
use forest_core::spec::server_config::{ResolvedServerOptions, render_entry};
use serde_json::{Map, Value, json};

use super::protocols::domain_mappings;
use super::{NatsClusterConfig, NatsConfigTextBuilder, logins, quote, system_users};
use crate::servers::engine::login_option::{agent_login_option, nkey_login_option};
use crate::servers::engine::server_options::NodeServerOptions;

/// The login that an engine gives to clients without one. It is an nkey, because the server would log a warning about plaintext
/// passwords for a user that has a name instead. No signature is checked for it, so it is the base point of Ed25519.
const ANONYMOUS_LOGIN: &str = "UBMGMZTGMZTGMZTGMZTGMZTGMZTGMZTGMZTGMZTGMZTGMZTGMZTGNGPY";
/// The nkey of 32 zero bytes, which serves instead for every version that accepts it. Servers may be running with it, and no
/// reload can change it.
const ZERO_LOGIN: &str = "UAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAABET7";
const ANONYMOUS_OPTION: &str = "no_auth_user";
/// Starts the comment that lists the accounts of a configuration.
pub(super) const ACCOUNTS_COMMENT: &str = "# accounts: ";
const JETSTREAM_API: &str = "$JS.API.>";

/// Adds the login of anonymous clients to `options` if it is not [`ZERO_LOGIN`]. As one of those, it makes a server that runs
/// with the other login wait for its restart, instead of failing each reload.
pub(super) fn add_anonymous_login(options: &mut ResolvedServerOptions, node: &NodeServerOptions) {
    if !node.accounts.is_empty() && anonymous_login(node) != ZERO_LOGIN {
        options.set(ANONYMOUS_OPTION, ANONYMOUS_LOGIN);
    }
}

fn anonymous_login(node: &NodeServerOptions) -> &'static str {
    if node.version.is_some_and(refuses_small_order_nkeys) { ANONYMOUS_LOGIN } else { ZERO_LOGIN }
}

/// Renders the accounts of a server for local clients, whose client port is `port`. `system_login` is the line that
/// admits the agent to the system account.
pub(super) fn render_local(
    text: &mut NatsConfigTextBuilder,
    node: &NodeServerOptions,
    system_login: &str,
    key: &NodeKey,
    port: u16,
) {
    render_list(text, node);
    let mappings = std::mem::take(&mut text.default_mappings);
    text.block("accounts", |block| {
        block.block(&quote(SYSTEM_ACCOUNT.as_bytes()), |block| block.line(system_login));
        for (name, options) in &node.accounts {
            block.block(&quote(name.as_bytes()), |block| {
                block.entries(options);
                if name == DEFAULT_ACCOUNT {
                    block.mappings(&mappings);
                    block.line(&nkey_login_option(anonymous_login(node)));
                } else {
                    block.line(&agent_login_option(key, name, port));
                }
            });
        }
    });
    if node.accounts.is_empty() {
        text.mappings(&mappings);
    } else {
        text.value(ANONYMOUS_OPTION, &quote(anonymous_login(node).as_bytes()));
    }
}

/// Renders the accounts of the ingress server whose client port is `port`.
pub(super) fn render_external(
    text: &mut NatsConfigTextBuilder,
    node: &NodeServerOptions,
    clients: &ExternalClientSettings,
    denied: &[&str],
    cluster: &NatsClusterConfig<'_>,
    port: u16,
) {
    let mut domains = Vec::from_iter(node.jetstream_domain());
    if clients.accepts(ClientProtocol::LeafNodes) {
        domains.push(cluster.name);
    }
    let common_mappings: Map<_, _> = domains.iter().copied().flat_map(domain_mappings).collect();
    let mut default_mappings = std::mem::take(&mut text.default_mappings);
    default_mappings.extend(common_mappings.clone());

    let render_users = |block: &mut NatsConfigTextBuilder, account: &str| {
        let users = clients.users.iter().filter(|user| logins::server_account(user) == account);
        let mut entries: Vec<_> =
            users.flat_map(|user| logins::render(clients, user, cluster.key, denied, &domains)).collect();
        if account == SYSTEM_ACCOUNT && clients.accepts(ClientProtocol::Mqtt) {
            entries.push(system_users::render_agent_login(cluster.key, port));
        }
        block.list("users", entries.into_iter());
    };

    render_list(text, node);
    text.block("accounts", |block| {
        // This account is rendered without users too, so that no reload adds or removes it.
        block.block(&quote(SYSTEM_ACCOUNT.as_bytes()), |block| {
            if !node.accounts.is_empty() {
                block.line(&render_entry("exports", &json!([{"service": JETSTREAM_API}])));
            }
            render_users(block, SYSTEM_ACCOUNT);
        });
        for (name, options) in &node.accounts {
            block.block(&quote(name.as_bytes()), |block| {
                block.entries(&with_remote_jetstream(options.clone()));
                block.mappings(if name == DEFAULT_ACCOUNT { &default_mappings } else { &common_mappings });
                render_users(block, name);
            });
        }
    });

    if node.accounts.is_empty() {
        // This block is needed even if it is empty. A server that has only system users would admit anonymous clients.
        text.block("authorization", |block| render_users(block, DEFAULT_ACCOUNT));
        text.mappings(&default_mappings);
    }
}

/// Makes an account use the JetStream of the other servers. A server without JetStream creates this import by itself at
/// its start, but drops it at the first reload (findings/nats-server-without-jetstream-loses-the-api-at-a-reload.sh).
fn with_remote_jetstream(mut options: Map<String, Value>) -> Map<String, Value> {
    options.shift_remove("jetstream");
    let mut imports = options.get("imports").and_then(Value::as_array).cloned().unwrap_or_default();
    // `share` tells the API in which account the client is.
    imports.push(json!({"service": {"account": SYSTEM_ACCOUNT, "subject": JETSTREAM_API}, "share": true}));
    options.insert("imports".to_owned(), imports.into());
    options
}

fn render_list(text: &mut NatsConfigTextBuilder, node: &NodeServerOptions) {
    if !node.accounts.is_empty() {
        text.line(&format!("{ACCOUNTS_COMMENT}{}", json!(Vec::from_iter(node.accounts.keys()))));
    }
}
