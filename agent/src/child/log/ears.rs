//! Log filter: redacts a child's log lines and selects those that stay relevant for the whole run.

use forest_core::masks::Masks;

/// Maximum number of lines retained per run.
const MOST: usize = 20;

/// Classification of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Heard {
    /// The line starts a new run. The lines retained from the previous run are discarded.
    Start,
    /// The line is significant and is retained for the rest of the run.
    Telling,
    Passing,
}

/// Redaction and classification rules for log lines.
#[derive(Debug, Clone)]
pub struct Ears {
    pub masks: Masks,
    /// Classifies a line.
    pub hear: fn(&str) -> Heard,
}

impl Default for Ears {
    fn default() -> Self {
        Self { masks: Masks::default(), hear: |_| Heard::Passing }
    }
}

impl Ears {
    /// Appends `line` to the run's retained lines if it is significant. A line that starts a run replaces them.
    pub(super) fn keep(&self, kept: &mut Vec<String>, line: &str) {
        match (self.hear)(line) {
            Heard::Start => kept.clear(),
            Heard::Telling if kept.len() < MOST => {}
            _ => return,
        }
        kept.push(line.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_retains_the_first_significant_lines_of_the_latest_run() {
        let hear = |line: &str| match line {
            "start" => Heard::Start,
            "chat" => Heard::Passing,
            _ => Heard::Telling,
        };
        let (ears, mut kept) = (Ears { hear, ..Ears::default() }, Vec::new());
        ["old", "start", "chat"].into_iter().for_each(|line| ears.keep(&mut kept, line));
        (0..100).for_each(|n| ears.keep(&mut kept, &n.to_string()));
        assert_eq!((kept.len(), &*kept[0], &*kept[1]), (MOST, "start", "0"));
    }
}
