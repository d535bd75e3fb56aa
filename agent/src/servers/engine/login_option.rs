//! Renders the `users` option of an account with one nkey, for a configuration or a file that it includes.

use forest_core::keys::NodeKey;
use forest_core::spec::server_config::quote;

/// Returns the option that admits the agent to `account` on the server whose client port is `port`.
pub(super) fn agent_login_option(key: &NodeKey, account: &str, port: u16) -> String {
    nkey_login_option(&key.account_nkey(account, port).public_key)
}

pub(super) fn nkey_login_option(public_key: &str) -> String {
    format!("users: [{{nkey: {}}}]", quote(public_key.as_bytes()))
}
