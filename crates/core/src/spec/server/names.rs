//! The names of nats-server's options: their aliases, and the options that an operator may not set.
//!
//! The aliases are those of [`opts.go`](https://github.com/nats-io/nats-server/blob/v2.14.5/server/opts.go).

/// The blocks that hold options of both the agent and the operator. Their keys count as options of their own, with
/// dotted names such as `jetstream.key`.
pub const OPTION_BLOCKS: [&str; 6] = ["jetstream", "cluster", "tls", "websocket", "mqtt", "leafnodes"];

/// The keys that hold a secret inside the value of an option, such as `leafnodes.remotes`.
pub(super) const SECRET_KEYS: &[&str] = &["password", "pass", "token", "nkey", "seed"];

/// Options that are refused for the same reason.
#[derive(Debug)]
pub struct RefusedServerOptions {
    /// The canonical dotted names.
    pub names: &'static [&'static str],
    /// Completes the sentence "The option cannot be set, because".
    pub reason: &'static str,
    /// The alternative to suggest.
    pub remedy: &'static str,
}

/// All refused options. A test compares this list with `docs/reference/spec.md`.
pub const REFUSED_SERVER_OPTIONS: &[RefusedServerOptions] = &[
    RefusedServerOptions {
        names: &["accounts"],
        reason: "the agent needs a login in every account, and checks each change against its streams",
        remedy: "use the top-level `accounts` section",
    },
    RefusedServerOptions {
        names: &[
            "operator",
            "trusted_keys",
            "resolver",
            "resolver_tls",
            "resolver_preload",
            "resolver_pinned_accounts",
            "default_sentinel",
        ],
        reason: "a forest does not support operator mode",
        remedy: "define logins under `users`",
    },
    RefusedServerOptions {
        names: &["gateway"],
        reason: "a gateway would merge the forest's meta group with that of another cluster",
        remedy: "connect clusters with `clients.leafnodes` or `server.leafnodes.remotes`",
    },
    RefusedServerOptions {
        names: &[
            "server_name",
            "listen",
            "host",
            "port",
            "client_advertise",
            "http",
            "http_port",
            "https",
            "https_port",
            "http_base_path",
        ],
        reason: "the agent names the servers and reaches them at these addresses",
        remedy: "use `clients` in the spec, or `listen` in agent.yaml",
    },
    RefusedServerOptions {
        names: &["system_account", "no_system_account"],
        reason: "the agent manages the system account",
        remedy: "remove the option",
    },
    RefusedServerOptions {
        names: &["authorization", "auth_callout"],
        reason: "the agent manages all logins, and auth callout and tokens are not supported",
        remedy: "give each client a key or a password under `users`",
    },
    RefusedServerOptions {
        names: &["no_auth_user", "websocket.no_auth_user", "mqtt.no_auth_user"],
        reason: "it would admit clients without a login on the public listeners",
        remedy: "use `clients.private.no_auth_user` for NATS clients in a private network, or give each client a login",
    },
    RefusedServerOptions {
        names: &["no_header_support", "proxy_protocol"],
        reason: "the agent's own connections would stop working",
        remedy: "remove the option",
    },
    RefusedServerOptions {
        names: &["log_file", "logfile_size_limit", "logfile_max_num", "syslog", "remote_syslog"],
        reason: "the agent reads and rotates the servers' logs",
        remedy: "use `morpheus logs FOREST`, or forward the node's journal",
    },
    RefusedServerOptions {
        names: &["include"],
        reason: "the options in another file could not be checked",
        remedy: "write them under `server`",
    },
    RefusedServerOptions {
        names: &[
            "store_dir",
            "jetstream.store_dir",
            "jetstream.enabled",
            "jetstream.unique_tag",
            "jetstream.extension_hint",
        ],
        reason: "the agent manages the store and its membership in the cluster",
        remedy: "choose the directory with `engine.data_dir` in agent.yaml",
    },
    RefusedServerOptions {
        names: &["jetstream.sync_interval", "jetstream.max_file_store", "jetstream.max_memory_store"],
        reason: "the agent computes it for each node",
        remedy: "use the top-level `jetstream` section",
    },
    RefusedServerOptions {
        names: &["jetstream.prev_key", "jetstream.tpm"],
        reason: "a clustered server cannot read its store after its key has changed",
        remedy: "keep `jetstream.key`, or restore a backup into a new forest with another key",
    },
    RefusedServerOptions {
        names: &[
            "cluster.name",
            "cluster.listen",
            "cluster.host",
            "cluster.port",
            "cluster.advertise",
            "cluster.no_advertise",
            "cluster.routes",
            "cluster.authorization",
            "cluster.tls",
            "cluster.permissions",
            "cluster.pool_size",
            "cluster.accounts",
        ],
        reason: "the agent manages the routes between the servers",
        remedy: "remove the option",
    },
    RefusedServerOptions {
        names: &[
            "tls.verify",
            "tls.verify_and_map",
            "tls.verify_cert_and_check_known_urls",
            "tls.pinned_certs",
            "tls.ca_file",
        ],
        reason: "client certificates are not supported",
        remedy: "give each client a key or a password under `users`",
    },
    RefusedServerOptions {
        names: &["allow_non_tls", "websocket.no_tls", "tls.handshake_first"],
        reason: "the public listeners take no client that skips TLS, or begins it before the server's greeting",
        remedy: "remove the option, and have the clients use standard TLS or the port of `clients.private`",
    },
    RefusedServerOptions {
        names: &["tls.cert_file", "tls.key_file", "tls.certs", "tls.cert_store"],
        reason: "the agent manages which certificate external clients see",
        remedy: "use `clients.certificate` or `clients.hostnames`",
    },
    RefusedServerOptions {
        names: &[
            "websocket.listen",
            "websocket.host",
            "websocket.port",
            "websocket.tls",
            "websocket.authorization",
            "mqtt.listen",
            "mqtt.host",
            "mqtt.port",
            "mqtt.tls",
            "mqtt.authorization",
            "mqtt.stream_replicas",
            "leafnodes.listen",
            "leafnodes.host",
            "leafnodes.port",
            "leafnodes.tls",
            "leafnodes.authorization",
            "default_js_domain",
        ],
        reason: "the agent sets up this listener with TLS, logins and firewall rules",
        remedy: "configure it under `clients`",
    },
];

/// Canonical dotted names, each with its aliases in the same block.
const ALIASES: &[(&str, &[&str])] = &[
    ("host", &["net"]),
    ("http_port", &["monitor_port"]),
    ("mappings", &["maps"]),
    ("disable_sublist_cache", &["no_sublist_cache"]),
    ("leafnodes", &["leaf"]),
    ("websocket", &["ws"]),
    ("store_dir", &["storedir"]),
    ("log_file", &["logfile"]),
    ("logfile_size_limit", &["log_size_limit"]),
    ("logfile_max_num", &["log_max_num"]),
    ("pid_file", &["pidfile"]),
    ("max_connections", &["max_conn"]),
    ("max_subscriptions", &["max_subs"]),
    ("max_subscription_tokens", &["max_sub_tokens"]),
    ("operator", &["operators", "root", "roots", "root_operator", "root_operators"]),
    ("resolver", &["account_resolver", "accounts_resolver"]),
    ("system_account", &["system"]),
    ("no_system_account", &["no_system", "no_sys_acc"]),
    ("trusted_keys", &["trusted"]),
    ("jetstream.store_dir", &["store", "storedir"]),
    ("jetstream.sync_interval", &["sync"]),
    ("jetstream.max_memory_store", &["max_mem_store", "max_mem"]),
    ("jetstream.max_file_store", &["max_file"]),
    ("jetstream.enabled", &["enable"]),
    ("jetstream.key", &["ek", "encryption_key"]),
    ("jetstream.prev_key", &["prev_ek", "prev_encryption_key"]),
    ("cluster.host", &["net"]),
    ("cluster.advertise", &["cluster_advertise"]),
    ("tls.certs", &["certificates"]),
    ("tls.handshake_first", &["first", "immediate"]),
    ("websocket.host", &["net"]),
    ("websocket.authorization", &["authentication"]),
    ("websocket.compression", &["compress"]),
    ("mqtt.host", &["net"]),
    ("mqtt.authorization", &["authentication"]),
    ("mqtt.ack_wait", &["ackwait"]),
    ("mqtt.max_ack_pending", &["max_pending", "max_inflight"]),
    ("leafnodes.host", &["net"]),
    ("leafnodes.advertise", &["leafnode_advertise"]),
    ("leafnodes.reconnect", &["reconnect_delay", "reconnect_interval"]),
];

/// Returns the canonical dotted name of the option `name` in `block`, or at the top level.
pub(super) fn canonical_name(block: Option<&str>, name: &str) -> String {
    let name = name.to_ascii_lowercase();
    let alias = ALIASES.iter().find(|(canonical, aliases)| {
        canonical.split_once('.').map(|(block, _)| block) == block && aliases.contains(&name.as_str())
    });
    match (alias, block) {
        (Some((canonical, _)), _) => (*canonical).to_owned(),
        (None, Some(block)) => format!("{block}.{name}"),
        (None, None) => name,
    }
}

pub(super) fn find_refusal(canonical_name: &str) -> Option<&'static RefusedServerOptions> {
    REFUSED_SERVER_OPTIONS.iter().find(|refused| refused.names.contains(&canonical_name))
}
