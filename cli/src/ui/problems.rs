//! The text of a diagnosis, which is the same in every command.

use forest_basics::reason::HealthStatus;
use forest_basics::time::format_duration;
use forest_core::diagnosis::{Diagnosis, Problem};
use jiff::Timestamp;

use super::colour::Colour;
use super::text::Text;

/// Returns a paragraph for each of `problems`, with its age at `now`.
pub(crate) fn render_problems(problems: &[Problem], now: Timestamp, with_symptoms: bool) -> Text {
    let mut text = Text::default();
    for problem in problems {
        let colour = if problem.status == HealthStatus::Fail { Colour::ERROR } else { Colour::WARNING };
        let label = format!("{}: ", problem.status.as_str());
        text.push_paragraph(Text::coloured(&label, Some(colour), problem.describe()));
        if let Some(seconds) = problem.age_seconds(now) {
            text.push(Text::labelled("  began:  ", format!("{} ago", format_duration(seconds))));
        }
        text.push(Text::labelled("  effect: ", &problem.effect));
        if with_symptoms {
            text.extend(
                problem.symptoms.iter().map(|symptom| Text::labelled("  symptom: ", symptom.describe())),
            );
        }
        text.push(Text::labelled("  next:   ", &problem.remedy.next));
    }
    text
}

/// Returns a line for each of the command's own `notes`, and for each notice of `diagnosis`.
pub(crate) fn render_notes(notes: &[String], diagnosis: &Diagnosis) -> Text {
    let notices =
        diagnosis.notices.iter().map(|notice| format!("{}; {}", notice.describe(), notice.remedy.next));
    notes.iter().cloned().chain(notices).map(|note| Text::labelled("note: ", note)).collect()
}
