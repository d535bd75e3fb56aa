//! Selects the part of an agent's log to show when a test fails.

/// Server log messages that appear by the dozen at each start or while a peer is down, and would crowd out everything
/// else.
const NOISY_MESSAGES: [&str; 5] = [
    "connect to route",
    "Route connection",
    "Router connection",
    "Healthcheck failed",
    "handshake error: EOF",
];

/// The lines that NimsForest logs for every payment.
const PAYMENT_MESSAGES: [&str; 2] = ["cus_", "Dropped leaf"];

/// Returns the last 200 relevant lines of `log`.
///
/// A server logs about 40 routine lines at startup, NimsForest logs ten for each payment, and earlier errors matter more.
/// Routine lines are therefore kept only if they are among the last 30.
#[must_use]
pub fn relevant_tail(log: &str) -> String {
    let is_routine = |line: &str| {
        (line.contains("[INF]") && !line.contains("leader"))
            || (PAYMENT_MESSAGES.iter().any(|message| line.contains(message)) && !line.contains("Failed"))
    };
    let lines = log.lines().rev().filter(|line| !NOISY_MESSAGES.iter().any(|message| line.contains(message)));
    let lines = lines.enumerate().filter(|(age, line)| *age < 30 || !is_routine(line));
    let mut tail: Vec<_> = lines.map(|(_, line)| line).take(200).collect();
    tail.reverse();
    tail.join("\n")
}
