//! Tells the supervisor, which knows no program, how to forward the servers' output to the agent's log.

mod routine;

use forest_host::supervisor::ChildLogFilter;

/// Returns a filter that forwards each line at its own level, and only a sample of the routine lines. It knows no secrets
/// and retains no lines.
pub fn server_log_filter() -> ChildLogFilter {
    ChildLogFilter {
        level: forest_core::log_level::line_level,
        routine_kind: routine::routine_message,
        ..ChildLogFilter::default()
    }
}
