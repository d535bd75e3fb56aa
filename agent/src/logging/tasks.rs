//! Names the daemon's background tasks. They share one thread, whose name therefore says nothing about them.

use tracing::Instrument as _;

tokio::task_local! {
    static TASK_NAME: &'static str;
}

/// Gives `task` a `name`, which its log entries and its panics show.
pub fn named<F: Future>(name: &'static str, task: F) -> impl Future<Output = F::Output> {
    // A span with a lower level would vanish from the warnings of a log that omits that level.
    TASK_NAME.scope(name, task.instrument(tracing::error_span!("task", name = %name)))
}

/// Returns the name of the running task, or `None` outside a [named] one.
pub fn current_name() -> Option<&'static str> {
    TASK_NAME.try_with(|name| *name).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn name_is_known_only_inside_its_task() {
        let inside = tokio::spawn(named("scheduler", async { current_name() }));

        assert_eq!(inside.await.unwrap(), Some("scheduler"));
        assert_eq!(current_name(), None);
    }
}
