//! A file's HTTP validators (`ETag` and `Last-Modified`), and the PUT precondition derived from them. The module is
//! pure.

use forest_shared_file::FileVersionTag;

use crate::http::HttpResponse;

/// The `ETag` and `Last-Modified` values of a file in one HTTP response.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct HttpCacheValidators {
    etag: Option<String>,
    last_modified: Option<String>,
}

impl HttpCacheValidators {
    pub(crate) fn from_response(response: &HttpResponse) -> Self {
        Self { etag: response.etag.clone(), last_modified: response.last_modified.clone() }
    }

    /// Encodes `ETag` and `Last-Modified` as the version tag that a registry update carries from read to commit. A
    /// newline separates them because header values cannot contain one.
    pub(crate) fn to_tag(&self) -> FileVersionTag {
        if *self == Self::default() {
            return FileVersionTag(None);
        }

        let text = |part: &Option<String>| part.clone().unwrap_or_default();
        FileVersionTag(Some(format!("{}\n{}", text(&self.etag), text(&self.last_modified))))
    }

    pub(crate) fn from_tag(tag: &FileVersionTag) -> Self {
        let (etag, modified) = tag.0.as_deref().and_then(|text| text.split_once('\n')).unwrap_or_default();
        let part = |text: &str| if text.is_empty() { None } else { Some(text.to_owned()) };
        Self { etag: part(etag), last_modified: part(modified) }
    }

    /// Returns the header that makes a PUT fail if the file has changed.
    pub(crate) fn precondition(&self) -> Option<(&'static str, String)> {
        let strong = self.etag.clone().filter(|etag| !etag.starts_with("W/"));
        let etag = strong.map(|etag| ("If-Match", etag));
        etag.or_else(|| Some(("If-Unmodified-Since", self.last_modified.clone()?)))
    }

    /// Returns whether two sets of HTTP validators describe the same version of a file. The weak prefix is ignored
    /// because a weak ETag becomes strong over time.
    pub(crate) fn is_same_version(&self, other: &Self) -> bool {
        let opaque = |validators: &Self| {
            validators.etag.as_deref().map(|etag| etag.trim_start_matches("W/").to_owned())
        };
        opaque(self) == opaque(other) && self.last_modified == other.last_modified
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn validators(etag: &str, modified: &str) -> HttpCacheValidators {
        HttpCacheValidators::from_tag(&FileVersionTag(Some(format!("{etag}\n{modified}"))))
    }

    #[test]
    fn http_etag_and_last_modified_round_trip_through_a_file_version_tag() {
        for (etag, modified) in [("\"a\"", "Mon"), ("\"a\"", ""), ("", "Mon")] {
            let expected = validators(etag, modified);
            assert_eq!(HttpCacheValidators::from_tag(&expected.to_tag()), expected);
        }
        assert_eq!(HttpCacheValidators::default().to_tag(), FileVersionTag(None));
        assert_eq!(HttpCacheValidators::from_tag(&FileVersionTag(None)), HttpCacheValidators::default());
    }

    #[test]
    fn webdav_write_precondition_uses_if_match_only_for_a_strong_etag() {
        assert_eq!(validators("\"a\"", "Mon").precondition(), Some(("If-Match", "\"a\"".to_owned())));
        assert_eq!(
            validators("W/\"a\"", "Mon").precondition(),
            Some(("If-Unmodified-Since", "Mon".to_owned()))
        );
        assert_eq!(validators("W/\"a\"", "").precondition(), None);
        assert!(validators("W/\"a\"", "Mon").is_same_version(&validators("\"a\"", "Mon")));
        assert!(!validators("\"a\"", "Mon").is_same_version(&validators("\"b\"", "Mon")));
    }
}
