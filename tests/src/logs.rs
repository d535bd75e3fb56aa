//! What of an agent's log is shown where a test fails.

/// These come by the dozen at each start, or beside a dead node, and would be all there is.
const CHATTER: [&str; 5] = [
    "connect to route",
    "Route connection",
    "Router connection",
    "Healthcheck failed",
    "handshake error: EOF",
];

/// The last 200 lines that tell something. A server says forty as it starts, and what went wrong before that is worth more:
/// its routine is kept among the last 30 alone.
#[must_use]
pub fn news(log: &str) -> String {
    let is_routine = |line: &str| line.contains("[INF]") && !line.contains("leader");
    let lines = log.lines().rev().filter(|line| !CHATTER.iter().any(|words| line.contains(words)));
    let lines = lines.enumerate().filter(|(age, line)| *age < 30 || !is_routine(line));
    let mut tail: Vec<_> = lines.map(|(_, line)| line).take(200).collect();
    tail.reverse();
    tail.join("\n")
}
