//! Recognizes the lines that a healthy nats-server logs for every peer, probe or reload (observed with 2.15.1). The agent
//! forwards only a sample of them to its own log. The server's log file keeps them all.

use crate::servers::log_line::strip_message;

/// The beginnings of routine messages. Routes that close for any other reason, such as a stale connection, are not routine.
const ROUTINE_MESSAGES: [&str; 17] = [
    "Route connection created",
    "Router connection closed: Duplicate Route",
    "Router connection closed: Client Closed",
    // These three result from a probe that opens a port and closes it again.
    "Router connection closed: TLS Handshake Failure",
    "TLS route handshake error: EOF",
    "TLS handshake error: EOF",
    "Error trying to connect to route",
    "Healthcheck failed: \"failed to be ready for connections",
    "Waiting for routing to be established",
    "JetStream has not established contact with a meta leader",
    "Trapped \"hangup\" signal",
    "Reloaded: accounts",
    "Reloaded: tls",
    "Reloaded: authorization",
    "Reloaded: cluster",
    "Reloaded server configuration",
    "JetStream cluster no metadata leader",
];

/// Returns the routine message that `line` holds, if any.
pub(super) fn routine_message(line: &str) -> Option<&'static str> {
    let text = ["[INF] ", "[WRN] ", "[ERR] "].into_iter().find_map(|level| strip_message(line, level))?;
    // A message about a connection follows its address and id, as in `192.0.2.1:6222 - rid:7 - `.
    let message = text.splitn(3, " - ").nth(2).unwrap_or(text);
    ROUTINE_MESSAGES.into_iter().find(|routine| message.starts_with(routine))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_normal_route_and_reload_messages_are_routine() {
        for (text, is_routine) in [
            ("[INF] 192.0.2.1:6222 - rid:26 - Route connection created", true),
            (
                "[INF] [2001:db8::1]:6222 - rid:7 - Router connection closed: Duplicate Route - Remote: n2",
                true,
            ),
            ("[INF] Reloaded: cluster routes", true),
            ("[INF] 192.0.2.1:6222 - rid:7 - Router connection closed: Stale Connection - Remote: n2", false),
            ("[ERR] 192.0.2.1:6222 - rid:7 - TLS route handshake error: tls: bad certificate", false),
            (
                "[ERR] 192.0.2.1:5 - cid:9 - authentication error - User \"[INF] Route connection created\"",
                false,
            ),
        ] {
            let line = format!("[7] 2026/11/22 20:16:55.000000 {text}");
            assert_eq!(routine_message(&line).is_some(), is_routine, "{line}");
        }
    }
}
