//! Every command that a message in the source code suggests is accepted by the real command-line parser.

use forest_core::diagnosis::suggested_command::{
    CommandInText, equivalent_for_unmanaged_forest, find_commands,
};

use crate::repository::{files, read};

/// Returns the string literals of the programs and their libraries, each with its file, without those of tests.
fn messages() -> Vec<(String, String)> {
    let is_program_source = |file: &String| {
        ["agent/", "cli/", "crates/"].iter().any(|dir| file.starts_with(dir))
            && file.contains("/src/")
            && std::path::Path::new(file).extension().is_some_and(|extension| extension == "rs")
            && !file.ends_with("tests.rs")
    };
    let mut messages = Vec::new();
    for file in files().into_iter().filter(is_program_source) {
        let source = read(&file);
        let source = source.split("mod tests {").next().unwrap();
        messages.extend(string_literals(source).into_iter().map(|literal| (file.clone(), literal)));
    }
    messages
}

fn string_literals(source: &str) -> Vec<String> {
    let mut literals = Vec::new();
    let mut rest = source;
    while let Some(position) = memchr::memchr2(b'"', b'/', rest.as_bytes()) {
        let scanned;
        (scanned, rest) = rest.split_at(position + 1);
        // Comments, character literals and raw strings are skipped up to their end.
        let end = match scanned.as_bytes() {
            [.., b'/'] if rest.starts_with('/') => "\n",
            [.., b'/'] => continue,
            [.., b'\'', _] => "'",
            [.., b'r', b'#', _] => "\"#",
            [.., b' ' | b'(', b'r', _] => "\"",
            _ => {
                literals.push(take_literal(&mut rest));
                continue;
            }
        };
        rest = rest.split_once(end).unwrap_or_default().1;
    }
    literals
}

/// Removes the remainder of a string literal from the start of `source`, and returns its value.
fn take_literal(source: &mut &str) -> String {
    let mut value = String::new();
    let mut chars = source.chars();
    loop {
        match chars.next().expect("a string literal does not end") {
            '"' => break,
            '\\' => match chars.next().unwrap() {
                '\n' => chars = chars.as_str().trim_start().chars(),
                'n' => value.push('\n'),
                escaped => value.push(escaped),
            },
            other => value.push(other),
        }
    }
    *source = chars.as_str();
    value
}

/// Replaces a placeholder or a format argument with a value that is valid in its place.
fn sample_argument(word: &str) -> String {
    match word {
        "KEY" | "{key}" => forest_core::keys::OperatorKey::generate().unwrap().public_key().to_string(),
        "ID" => "20261227-060000-123".to_owned(),
        "URL" => "https://example.com/binary".to_owned(),
        "HEX" => "0".repeat(64),
        "{flags}" => "--leave-behind=ORDERS".to_owned(),
        "{newest_version}" | "{next_version}" => "2.15.1".to_owned(),
        "{count}" | "{oldest}" => "2".to_owned(),
        "{port}" => "14222".to_owned(),
        "{option}" => "--engine-binary".to_owned(),
        "{forest}/latest" => "grove/latest".to_owned(),
        "FOREST" | "NEW" | "NODE" | "NAME" => "grove".to_owned(),
        _ if word.contains('{') => "grove".to_owned(),
        _ => word.to_owned(),
    }
}

/// Returns why the program would reject `line`.
fn rejection(line: &str) -> Option<String> {
    let words: Vec<&str> = line.trim_start_matches("sudo ").split(' ').collect();
    let parser = match words[0] {
        _ if words.get(1)?.starts_with('{') => return None,
        "morpheus" => morpheus::testing::command_line(),
        "forest-agent" => forest_agent::testing::command_line(),
        _ => return None,
    };
    match parser.try_get_matches_from(words.into_iter().map(sample_argument)) {
        Ok(_) => rejection(line.split_once(" -- ")?.1),
        Err(error) if !error.use_stderr() => None,
        Err(error) => error.to_string().lines().next().map(str::to_owned),
    }
}

#[test]
fn every_suggested_command_is_accepted_by_its_parser() {
    let mut checked = 0;
    let mut rejected = Vec::new();
    for (file, message) in messages() {
        for CommandInText { line, .. } in find_commands(&message) {
            checked += 1;
            rejected.extend(rejection(line).map(|error| format!("{file}: `{line}`: {error}")));
        }
    }
    assert!(rejected.is_empty(), "{}", rejected.join("\n"));
    assert!(checked > 200, "only {checked} commands were found");
}

#[test]
fn every_suggestion_that_needs_a_machine_has_an_equivalent_for_a_forest_set_up_by_hand() {
    let need_no_machine =
        ["backup delete", "backup list", "backup verify", "config", "doctor", "events", "open", "status"];
    let only_for_planted_forests = [
        "apply",
        "auth",
        "backup create",
        "backup restore",
        "env",
        "export",
        "node start",
        "notify",
        "plant",
        "user",
    ];
    let mut checked = 0;
    let mut rejected = Vec::new();
    for (file, message) in messages() {
        for command in find_commands(&message) {
            let line = command.line.split(' ').map(sample_argument).collect::<Vec<_>>().join(" ");
            let Some(arguments) = line.strip_prefix("morpheus ") else { continue };
            let mut exempt = need_no_machine.iter().chain(&only_for_planted_forests);
            if !arguments.contains(" grove") || exempt.any(|name| arguments.starts_with(name)) {
                continue;
            }
            checked += 1;
            let error = match equivalent_for_unmanaged_forest(&line, "grove") {
                Some(equivalent) => rejection(&equivalent.line),
                None => Some("it has no equivalent".to_owned()),
            };
            rejected.extend(error.map(|error| format!("{file}: `{line}`: {error}")));
        }
    }
    assert!(rejected.is_empty(), "{}", rejected.join("\n"));
    assert!(checked > 50, "only {checked} commands were found");
}

#[test]
fn check_of_suggestions_rejects_an_unknown_option_and_a_missing_forest() {
    for line in
        ["morpheus grow {id} --repair", "morpheus doctor", "morpheus ssh FOREST NODE -- forest-agent heal"]
    {
        assert!(rejection(line).is_some(), "{line}");
    }
}

/// A command without backticks would be neither checked nor adapted to the reader.
#[test]
fn no_message_suggests_a_command_without_backticks() {
    let messages = messages();
    let mut unmarked = Vec::new();
    for parser in [morpheus::testing::command_line(), forest_agent::testing::command_line()] {
        for (file, message) in messages.iter().filter(|(_, message)| message.contains(parser.get_name())) {
            for subcommand in parser.get_subcommands() {
                let command = format!("{} {}", parser.get_name(), subcommand.get_name());
                let leads = ["run ", "run: ", "with ", "check ", "then ", "or ", "in ", "("];
                if message.contains(&command)
                    && leads.iter().any(|lead| message.contains(&format!("{lead}{command}")))
                {
                    unmarked.push(format!("{file}: {command}"));
                }
            }
        }
    }
    assert!(unmarked.is_empty(), "{}", unmarked.join("\n"));
}
