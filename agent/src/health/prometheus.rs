//! Writes the text format of Prometheus.

use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};

/// Media type of the Prometheus text format.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The text of each metric family, by its name.
#[derive(Default)]
pub(super) struct MetricFamilies(BTreeMap<String, String>);

impl MetricFamilies {
    /// Adds a sample of one of the agent's own metrics without labels, if its value was measured.
    pub(super) fn add(&mut self, name: &str, help: &str, value: Option<impl Display>) {
        if let Some(value) = value {
            self.add_labelled(name, help, &[], value);
        }
    }

    /// Adds a sample of the metric `forest_agent_NAME`. By Prometheus's convention, a name that ends in `_total` is that
    /// of a counter.
    pub(super) fn add_labelled(
        &mut self,
        name: &str,
        help: &str,
        labels: &[(&str, &str)],
        value: impl Display,
    ) {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        let name = format!("forest_agent_{name}");
        let family = self.0.entry(name.clone()).or_insert_with(|| heading(&name, help, kind));
        write_sample(family, &name, &[&format_labels(labels)], &value);
    }

    /// Adds a sample of a gauge whose whole name is `name`.
    pub(super) fn add_gauge(&mut self, name: &str, help: &str, labels: &[(&str, &str)], value: impl Display) {
        let family = self.0.entry(name.to_owned()).or_insert_with(|| heading(name, help, "gauge"));
        write_sample(family, name, &[&format_labels(labels)], &value);
    }

    pub(super) fn into_text(self) -> String {
        self.0.into_values().collect()
    }
}

/// Returns the lines that precede the samples of a metric.
pub(super) fn heading(name: &str, help: &str, kind: &str) -> String {
    format!("# HELP {name} {help}.\n# TYPE {name} {kind}\n")
}

/// Appends one line. Each item of `labels` is a result of [`format_labels`].
pub(super) fn write_sample(text: &mut String, name: &str, labels: &[&str], value: &dyn Display) {
    // Writing to a String cannot fail.
    let _ = match labels.join(",").as_str() {
        "" => writeln!(text, "{name} {value}"),
        labels => writeln!(text, "{name}{{{labels}}} {value}"),
    };
}

/// Formats labels as `a="1",b="2"`. Empty ones are left out, because Prometheus treats them as absent.
pub(super) fn format_labels(labels: &[(&str, &str)]) -> String {
    let mut text = String::new();
    for (name, value) in labels.iter().filter(|(_, value)| !value.is_empty()) {
        text.extend([if text.is_empty() { "" } else { "," }, name, "=\""]);
        for character in value.chars() {
            match character {
                '\\' | '"' => text.extend(['\\', character]),
                '\n' => text.push_str("\\n"),
                _ => text.push(character),
            }
        }
        text.push('"');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_grouped_under_one_heading_and_unmeasured_values_are_omitted() {
        let mut metrics = MetricFamilies::default();
        metrics.add_labelled("a_total", "Times", &[("step", "x")], 3.0);
        metrics.add("b_seconds", "Duration", Some(0.5));
        metrics.add("c", "Unknown", None::<f64>);
        metrics.add_labelled("a_total", "Times", &[("step", "y")], 4.0);
        let expected = "# HELP forest_agent_a_total Times.\n# TYPE forest_agent_a_total counter\n\
                        forest_agent_a_total{step=\"x\"} 3\nforest_agent_a_total{step=\"y\"} 4\n\
                        # HELP forest_agent_b_seconds Duration.\n# TYPE forest_agent_b_seconds gauge\n\
                        forest_agent_b_seconds 0.5\n";
        assert_eq!(metrics.into_text(), expected);
    }
}
