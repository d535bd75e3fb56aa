//! Finds the source of `forest.yaml` that a request is meant for. This module does no I/O.

use std::collections::BTreeMap;

use axum::http::Method;
use forest_core::nimsforest::forest_yaml::ForestYaml;

/// The path of each webhook source, by its name. A path can be a source's only secret, so this has no `Debug`.
#[derive(Default)]
pub(super) struct WebhookSources(BTreeMap<String, String>);

impl WebhookSources {
    /// Returns the sources in the text of a `forest.yaml`, or `None` if it does not parse.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut paths = BTreeMap::new();
        for (name, source) in ForestYaml::parse(text)?.sources() {
            if let Some(path) = source.webhook_path() {
                paths.insert(name.to_owned(), path.to_owned());
            }
        }
        Some(Self(paths))
    }

    /// Returns the name of the source that serves a request. Among several, it is the one with the most literal segments.
    pub(super) fn find(&self, method: &Method, path: &str) -> Option<&str> {
        if method != Method::POST {
            return None;
        }

        let count_literals = |pattern: &str| {
            pattern.split('/').filter(|part| !part.is_empty() && !part.starts_with('{')).count()
        };
        let matching = self.0.iter().filter(|(_, pattern)| matches_pattern(pattern, path));
        matching.max_by_key(|(_, pattern)| count_literals(pattern)).map(|(name, _)| name.as_str())
    }
}

/// Returns whether `path` matches a pattern of Go's `http.ServeMux`, to which NimsForest passes a source's `path`.
fn matches_pattern(pattern: &str, path: &str) -> bool {
    let mut segments = path.split('/');
    let mut parts = pattern.split('/').peekable();
    while let Some(part) = parts.next() {
        let Some(segment) = segments.next() else { return false };
        let is_last = parts.peek().is_none();
        if is_last && (part.is_empty() || part.ends_with("...}")) {
            return true;
        }

        let is_match = match part {
            "{$}" => segment.is_empty(),
            _ if part.starts_with('{') => !segment.is_empty(),
            _ => part == segment,
        };
        if !is_match {
            return false;
        }
    }
    segments.next().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_posts_to_the_path_of_a_webhook_source_have_a_source() {
        let text = "sources:\n  shop: { type: http_webhook, path: /hooks/shop }\n  rest: { type: telegram, path: /hooks/ }\n  \
                    poll: { type: http_poll, path: /poll }\n  timer: { type: ceremony }\n";
        let sources = WebhookSources::parse(text).unwrap();

        assert_eq!(sources.find(&Method::POST, "/hooks/shop"), Some("shop"));
        assert_eq!(sources.find(&Method::POST, "/hooks/shop/1"), Some("rest"));
        assert_eq!(sources.find(&Method::GET, "/hooks/shop"), None);
        assert_eq!(sources.find(&Method::POST, "/poll"), None);
    }

    #[test]
    fn paths_match_as_in_gos_router() {
        for (pattern, path, is_match) in [
            ("/shop", "/shop", true),
            ("/shop", "/shop/", false),
            ("/shop", "/shops", false),
            ("/shop/", "/shop", false),
            ("/shop/", "/shop/a/b", true),
            ("/", "/anything", true),
            ("/shop/{id}", "/shop/7", true),
            ("/shop/{id}", "/shop/", false),
            ("/shop/{id}", "/shop/7/8", false),
            ("/shop/{rest...}", "/shop/7/8", true),
            ("/shop/{$}", "/shop/", true),
            ("/shop/{$}", "/shop/7", false),
        ] {
            assert_eq!(matches_pattern(pattern, path), is_match, "{pattern} {path}");
        }
    }
}
