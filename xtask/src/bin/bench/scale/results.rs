//! Prints each measurement when it is made, and compares them with the targets at the end.

use std::collections::BTreeMap;

use anyhow::ensure;

/// The number of restarts between two recorded samples. The first sample is the reference for growth, because the
/// first restarts load the code that performs them.
pub(super) const RESTARTS_PER_SAMPLE: u16 = 20;

/// The error of a failed plant lists every node, so only this many characters of an error are printed.
const MAX_ERROR_CHARS: usize = 600;

/// A quantity that the benchmark measures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Metric {
    PlantTime,
    IdleCpu,
    IdleMemory,
    IdleAnonymousMemory,
    IdleThreads,
    DetectionTime,
    MemoryAfterRestarts,
}

impl Metric {
    /// Returns the metric's title, its unit, and what its size counts.
    fn labels(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::PlantTime => ("Time until healthy", "s", "nodes"),
            Self::IdleCpu => ("Idle CPU per agent", "%", "nodes"),
            Self::IdleMemory => ("Idle RSS per agent", "MB", "nodes"),
            Self::IdleAnonymousMemory => ("Anonymous memory per agent", "MB", "nodes"),
            Self::IdleThreads => ("Threads per agent", "threads", "nodes"),
            Self::DetectionTime => ("Time until all peers report a killed node", "s", "nodes"),
            Self::MemoryAfterRestarts => ("RSS after engine restarts", "MB", "restarts"),
        }
    }
}

/// All measurements of one round.
#[derive(Debug, Default)]
pub(super) struct ScaleResults {
    /// The values by metric, subject (a build or a reference program) and size.
    samples: BTreeMap<(Metric, &'static str, u16), Vec<f64>>,
    has_current_build_failed: bool,
}

impl ScaleResults {
    pub(super) fn record(&mut self, metric: Metric, subject: &'static str, size: u16, value: f64) {
        let (title, unit, axis) = metric.labels();
        let label = format!("{title}, {axis}={size}: {subject}");
        println!("  {label:<62} {value:8.3} {unit}");
        self.samples.entry((metric, subject, size)).or_default().push(value);
    }

    /// Returns the value of `result`, or prints its error, so that the remaining measurements are still made.
    pub(super) fn check<T>(&mut self, subject: &str, result: anyhow::Result<T>) -> Option<T> {
        if let Err(err) = &result {
            let message = format!("{err:#}").replace('\n', " ");
            println!("  FAILED ({subject}): {message:.MAX_ERROR_CHARS$}");
            self.has_current_build_failed |= subject == "now";
        }
        result.ok()
    }

    pub(super) fn ensure_current_build_succeeded(&self) -> anyhow::Result<()> {
        ensure!(!self.has_current_build_failed, "the current build failed; see the lines marked FAILED");
        Ok(())
    }

    /// Prints a Markdown table of the targets.
    pub(super) fn print_targets(&self, restart_count: u16) {
        // Each target has a metric, a size, the subject and size of its reference, and the highest ratio to it.
        let targets = [
            (Metric::PlantTime, 3, ("before", 3), 0.6),
            (Metric::PlantTime, 15, ("before", 15), 0.35),
            (Metric::PlantTime, 30, ("bare", 30), 2.0),
            (Metric::IdleCpu, 3, ("before", 3), 0.25),
            (Metric::IdleCpu, 3, ("node_exporter", 3), 1.0),
            (Metric::IdleCpu, 30, ("now", 3), 2.0),
            (Metric::MemoryAfterRestarts, restart_count, ("now", RESTARTS_PER_SAMPLE), 1.05),
            (Metric::DetectionTime, 30, ("before", 3), 1.0),
        ];
        println!("== targets");
        println!("| Measurement | Now | Before | Reference | Highest ratio | Ratio |");
        println!("| --- | --- | --- | --- | --- | --- |");
        for (metric, size, (reference, reference_size), limit) in targets {
            let (title, unit, axis) = metric.labels();
            let value = |subject, size| median(self.samples.get(&(metric, subject, size))?.clone());
            let cell = |subject, size| {
                value(subject, size)
                    .map_or_else(|| "no result".to_owned(), |value| format!("{value:.3} {unit}"))
            };
            let verdict = match value("now", size).zip(value(reference, reference_size)) {
                Some((now, other)) if now <= limit * other => format!("{:.2}: met", now / other),
                Some((now, other)) => format!("{:.2}: **missed**", now / other),
                None => "no result".to_owned(),
            };
            println!(
                "| {title}, {size} {axis} | {} | {} | {} ({reference}, {reference_size} {axis}) | {limit} | {verdict} |",
                cell("now", size),
                cell("before", size),
                cell(reference, reference_size),
            );
        }
    }
}

fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}

#[expect(clippy::cast_precision_loss, reason = "the size is far below 2^52")]
pub(super) fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / 1e6
}
