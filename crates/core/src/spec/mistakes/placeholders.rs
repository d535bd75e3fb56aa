//! Recognizes the placeholders of shells and template tools in a subject or a name, where NATS takes them literally.

/// The first tokens with a `$` that NATS and its libraries use themselves.
const SYSTEM_PREFIXES: [&str; 9] = ["$JS", "$JSC", "$KV", "$O", "$OBJ", "$MQTT", "$NRG", "$SRV", "$SYS"];
/// The texts around the name in a placeholder. Those with braces also cover Helm, Jinja, Terraform and Ruby.
const DELIMITERS: [(&str, &str); 7] =
    [("{", "}"), ("<", ">"), ("$(", ")"), ("%(", ")"), ("%", "%"), ("@", "@"), ("[[", "]]")];

/// Returns whether `text` has a placeholder.
pub(super) fn has_placeholder(text: &str) -> bool {
    let encloses_name = |(start, end): &(&str, &str)| {
        let inner = text.split_once(start).and_then(|(_, rest)| rest.split_once(end));
        inner.is_some_and(|(name, _)| match *start {
            "{" => name.contains(char::is_alphabetic),
            _ => name.starts_with(char::is_alphabetic) && !name.contains('.'),
        })
    };
    let has_variable = |token: &str| {
        let starts_name = |rest: &str| rest.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
        !SYSTEM_PREFIXES.contains(&token) && token.split('$').skip(1).any(starts_name) || token == "%s"
    };
    DELIMITERS.iter().any(encloses_name) || text.split('.').any(has_variable)
}

/// The same for the destination of a mapping, in which a token such as `{{wildcard(1)}}` is the server's own.
pub(super) fn has_placeholder_besides_mappings(subject: &str) -> bool {
    let is_function = |token: &str| token.starts_with("{{") && token.contains('(') && token.ends_with("}}");
    has_placeholder(&Vec::from_iter(subject.split('.').filter(|token| !is_function(token))).join("."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_of_common_tools_are_found_and_ordinary_subjects_are_not() {
        for subject in [
            "{{.Values.env}}.a",
            "a.{id}",
            "${ENV}.a",
            "a.x-$ENV",
            "$(ENV).a",
            "%ENV%.a",
            "<env>.a",
            "@ENV@.a",
            "a.%s",
        ] {
            assert!(has_placeholder(subject), "{subject}");
        }
        for subject in ["$KV.a.>", "$JS.API.>", "price.$", "a.$1", "a@b.c@d", "a%20b%20c", "a<5.>"] {
            assert!(!has_placeholder(subject), "{subject}");
        }
    }
}
