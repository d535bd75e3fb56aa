//! Parses the multistatus response to a PROPFIND, independently of its XML namespace prefixes. The module is pure.

use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use quick_xml::NsReader;
use quick_xml::escape::unescape;
use quick_xml::events::Event;
use quick_xml::name::{QName, ResolveResult};
use url::Url;

use crate::location::decoded_segments;

/// PROPFIND body that requests the resource type, the modification time and the size.
pub const PROPFIND_BODY: &str = "<?xml version=\"1.0\" encoding=\"utf-8\"?><propfind xmlns=\"DAV:\"><prop>\
                         <resourcetype/><getlastmodified/><getcontentlength/></prop></propfind>";

/// Maximum length of a URL-encoded path, in bytes.
const MAX_PATH_BYTES: usize = 16 << 10;
/// Limits on the length of an XML tag in a WebDAV listing, in bytes, and on the nesting depth. Real servers need a few
/// hundred bytes and six levels.
const MAX_TAG_BYTES: usize = 2048;
const MAX_XML_DEPTH: u32 = 32;

/// Reason why a WebDAV PROPFIND response is not a usable directory listing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WebDavListingError {
    /// The XML of a WebDAV listing is malformed, truncated or exceeds a limit.
    #[error("failed to parse the server's directory listing: {0}")]
    Xml(String),
    /// The WebDAV listing does not include the requested resource.
    #[error("the server's directory listing does not include the requested path")]
    ResourceMissing,
    /// The requested resource is not a collection.
    #[error("the path is a file, not a directory")]
    NotADirectory,
    /// The WebDAV listing has no modification time for the requested file or directory.
    #[error("the WebDAV server did not report the file's modification time")]
    NoModificationTime,
}

/// One `<response>` element of a WebDAV listing, which describes a file or directory.
#[derive(Debug, Default, PartialEq, Eq)]
struct WebDavListingEntry {
    segments: Vec<String>,
    is_dir: bool,
    modified: Option<Timestamp>,
    bytes: Option<u64>,
}

/// Returns the names in the directory at `url`. The listing must include the directory itself as a collection, so that
/// an unrelated response is never mistaken for an empty directory.
///
/// # Errors
/// Fails if the XML is malformed or truncated, or does not describe a directory at `url`.
pub fn parse_names(xml: &[u8], url: &Url) -> Result<Vec<String>, WebDavListingError> {
    Ok(parse_sizes(xml, url)?.into_iter().map(|(name, _)| name).collect())
}

/// Like [`parse_names`], with the size in bytes of each entry for which the server reports one.
///
/// # Errors
/// Fails like [`parse_names`].
pub fn parse_sizes(xml: &[u8], url: &Url) -> Result<Vec<(String, Option<u64>)>, WebDavListingError> {
    let requested_path = decoded_segments(url);
    let entries = parse_entries(xml, url)?;
    if !find_requested(&entries, url)?.is_dir {
        return Err(WebDavListingError::NotADirectory);
    }
    let is_child = |entry: &&WebDavListingEntry| {
        entry.segments.len() == requested_path.len() + 1 && entry.segments.starts_with(&requested_path)
    };
    Ok(entries
        .iter()
        .filter(is_child)
        .filter_map(|entry| Some((entry.segments.last()?.clone(), entry.bytes)))
        .collect())
}

/// Returns the modification time of the resource at `url`, by the server's clock.
///
/// # Errors
/// Fails if the XML is malformed or truncated, or has no time for `url`.
pub fn parse_modified(xml: &[u8], url: &Url) -> Result<Timestamp, WebDavListingError> {
    let entries = parse_entries(xml, url)?;
    find_requested(&entries, url)?.modified.ok_or(WebDavListingError::NoModificationTime)
}

fn find_requested<'a>(
    entries: &'a [WebDavListingEntry],
    url: &Url,
) -> Result<&'a WebDavListingEntry, WebDavListingError> {
    let path = decoded_segments(url);
    entries.iter().find(|entry| entry.segments == path).ok_or(WebDavListingError::ResourceMissing)
}

fn parse_entries(xml: &[u8], base: &Url) -> Result<Vec<WebDavListingEntry>, WebDavListingError> {
    let xml_error = |cause: &dyn std::fmt::Display| WebDavListingError::Xml(cause.to_string());
    let text = std::str::from_utf8(xml).map_err(|err| xml_error(&err))?;
    let mut reader = NsReader::from_str(text);
    let depth = decoded_segments(base).len() + 1;

    let mut entries = Vec::new();
    let mut current = WebDavListingEntry::default();
    let mut content = String::new();
    let mut is_complete = false;
    let mut nesting = 0_u32;
    loop {
        let event = reader.read_event().map_err(|err| xml_error(&err))?;
        nesting = match &event {
            Event::Start(_) => nesting + 1,
            Event::End(_) => nesting.saturating_sub(1),
            _ => nesting,
        };

        match &event {
            // Limit the parsing cost, because each name is resolved against all enclosing namespaces.
            Event::Start(start) | Event::Empty(start)
                if nesting > MAX_XML_DEPTH || start.len() > MAX_TAG_BYTES =>
            {
                return Err(xml_error(&"an XML tag is too long or nested too deeply"));
            }
            Event::Start(start) | Event::Empty(start) => {
                content.clear();
                match dav_element_name(&reader, start.name()) {
                    Some("response") => current = WebDavListingEntry::default(),
                    Some("collection") => current.is_dir = true,
                    _ => {}
                }
            }
            Event::Text(text) => content.push_str(text),
            Event::CData(data) => content.push_str(data),
            Event::GeneralRef(name) => {
                let reference = format!("&{};", &**name);
                content.push_str(&unescape(&reference).map_err(|err| xml_error(&err))?);
            }
            Event::End(end) => match dav_element_name(&reader, end.name()) {
                Some("href") if content.len() > MAX_PATH_BYTES => {
                    return Err(xml_error(&"a path is too long"));
                }
                Some("href") => current.segments = decoded_segments(&resolve_href(base, content.trim())),
                Some("getlastmodified") => current.modified = parse_http_date(content.trim()),
                Some("getcontentlength") => current.bytes = content.trim().parse().ok(),
                // Ignore entries below the requested depth.
                Some("response") if current.segments.len() > depth => {}
                Some("response") => entries.push(std::mem::take(&mut current)),
                Some("multistatus") => is_complete = true,
                _ => {}
            },
            Event::Eof if is_complete => return Ok(entries),
            // A truncated listing may be missing entries.
            Event::Eof => return Err(xml_error(&"the XML is truncated")),
            _ => {}
        }
    }
}

/// Resolves a relative or absolute `href` against `base`. Only the path is used, and any host in it is not even parsed.
fn resolve_href(base: &Url, href: &str) -> Url {
    let path = match href.split_once("://") {
        Some((scheme, rest)) if !scheme.contains('/') => rest.find('/').map_or("/", |index| &rest[index..]),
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
fn dav_element_name<'n>(reader: &NsReader<&[u8]>, name: QName<'n>) -> Option<&'n str> {
    let (namespace, local) = reader.resolver().resolve_element(name);
    match namespace {
        ResolveResult::Bound(space) if space.as_ref() == "DAV:" => Some(local.into_inner()),
        _ => None,
    }
}

fn parse_http_date(text: &str) -> Option<Timestamp> {
    DateTimeParser::new().parse_timestamp(text).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const APACHE_LISTING: &str = r#"<?xml version="1.0" encoding="utf-8"?>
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
    fn webdav_directory_listing_yields_file_names_and_modification_time() {
        assert_eq!(parse_names(APACHE_LISTING.as_bytes(), &url("a%20b/")).unwrap(), ["x&y.json"]);
        let time = parse_modified(APACHE_LISTING.as_bytes(), &url("a%20b")).unwrap();
        assert_eq!(time.to_string(), "2026-11-23T00:09:42Z");
    }

    #[test]
    fn webdav_listing_parser_ignores_xml_namespace_prefixes_and_hosts_in_hrefs() {
        let xml = APACHE_LISTING.replace("<D:", "<").replace("</D:", "</").replace("xmlns:D=", "xmlns=");
        // Port 99999 is invalid, which proves that the host part is not parsed.
        for host in ["http://other:80/", "http://other:99999/"] {
            let xml = xml.replace("<href>/", &format!("<href>{host}"));
            assert_eq!(parse_names(xml.as_bytes(), &url("a%20b")).unwrap(), ["x&y.json"], "{host}");
        }
    }

    #[test]
    fn unrelated_webdav_response_is_not_mistaken_for_an_empty_directory_listing() {
        let error_for = |xml: &str, path: &str| parse_names(xml.as_bytes(), &url(path)).unwrap_err();
        assert_eq!(error_for(APACHE_LISTING, "c/"), WebDavListingError::ResourceMissing);
        assert_eq!(error_for(APACHE_LISTING, "a%20b/x&y.json"), WebDavListingError::NotADirectory);
        let empty = "<multistatus xmlns=\"DAV:\"></multistatus>";
        assert_eq!(error_for(empty, "a/"), WebDavListingError::ResourceMissing);
        for junk in ["", "<html><body></body></html>", &APACHE_LISTING.replace("\"DAV:\"", "\"x\"")] {
            assert!(matches!(error_for(junk, "a%20b/"), WebDavListingError::Xml(_)), "{junk}");
        }
        assert_eq!(
            parse_modified(APACHE_LISTING.as_bytes(), &url("a%20b/x&y.json")).unwrap_err(),
            WebDavListingError::NoModificationTime
        );
    }

    proptest! {
        #[test]
        fn truncated_or_garbled_webdav_listing_never_yields_wrong_file_names(
            cut in 0..APACHE_LISTING.len(), junk in "\\PC{0,40}",
        ) {
            for text in [&APACHE_LISTING[..cut], &junk] {
                if let Ok(names) = parse_names(text.as_bytes(), &url("a%20b/")) {
                    prop_assert_eq!(names, ["x&y.json"]);
                }
            }
        }
    }
}
