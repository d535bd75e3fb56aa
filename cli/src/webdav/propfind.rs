//! Parses the multistatus response to a PROPFIND, independently of its XML namespace prefixes. The module is pure.

use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use quick_xml::NsReader;
use quick_xml::escape::unescape;
use quick_xml::events::Event;
use quick_xml::name::{QName, ResolveResult};
use url::Url;

use super::place::parts;

/// PROPFIND body that requests the resource type and the modification time.
pub const QUERY: &str = "<?xml version=\"1.0\" encoding=\"utf-8\"?><propfind xmlns=\"DAV:\"><prop>\
                         <resourcetype/><getlastmodified/></prop></propfind>";

/// Maximum length of a URL-encoded path, in bytes.
const MAX_PATH: usize = 16 << 10;
/// Limits on the length of a tag in bytes and on the nesting depth. Real servers need a few hundred bytes and six
/// levels.
const MAX_TAG: usize = 2048;
const DEEPEST: u32 = 32;

/// Reason why a response is not a usable listing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ListingError {
    /// The XML is malformed, truncated or exceeds a limit.
    #[error("failed to parse the server's directory listing: {0}")]
    Xml(String),
    /// The listing does not include the requested resource.
    #[error("the server's directory listing does not include the requested path")]
    Foreign,
    #[error("the path is a file, not a directory")]
    NoDirectory,
    /// The listing has no modification time for the resource.
    #[error("the server did not report a modification time")]
    NoTime,
}

/// One `<response>`.
#[derive(Debug, Default, PartialEq, Eq)]
struct Member {
    parts: Vec<String>,
    is_dir: bool,
    modified: Option<Timestamp>,
}

/// Returns the names in the directory at `url`. The listing must include the directory itself as a collection, so that
/// an unrelated response is never mistaken for an empty directory.
pub fn names(xml: &[u8], url: &Url) -> Result<Vec<String>, ListingError> {
    let here = parts(url);
    let members = members(xml, url)?;
    let own = members.iter().find(|member| member.parts == here).ok_or(ListingError::Foreign)?;
    if !own.is_dir {
        return Err(ListingError::NoDirectory);
    }
    let inside = |member: &&Member| member.parts.len() == here.len() + 1 && member.parts.starts_with(&here);
    Ok(members.iter().filter(inside).filter_map(|member| member.parts.last().cloned()).collect())
}

/// Returns the modification time of the resource at `url`, by the server's clock.
pub fn modified(xml: &[u8], url: &Url) -> Result<Timestamp, ListingError> {
    let here = parts(url);
    let members = members(xml, url)?;
    let own = members.into_iter().find(|member| member.parts == here).ok_or(ListingError::Foreign)?;
    own.modified.ok_or(ListingError::NoTime)
}

fn members(xml: &[u8], base: &Url) -> Result<Vec<Member>, ListingError> {
    let bad = |what: &dyn std::fmt::Display| ListingError::Xml(what.to_string());
    let text = std::str::from_utf8(xml).map_err(|err| bad(&err))?;
    let mut reader = NsReader::from_str(text);
    let depth = parts(base).len() + 1;
    let (mut members, mut current, mut content) = (Vec::new(), Member::default(), String::new());
    let (mut whole, mut nested) = (false, 0_u32);
    loop {
        let event = reader.read_event().map_err(|err| bad(&err))?;
        nested = match &event {
            Event::Start(_) => nested + 1,
            Event::End(_) => nested.saturating_sub(1),
            _ => nested,
        };
        match &event {
            // Limit the parsing cost, because each name is resolved against all enclosing namespaces.
            Event::Start(start) | Event::Empty(start) if nested > DEEPEST || start.len() > MAX_TAG => {
                return Err(bad(&"a tag is too long or nested too deeply"));
            }
            Event::Start(start) | Event::Empty(start) => {
                content.clear();
                match dav(&reader, start.name()) {
                    Some("response") => current = Member::default(),
                    Some("collection") => current.is_dir = true,
                    _ => {}
                }
            }
            Event::Text(text) => content.push_str(text),
            Event::CData(data) => content.push_str(data),
            Event::GeneralRef(name) => {
                let reference = format!("&{};", &**name);
                content.push_str(&unescape(&reference).map_err(|err| bad(&err))?);
            }
            Event::End(end) => match dav(&reader, end.name()) {
                Some("href") if content.len() > MAX_PATH => return Err(bad(&"a path is too long")),
                Some("href") => current.parts = parts(&named(base, content.trim())),
                Some("getlastmodified") => current.modified = time(content.trim()),
                // Ignore entries below the requested depth.
                Some("response") if current.parts.len() > depth => {}
                Some("response") => members.push(std::mem::take(&mut current)),
                Some("multistatus") => whole = true,
                _ => {}
            },
            Event::Eof if whole => return Ok(members),
            // A truncated listing may be missing entries.
            Event::Eof => return Err(bad(&"the XML is truncated")),
            _ => {}
        }
    }
}

/// Resolves a relative or absolute `href` against `base`. Only the path is used, and any host in it is not even parsed.
fn named(base: &Url, href: &str) -> Url {
    let path = match href.split_once("://") {
        Some((scheme, rest)) if !scheme.contains('/') => rest.find('/').map_or("/", |at| &rest[at..]),
        _ => href,
    };
    let path = path.split(['?', '#']).next().unwrap_or_default();
    let mut url = base.clone();
    match path.strip_prefix('/') {
        Some(_) => url.set_path(path),
        // The `./` prefix keeps the path from being parsed as a scheme or host.
        None => url = base.join(&format!("./{path}")).unwrap_or(url),
    }
    url
}

/// Returns the local name of an element in the `DAV:` namespace.
fn dav<'n>(reader: &NsReader<&[u8]>, name: QName<'n>) -> Option<&'n str> {
    let (namespace, local) = reader.resolver().resolve_element(name);
    matches!(namespace, ResolveResult::Bound(space) if space.as_ref() == "DAV:").then(|| local.into_inner())
}

fn time(text: &str) -> Option<Timestamp> {
    DateTimeParser::new().parse_timestamp(text).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const APACHE: &str = r#"<?xml version="1.0" encoding="utf-8"?>
<D:multistatus xmlns:D="DAV:">
<D:response xmlns:lp1="DAV:" xmlns:lp2="http://apache.org/dav/props/">
<D:href>/a%20b/</D:href><D:propstat><D:prop>
<lp1:resourcetype><D:collection/></lp1:resourcetype>
<lp1:getlastmodified>Mon, 23 Nov 2026 00:09:42 GMT</lp1:getlastmodified>
</D:prop><D:status>HTTP/1.1 200 OK</D:status></D:propstat></D:response>
<D:response xmlns:lp1="DAV:"><D:href>/a%20b/x&amp;y.json</D:href><D:propstat><D:prop>
<lp1:resourcetype/></D:prop></D:propstat></D:response>
</D:multistatus>"#;

    fn url(path: &str) -> Url {
        Url::parse("https://h/").unwrap().join(path).unwrap()
    }

    #[test]
    fn listing_yields_entry_names_and_modification_time() {
        assert_eq!(names(APACHE.as_bytes(), &url("a%20b/")).unwrap(), ["x&y.json"]);
        let time = modified(APACHE.as_bytes(), &url("a%20b")).unwrap();
        assert_eq!(time.to_string(), "2026-11-23T00:09:42Z");
    }

    #[test]
    fn prefixes_hosts_and_a_default_namespace_make_no_difference() {
        let xml = APACHE.replace("<D:", "<").replace("</D:", "</").replace("xmlns:D=", "xmlns=");
        // Port 99999 is invalid, which proves that the host part is not parsed.
        for host in ["http://other:80/", "http://other:99999/"] {
            let xml = xml.replace("<href>/", &format!("<href>{host}"));
            assert_eq!(names(xml.as_bytes(), &url("a%20b")).unwrap(), ["x&y.json"], "{host}");
        }
    }

    #[test]
    fn unrelated_response_is_not_mistaken_for_an_empty_directory() {
        let of = |xml: &str, path: &str| names(xml.as_bytes(), &url(path)).unwrap_err();
        assert_eq!(of(APACHE, "c/"), ListingError::Foreign);
        assert_eq!(of(APACHE, "a%20b/x&y.json"), ListingError::NoDirectory);
        let empty = "<multistatus xmlns=\"DAV:\"></multistatus>";
        assert_eq!(of(empty, "a/"), ListingError::Foreign);
        for junk in ["", "<html><body></body></html>", &APACHE.replace("\"DAV:\"", "\"x\"")] {
            assert!(matches!(of(junk, "a%20b/"), ListingError::Xml(_)), "{junk}");
        }
        assert_eq!(modified(APACHE.as_bytes(), &url("a%20b/x&y.json")).unwrap_err(), ListingError::NoTime);
    }

    proptest! {
        #[test]
        fn truncated_or_garbled_listing_never_yields_wrong_names(
            cut in 0..APACHE.len(), junk in "\\PC{0,40}",
        ) {
            for text in [&APACHE[..cut], &junk] {
                if let Ok(names) = names(text.as_bytes(), &url("a%20b/")) {
                    prop_assert_eq!(names, ["x&y.json"]);
                }
            }
        }
    }
}
