//! Decides which of a node's servers get an option, and whether a reload can change it.

/// The options that every supported nats-server changes on reload, according to `diffOptions` in
/// [`reload.go`](https://github.com/nats-io/nats-server/blob/v2.12.8/server/reload.go).
///
/// Any other option takes a restart. Trying a reload first is not safe, because the server logs the old and the new value
/// of an option that it cannot reload, and either may be a secret. The witness is never reloaded, so its options are not
/// listed. Neither is `pid_file`, because a reload accepts a path with which the server would not start again.
const RELOADABLE_OPTIONS: &[&str] = &[
    "connect_error_reports",
    "debug",
    "logtime",
    "logtime_utc",
    "mappings",
    "max_connections",
    "max_control_line",
    "max_payload",
    "max_traced_msg_len",
    "mqtt.ack_wait",
    "mqtt.max_ack_pending",
    "no_fast_producer_stall",
    "ping_interval",
    "ping_max",
    "ports_file_dir",
    "prof_block_rate",
    "reconnect_error_reports",
    "server_metadata",
    "server_tags",
    "tls.cipher_suites",
    "tls.curve_preferences",
    "tls.min_version",
    "tls.timeout",
    "trace",
    "trace_headers",
    "trace_verbose",
    "write_deadline",
];

/// The options that only the engine gets. They name a port or a file, or would have no use on a second server.
const ENGINE_ONLY_OPTIONS: &[&str] = &[
    "lame_duck_duration",
    "lame_duck_grace_period",
    "pid_file",
    "ports_file_dir",
    "prof_port",
    "server_tags",
];

/// The values that an engine has unless the operator sets others.
pub const LAME_DUCK_DEFAULTS: [(&str, &str); 2] =
    [("lame_duck_duration", "30s"), ("lame_duck_grace_period", "3s")];

/// The options of the connections to other clusters. A server passes no interest from such a connection on to its routes,
/// so every server that has clients needs its own.
const LEAF_REMOTE_OPTIONS: &[&str] = &["leafnodes.dial_timeout", "leafnodes.reconnect", "leafnodes.remotes"];

/// A server of a node that follows the operator's options.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConfiguredServer {
    /// The server that holds the streams and accepts local clients.
    Engine,
    /// The server that accepts external clients.
    Ingress,
    /// The server that only votes. It stores the metadata of all streams and may lead the meta group, so it needs the
    /// same encryption and limits as the engines.
    Witness,
}

impl ConfiguredServer {
    /// Returns whether this server gets the option with the dotted `name`.
    pub(super) fn takes(self, name: &str) -> bool {
        if ENGINE_ONLY_OPTIONS.contains(&name) {
            return self == Self::Engine;
        }
        if LEAF_REMOTE_OPTIONS.contains(&name) {
            return self != Self::Witness;
        }
        match name.split('.').next().unwrap_or_default() {
            "cluster" | "feature_flags" => true,
            "jetstream" => self != Self::Ingress,
            "tls" | "ocsp" | "ocsp_cache" | "websocket" | "mqtt" | "leafnodes" => self == Self::Ingress,
            _ => self != Self::Witness,
        }
    }
}

pub(super) fn is_reloadable(name: &str) -> bool {
    RELOADABLE_OPTIONS.contains(&name)
}
