//! Terminal colours for status words. They are applied last, after untrusted text has been sanitized.

use std::io::IsTerminal;

use crate::host::environment::EnvironmentVariables;

const RED: &str = "31";
const GREEN: &str = "32";
const YELLOW: &str = "33";

/// Returns whether `stream` supports colour and the user has not disabled it (<https://no-color.org>).
pub(crate) fn is_enabled(stream: &impl IsTerminal, env: &EnvironmentVariables) -> bool {
    stream.is_terminal()
        && env.get("NO_COLOR").is_none()
        && env.get("TERM").is_some_and(|term| term != "dumb")
}

fn status_colour(word: &str) -> Option<&'static str> {
    match word {
        "pass" => Some(GREEN),
        "warn" => Some(YELLOW),
        "fail" | "failed" | "exited" | "unreachable" => Some(RED),
        _ => None,
    }
}

pub(crate) fn colourize(text: &str, colour: &str) -> String {
    format!("\u{1b}[{colour}m{text}\u{1b}[0m")
}

/// Returns `error:` in red.
pub(crate) fn error_prefix() -> String {
    colourize("error:", "1;31")
}

/// Colours the label of each line that is a warning or a problem.
pub(super) fn colourize_warnings(text: &str) -> String {
    let lines = text.split_inclusive('\n').map(|line| match line.split_once(": ") {
        Some((label @ ("warning" | "warn"), message)) => {
            format!("{} {message}", colourize(&format!("{label}:"), "1;33"))
        }
        Some(("fail", message)) => format!("{} {message}", colourize("fail:", "1;31")),
        _ => line.to_owned(),
    });
    lines.collect()
}

/// Colours each warning, and each status word that fills a table cell or is the whole value after a name and a colon.
pub(crate) fn colourize_statuses(text: &str) -> String {
    let lines = text.split('\n').map(|line| {
        let cells = line.split("  ").map(|cell| {
            let word = cell.trim();
            let word = word.split_once(": ").map_or(word, |(_, value)| value);
            match status_colour(word) {
                // Use the last match, because the name may be a status word too.
                Some(colour) => {
                    let start = cell.rfind(word).unwrap_or_default();
                    format!("{}{}{}", &cell[..start], colourize(word, colour), &cell[start + word.len()..])
                }
                None => cell.to_owned(),
            }
        });
        cells.collect::<Vec<_>>().join("  ")
    });
    colourize_warnings(&lines.collect::<Vec<_>>().join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_output_colours_health_status_words_but_not_the_same_words_inside_sentences() {
        let table = "grove: pass\nnode          status       reason\ngrove-node-1  unreachable  its peers pass all checks";
        let coloured = colourize_statuses(table);
        assert!(coloured.starts_with("grove: \u{1b}[32mpass\u{1b}[0m\n"), "{coloured:?}");
        assert!(coloured.contains("  \u{1b}[31munreachable\u{1b}[0m  "), "{coloured:?}");
        assert_eq!(coloured.matches('\u{1b}').count(), 4, "{coloured:?}");
        assert_eq!(crate::sanitize::text(&coloured), table);
    }
}
