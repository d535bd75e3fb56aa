//! The text of a diagnosis, which is the same in every command.

use forest_basics::time::format_duration;
use forest_core::diagnosis::{Diagnosis, Problem};
use jiff::Timestamp;

/// Returns a paragraph for each of `problems`, with its age at `now`.
pub(crate) fn render_problems(problems: &[Problem], now: Timestamp, with_symptoms: bool) -> Vec<String> {
    let render = |problem: &Problem| {
        let mut lines = vec![format!("{}: {}", problem.status.as_str(), problem.describe())];
        if let Some(seconds) = problem.age_seconds(now) {
            lines.push(format!("  began:  {} ago", format_duration(seconds)));
        }
        lines.push(format!("  effect: {}", problem.effect));
        if with_symptoms {
            for symptom in &problem.symptoms {
                lines.push(format!("  symptom: {}", symptom.describe()));
            }
        }
        lines.push(format!("  next:   {}", problem.remedy.next));
        lines.join("\n")
    };
    problems.iter().map(render).collect()
}

/// Returns a line for each of the command's own `notes`, and for each notice of `diagnosis`.
pub(crate) fn render_notes(notes: &[String], diagnosis: &Diagnosis) -> String {
    let notices =
        diagnosis.notices.iter().map(|notice| format!("{}; {}", notice.describe(), notice.remedy.next));
    notes.iter().cloned().chain(notices).map(|note| format!("note: {note}")).collect::<Vec<_>>().join("\n")
}

/// Separates the `paragraphs` that are not empty with blank lines.
pub(crate) fn join_paragraphs(paragraphs: impl IntoIterator<Item = String>) -> String {
    paragraphs.into_iter().filter(|text| !text.is_empty()).collect::<Vec<_>>().join("\n\n")
}
