//! Turns a program of `cli/examples/application/` into that of a user.
//!
//! Those programs run as they are, with example values in string literals. Comments select their parts:
//!
//! - The lines between `@if CONDITION` and `@end` are printed only if the condition holds. These sections do not nest.
//! - `@line CONDITION: TEXT` prints the text if the condition holds. It is for what the example itself must not contain.

use serde_json::json;

/// A fact that selects a part of a program. The comments name it in snake case.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::EnumString)]
#[strum(serialize_all = "snake_case")]
pub(super) enum Condition {
    /// The user logs in with an NKey.
    Key,
    /// The user logs in with a password.
    Password,
    /// Clients need a CA certificate to verify the servers.
    PrivateCa,
    /// Operating systems trust the servers.
    PublicCa,
    /// The program has a publisher.
    Publisher,
    /// The spec declares no stream for the publisher's subject.
    Undeclared,
    /// The program has a worker.
    Worker,
    /// The program has a publisher or a worker.
    Jetstream,
    /// It never holds, and marks what only this repository needs.
    Unprinted,
}

/// Everything that distinguishes a user's program from the example.
#[derive(Debug, Default)]
pub(super) struct TemplateInputs {
    conditions: Vec<Condition>,
    /// Pairs of string literals, with their quotes: that of the example, and that of the user.
    literals: Vec<(String, String)>,
}

impl TemplateInputs {
    /// Selects the parts that depend on `condition`.
    pub(super) fn enable(&mut self, condition: Condition) {
        self.conditions.push(condition);
    }

    /// Puts `value` in every string literal whose whole content is `example`.
    pub(super) fn replace(&mut self, example: &str, value: &str) {
        // Printable text has the same literal in JSON and in all four languages.
        self.literals.push((json!(example).to_string(), json!(value).to_string()));
    }

    /// Returns the user's version of the program `source`.
    pub(super) fn render(&self, source: &str) -> String {
        let mut program = String::new();
        let mut is_selected = true;

        for line in source.lines() {
            let comment = line.trim_start().trim_start_matches(['#', '/']).trim_start();
            if let Some(condition) = comment.strip_prefix("@if ") {
                is_selected = self.holds(condition);
            } else if comment == "@end" {
                is_selected = true;
            } else if let Some(directive) = comment.strip_prefix("@line ") {
                let (condition, text) = directive.split_once(": ").expect("the directive should have a text");
                if self.holds(condition) && is_selected {
                    program.extend(line.chars().take_while(char::is_ascii_whitespace));
                    self.append_line(&mut program, text);
                }
            } else if is_selected {
                self.append_line(&mut program, line);
            }
        }
        program
    }

    fn holds(&self, condition: &str) -> bool {
        self.conditions.contains(&condition.parse().expect("the examples should name only known conditions"))
    }

    /// Replaces the literals in a single pass, because a user's value may equal another example.
    fn append_line(&self, program: &mut String, line: &str) {
        let mut rest = line;
        while let Some(character) = rest.chars().next() {
            if let Some((example, value)) =
                self.literals.iter().find(|(example, _)| rest.starts_with(example))
            {
                program.push_str(value);
                rest = &rest[example.len()..];
            } else {
                program.push(character);
                rest = &rest[character.len_utf8()..];
            }
        }
        program.push('\n');
    }
}
