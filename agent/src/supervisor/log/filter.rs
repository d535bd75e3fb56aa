//! Log filter: redacts a child's log lines and selects those that stay relevant for the whole run.

use forest_core::redact::Redactor;

/// Maximum number of significant log lines retained per run of a child process.
const MAX_RETAINED_LINES: usize = 32;
/// Number of retained lines after which warnings are dropped, which leaves room for the significant lines.
const MAX_LINES_WITH_WARNINGS: usize = 20;

/// Classification of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChildLogLineRetentionClass {
    /// The log line starts a new run of the child process. The lines retained from the previous run are discarded.
    RunStart,
    /// The log line is significant and is retained for the rest of the child process's run.
    Significant,
    /// The log line is retained like a significant one, unless there are many.
    Warning,
    /// The log line reports a problem that may end by itself. The latest such line is retained for a limited time.
    Recurring,
    Ordinary,
}

/// Redaction and classification rules for log lines.
#[derive(Debug, Clone)]
pub struct ChildLogFilter {
    pub redactor: Redactor,
    /// Classifies a log line by how long it is retained.
    pub classify: fn(&str) -> ChildLogLineRetentionClass,
}

impl Default for ChildLogFilter {
    fn default() -> Self {
        Self { redactor: Redactor::default(), classify: |_| ChildLogLineRetentionClass::Ordinary }
    }
}

impl ChildLogFilter {
    /// Appends the log `line` to the lines retained for the child process's current run if it is significant. A line
    /// that starts a run replaces them. Returns the line's class.
    pub(super) fn retain_if_significant(
        &self,
        retained: &mut Vec<String>,
        line: &str,
    ) -> ChildLogLineRetentionClass {
        let class = (self.classify)(line);
        match class {
            ChildLogLineRetentionClass::RunStart => retained.clear(),
            ChildLogLineRetentionClass::Significant if retained.len() < MAX_RETAINED_LINES => {}
            ChildLogLineRetentionClass::Warning if retained.len() < MAX_LINES_WITH_WARNINGS => {}
            _ => return class,
        }
        retained.push(line.to_owned());
        class
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_filter_retains_the_first_significant_lines_since_the_latest_process_start() {
        let classify = |line: &str| match line {
            "start" => ChildLogLineRetentionClass::RunStart,
            "ordinary" => ChildLogLineRetentionClass::Ordinary,
            _ => ChildLogLineRetentionClass::Significant,
        };
        let filter = ChildLogFilter { classify, ..ChildLogFilter::default() };
        let mut retained = Vec::new();
        for line in ["old", "start", "ordinary"] {
            filter.retain_if_significant(&mut retained, line);
        }
        for n in 0..100 {
            filter.retain_if_significant(&mut retained, &n.to_string());
        }
        assert_eq!((retained.len(), &*retained[0], &*retained[1]), (MAX_RETAINED_LINES, "start", "0"));
    }
}
