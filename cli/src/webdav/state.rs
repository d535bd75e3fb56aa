//! A file's HTTP validators (`ETag` and `Last-Modified`), and the PUT precondition derived from them. The module is
//! pure.

use forest_core::registry::Tag;

use super::http::Answer;

/// The validators of a file in one response.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct State {
    etag: Option<String>,
    modified: Option<String>,
}

impl State {
    pub(super) fn of_answer(answer: &Answer) -> Self {
        Self { etag: answer.etag.clone(), modified: answer.modified.clone() }
    }

    /// Encodes the validators as the tag that the update algorithm carries from read to commit. A newline separates
    /// them because header values cannot contain one.
    pub(super) fn tag(&self) -> Tag {
        let text = |part: &Option<String>| part.clone().unwrap_or_default();
        Tag((*self != Self::default()).then(|| format!("{}\n{}", text(&self.etag), text(&self.modified))))
    }

    pub(super) fn of_tag(tag: &Tag) -> Self {
        let (etag, modified) = tag.0.as_deref().and_then(|text| text.split_once('\n')).unwrap_or_default();
        let part = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        Self { etag: part(etag), modified: part(modified) }
    }

    /// Returns the header that makes a PUT fail if the file has changed.
    pub(super) fn condition(&self) -> Option<(&'static str, String)> {
        let strong = self.etag.clone().filter(|etag| !etag.starts_with("W/"));
        let etag = strong.map(|etag| ("If-Match", etag));
        etag.or_else(|| Some(("If-Unmodified-Since", self.modified.clone()?)))
    }

    /// Returns whether both describe the same version. The weak prefix is ignored because a weak ETag becomes strong
    /// over time.
    pub(super) fn is(&self, other: &Self) -> bool {
        let opaque =
            |state: &Self| state.etag.as_deref().map(|etag| etag.trim_start_matches("W/").to_owned());
        opaque(self) == opaque(other) && self.modified == other.modified
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(etag: &str, modified: &str) -> State {
        State::of_tag(&Tag(Some(format!("{etag}\n{modified}"))))
    }

    #[test]
    fn validators_round_trip_through_a_tag() {
        for (etag, modified) in [("\"a\"", "Mon"), ("\"a\"", ""), ("", "Mon")] {
            let due = state(etag, modified);
            assert_eq!(State::of_tag(&due.tag()), due);
        }
        assert_eq!(State::default().tag(), Tag(None));
        assert_eq!(State::of_tag(&Tag(None)), State::default());
    }

    #[test]
    fn only_a_strong_etag_can_be_matched() {
        assert_eq!(state("\"a\"", "Mon").condition(), Some(("If-Match", "\"a\"".to_owned())));
        assert_eq!(state("W/\"a\"", "Mon").condition(), Some(("If-Unmodified-Since", "Mon".to_owned())));
        assert_eq!(state("W/\"a\"", "").condition(), None);
        assert!(state("W/\"a\"", "Mon").is(&state("\"a\"", "Mon")));
        assert!(!state("\"a\"", "Mon").is(&state("\"b\"", "Mon")));
    }
}
