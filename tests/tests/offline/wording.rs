//! Keeps nonstandard terms out of the code, messages and documentation.

use crate::repository::{files, root};

/// Terms that the project has retired, each with the standard term to write instead.
const RETIRED_TERMS: &[(&[&str], &str)] = &[
    (&["ailing", "ailment", "ailments", "illness"], "hung, unhealthy"),
    (&["anew"], "again, restart"),
    (&["companion"], "admin server"),
    (&["deaf"], "JetStream API unreachable"),
    (&["door", "doors"], "backend, client gate"),
    (&["endow", "endows", "endowed"], "set env"),
    (&["errand", "errands"], "task"),
    (&["for ever", "for good"], "permanently"),
    (&["founding"], "bootstrap"),
    (&["gift", "gifts"], "launch options"),
    (&["heed", "heeds", "heeded"], "handle"),
    (&["heir", "heirs"], "successor"),
    (&["in clear"], "unencrypted"),
    (&["is well", "are well", "not well"], "healthy, unhealthy"),
    (&["mend", "mends", "mended", "mending", "put right", "puts right"], "fix, repair"),
    (&["misfit", "misfits"], "drift"),
    (&["of before"], "previous"),
    (&["patience"], "timeout"),
    (&["shelf", "shelved"], "artifact store, artifact"),
    (&["so long"], "maximum wait"),
    (&["stranger", "strangers"], "untrusted caller"),
    (&["vigil"], "watchdog"),
];

#[test]
fn no_repository_file_or_path_contains_a_word_from_the_banned_terminology_list() {
    let mut violations = Vec::new();
    for file in files().iter().filter(|file| !file.ends_with("Cargo.lock") && *file != file!()) {
        // Pictures are not UTF-8, so only their paths are checked.
        let text = std::fs::read_to_string(root().join(file)).unwrap_or_default();
        // The path counts as line 0.
        for (number, line) in std::iter::once(file.as_str()).chain(text.lines()).enumerate() {
            if let Some((term, replacement)) = find_retired_term(line) {
                violations.push(format!("{file}:{number}: replace \"{term}\" with: {replacement}"));
            }
        }
    }
    assert!(violations.is_empty(), "found retired terms:\n{}", violations.join("\n"));
}

#[test]
fn terminology_lint_finds_banned_words_in_prose_and_identifiers_but_not_inside_other_words() {
    for line in ["The Vigil runs.", "struct EngineVigil;", "const VIGIL_TIMEOUT", "src/vigil.rs"] {
        assert_eq!(find_retired_term(line), Some(("vigil", "watchdog")), "{line}");
    }
    assert_eq!(find_retired_term("fn leave_for_good()"), Some(("for good", "permanently")));
    assert_eq!(
        find_retired_term("their failing command is recommended for every node and is well-formed"),
        None
    );
}

/// Returns the first retired term in `line` and its replacement.
fn find_retired_term(line: &str) -> Option<(&'static str, &'static str)> {
    // Compounds such as "well-formed" are standard English.
    let words = format!(" {} ", split_words(&line.replace("well-", "")).join(" "));
    RETIRED_TERMS.iter().find_map(|(terms, replacement)| {
        let term = terms.iter().find(|term| words.contains(*term) && words.contains(&format!(" {term} ")))?;
        Some((*term, *replacement))
    })
}

/// Splits prose, `snake_case` and `CamelCase` into lowercase words.
fn split_words(line: &str) -> Vec<String> {
    let mut spaced = String::new();
    let mut previous = ' ';
    for character in line.chars() {
        if previous.is_lowercase() && character.is_uppercase() {
            spaced.push(' ');
        }
        spaced.push(if character.is_alphanumeric() { character } else { ' ' });
        previous = character;
    }
    spaced.split_whitespace().map(str::to_lowercase).collect()
}
