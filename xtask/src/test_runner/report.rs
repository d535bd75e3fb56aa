//! Prints the results of tests as they arrive, and counts them.

use std::fmt;
use std::io::Write as _;

use super::discovery::TestCase;
use super::pool::TestResult;
use super::tier::TestSuite;

/// The start of the line that a test prints if it cannot run with the chosen engine.
const SKIPPED_PREFIX: &str = "SKIPPED ";

/// The results of a test run.
#[derive(Debug, Default)]
pub(super) struct TestReport<'a> {
    passed: usize,
    pub(super) failed: Vec<&'a TestCase>,
    /// The tests that failed and then passed. They count as passed.
    pub(super) flaky: Vec<&'a TestCase>,
    /// Descriptions of the tests that could not run, each with the reason.
    pub(super) skipped: Vec<String>,
}

impl<'a> TestReport<'a> {
    /// Counts a result, which replaces an earlier failure of the same test. Returns whether the test has
    /// passed without skipping itself.
    pub(super) fn add(&mut self, result: &TestResult<'a>) -> bool {
        let test = result.test;
        let has_failed_before = self.failed.extract_if(.., |failed| failed.id == test.id).count() > 0;
        if !result.has_passed {
            self.failed.push(test);
            return false;
        }
        if let Some(reason) = result.output.lines().find_map(|line| line.strip_prefix(SKIPPED_PREFIX)) {
            self.skipped.push(reason.to_owned());
            return false;
        }
        if has_failed_before {
            self.flaky.push(test);
        }
        self.passed += 1;
        true
    }
}

/// Prints a line about a test, and the test's output if it has failed.
pub(super) fn print_result(result: &TestResult<'_>) {
    // A line for each of the many quick tests would bury the failures.
    if result.has_passed && result.test.suite == TestSuite::Offline && result.duration.as_secs() == 0 {
        return;
    }
    let label = if result.has_passed { "ok" } else { "FAILED" };
    let details = if result.has_passed { "" } else { &result.output };
    let seconds = result.duration.as_secs_f64();
    // A closed terminal must not prevent the cleanup.
    let _ = write!(std::io::stdout(), "{label:>6} {seconds:5.1} s  {}\n{details}", result.test.name);
}

impl fmt::Display for TestReport<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for reason in &self.skipped {
            writeln!(f, "skipped: {reason}")?;
        }
        for (label, tests) in [("flaky", &self.flaky), ("failed", &self.failed)] {
            for test in tests {
                writeln!(f, "{label}: {}", test.name)?;
            }
        }
        writeln!(f, "{} passed, {} failed, {} skipped", self.passed, self.failed.len(), self.skipped.len())
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::time::Duration;

    use super::*;

    #[test]
    fn report_tells_flaky_failed_and_skipped_tests_apart() {
        let [a, b, c] = ["a", "b", "c"].map(|name| TestCase {
            suite: TestSuite::Slow,
            id: name.to_owned(),
            name: name.to_owned(),
            executable: PathBuf::new(),
            directory: PathBuf::new(),
        });
        let runs =
            [(&a, false, ""), (&b, false, ""), (&c, true, "SKIPPED c: why"), (&a, true, ""), (&b, false, "")];
        let mut report = TestReport::default();

        for (test, has_passed, output) in runs {
            report.add(&TestResult { test, has_passed, duration: Duration::ZERO, output: output.to_owned() });
        }

        assert_eq!(
            report.to_string(),
            "skipped: c: why\nflaky: a\nfailed: b\n1 passed, 1 failed, 1 skipped\n"
        );
    }
}
