//! The place from which morpheus takes an engine binary: a path on the operator's machine, or an HTTPS URL.
//!
//! The command line, the spec and config.yaml all use the same text. The module is pure.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use schemars::JsonSchema;
use url::Url;

use crate::binary::{ParseSha256Error, Sha256};
use crate::serde_as_text;

/// The path of a binary, or its URL. Any text that contains `://` is read as a URL.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema)]
#[schemars(with = "String")]
pub enum BinaryLocation {
    /// A file on the operator's machine.
    File(PathBuf),
    /// A file that morpheus downloads.
    Url(BinaryUrl),
}

/// The URL of an uncompressed binary, written as `https://HOST/PATH` or `https://HOST/PATH#sha256=DIGEST`.
///
/// Plans show the URL and the signed document stores it, so the parts that usually hold secrets are refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BinaryUrl {
    /// The URL without the digest.
    pub url: Url,
    /// The digest that the file must have, or `None` to accept the file that the server has now.
    pub sha256: Option<Sha256>,
}

/// The reason why a text is no [`BinaryUrl`]. It never repeats the text, which may hold a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidBinaryUrl {
    /// The text is not a URL.
    #[error("the URL is invalid: {0}")]
    Syntax(url::ParseError),
    /// The URL has another scheme than `https`.
    #[error("the URL must start with https://")]
    NotHttps,
    /// The URL contains `${`.
    #[error("the URL must not contain a variable")]
    Variable,
    /// The URL has a user, a password or a query, in which signed URLs carry their token.
    #[error("the URL must not contain a user, a password or a query, because it is shown and stored")]
    Credentials,
    /// The URL's fragment does not start with `sha256=`.
    #[error("only sha256=DIGEST may follow the # in the URL")]
    Fragment,
    /// The digest in the URL's fragment is malformed.
    #[error("the digest in the URL {0}")]
    Digest(ParseSha256Error),
}

impl BinaryLocation {
    /// Returns the path, or `None` for a URL.
    #[must_use]
    pub fn as_path(&self) -> Option<&Path> {
        match self {
            Self::File(path) => Some(path),
            Self::Url(_) => None,
        }
    }
}

impl FromStr for BinaryLocation {
    type Err = InvalidBinaryUrl;

    fn from_str(text: &str) -> Result<Self, InvalidBinaryUrl> {
        if text.contains("://") {
            return text.parse().map(Self::Url);
        }
        Ok(Self::File(text.into()))
    }
}

impl fmt::Display for BinaryLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => path.display().fmt(f),
            Self::Url(url) => url.fmt(f),
        }
    }
}

serde_as_text! { BinaryLocation }

impl FromStr for BinaryUrl {
    type Err = InvalidBinaryUrl;

    fn from_str(text: &str) -> Result<Self, InvalidBinaryUrl> {
        if text.contains("${") {
            return Err(InvalidBinaryUrl::Variable);
        }

        let mut url = Url::parse(text).map_err(InvalidBinaryUrl::Syntax)?;
        if url.scheme() != "https" {
            return Err(InvalidBinaryUrl::NotHttps);
        }
        if !url.username().is_empty() || url.password().is_some() || url.query().is_some() {
            return Err(InvalidBinaryUrl::Credentials);
        }

        let mut sha256 = None;
        if let Some(fragment) = url.fragment() {
            let digest = fragment.strip_prefix("sha256=").ok_or(InvalidBinaryUrl::Fragment)?;
            sha256 = Some(digest.parse().map_err(InvalidBinaryUrl::Digest)?);
        }
        url.set_fragment(None);
        Ok(Self { url, sha256 })
    }
}

impl fmt::Display for BinaryUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.sha256 {
            Some(sha256) => write!(f, "{}#sha256={sha256}", self.url),
            None => self.url.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn location_is_a_path_or_a_url_with_an_optional_digest() {
        let digest = Sha256::digest("forest");
        let url: Url = "https://example.org/forest".parse().unwrap();

        for (text, expected) in [
            ("bin/forest#1".to_owned(), BinaryLocation::File("bin/forest#1".into())),
            (url.to_string(), BinaryLocation::Url(BinaryUrl { url: url.clone(), sha256: None })),
            (format!("{url}#sha256={digest}"), BinaryLocation::Url(BinaryUrl { url, sha256: Some(digest) })),
        ] {
            assert_eq!(expected.to_string(), text);
            assert_eq!(text.parse(), Ok(expected));
        }
    }

    #[test]
    fn url_is_refused_without_tls_or_with_a_secret_or_a_malformed_digest() {
        for (text, expected) in [
            ("http://127.0.0.1/forest", InvalidBinaryUrl::NotHttps),
            ("file:///opt/forest", InvalidBinaryUrl::NotHttps),
            ("https://example.org/${MORPHEUS_TOKEN}", InvalidBinaryUrl::Variable),
            ("https://token@example.org/forest", InvalidBinaryUrl::Credentials),
            ("https://:token@example.org/forest", InvalidBinaryUrl::Credentials),
            ("https://example.org/forest?token=1", InvalidBinaryUrl::Credentials),
            ("https://example.org/forest#md5=1", InvalidBinaryUrl::Fragment),
            (
                "https://example.org/forest#sha256=",
                InvalidBinaryUrl::Digest(ParseSha256Error::WrongLength(0)),
            ),
        ] {
            assert_eq!(text.parse::<BinaryLocation>(), Err(expected), "{text}");
        }
    }
}
