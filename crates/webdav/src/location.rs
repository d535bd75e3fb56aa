//! The registry's WebDAV location: a URL split into a directory and a file name. The module is pure.

use forest_basics::http::has_loopback_host;
use percent_encoding::percent_decode_str;
use url::Url;

/// The validated WebDAV URL of the registry file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebDavRegistryUrl {
    /// URL of the registry's WebDAV directory, with a trailing slash.
    dir: Url,
    file: String,
}

/// Reason why a URL is not a valid registry location.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{problem}")]
pub struct InvalidRegistryUrlError {
    /// Description of what is wrong with the registry URL. It omits the URL, which may contain a password.
    pub problem: &'static str,
    /// Fixed advice on how to write a valid registry URL.
    pub remedy: &'static str,
}

const URL_FORMAT_HINT: &str = "use the form https://HOST/DIRECTORY/registry.json";

impl WebDavRegistryUrl {
    /// Parses and validates the WebDAV URL of the registry file.
    ///
    /// # Errors
    /// Returns an [`InvalidRegistryUrlError`] if the text is not the URL of a JSON file, contains credentials, or uses
    /// plain HTTP to another host.
    pub fn parse(text: &str) -> Result<Self, InvalidRegistryUrlError> {
        let reject = |problem, remedy| Err(InvalidRegistryUrlError { problem, remedy });
        let Ok(mut dir) = Url::parse(text) else {
            return reject("the value is not a valid URL", URL_FORMAT_HINT);
        };
        if !matches!(dir.scheme(), "https" | "http") {
            return reject("the value is not an https URL", URL_FORMAT_HINT);
        }
        if !dir.username().is_empty() || dir.password().is_some() {
            let remedy =
                "remove the credentials from the URL, and set registry.username and registry.password";
            return reject("the URL contains a user name or a password, which would end up in logs", remedy);
        }
        if dir.scheme() == "http" && !has_loopback_host(&dir) {
            return reject("the URL would send the password without TLS", "use https://");
        }
        if dir.query().is_some() || dir.fragment().is_some() {
            return reject("the URL must not contain a `?` or a `#`", URL_FORMAT_HINT);
        }

        let file = dir.path_segments().and_then(|mut parts| parts.next_back()).map(percent_decode);
        let Some(file) = file.filter(|file| file.len() > ".json".len() && file.ends_with(".json")) else {
            return reject("the URL does not end in a JSON file name such as registry.json", URL_FORMAT_HINT);
        };

        if let Ok(mut parts) = dir.path_segments_mut() {
            parts.pop().push("");
        }
        Ok(Self { dir, file })
    }

    /// Returns the decoded name of the file, such as `registry.json`.
    pub fn file(&self) -> &str {
        &self.file
    }

    /// Returns the URL of the file's directory, with a trailing slash.
    pub fn dir(&self) -> &Url {
        &self.dir
    }

    /// Returns the decoded segments of the path of the registry's WebDAV directory, outermost first.
    pub fn dir_segments(&self) -> Vec<String> {
        decoded_segments(&self.dir)
    }

    /// Returns the server's name or address, without the port. An IPv6 address is in brackets.
    pub fn host(&self) -> &str {
        self.dir.host_str().unwrap_or_default()
    }

    /// Returns whether the WebDAV host is a loopback address.
    pub fn is_local(&self) -> bool {
        has_loopback_host(&self.dir)
    }

    /// Returns the URL of a file, given its path relative to the registry's WebDAV directory. The empty path is the
    /// directory itself.
    pub fn url(&self, path: &str) -> Url {
        let mut url = self.dir.clone();
        if let Ok(mut parts) = url.path_segments_mut() {
            parts.pop_if_empty().extend(path.split('/').filter(|part| !part.is_empty()));
        }
        url
    }

    /// Returns the URL of a directory, with the trailing slash that servers would otherwise redirect to.
    pub fn dir_url(&self, path: &str) -> Url {
        let mut url = self.url(path);
        if let Ok(mut parts) = url.path_segments_mut() {
            parts.pop_if_empty().push("");
        }
        url
    }
}

/// Returns the decoded, non-empty segments of a URL's path.
pub(crate) fn decoded_segments(url: &Url) -> Vec<String> {
    url.path_segments().into_iter().flatten().filter(|part| !part.is_empty()).map(percent_decode).collect()
}

fn percent_decode(part: &str) -> String {
    percent_decode_str(part).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn webdav_registry_url_is_split_into_directory_and_file_name() {
        let location = WebDavRegistryUrl::parse("https://u1.example.org/morpheus/registry.json").unwrap();
        assert_eq!(
            (location.dir().as_str(), location.file()),
            ("https://u1.example.org/morpheus/", "registry.json")
        );
        assert_eq!(location.url("").as_str(), "https://u1.example.org/morpheus");
        assert_eq!(location.url("a/b c%").as_str(), "https://u1.example.org/morpheus/a/b%20c%25");
        assert_eq!(location.dir_url("a").as_str(), "https://u1.example.org/morpheus/a/");
        assert_eq!(location.dir_url("").as_str(), "https://u1.example.org/morpheus/");
        let root_location = WebDavRegistryUrl::parse("https://[fd00::1]:8443/registry.json").unwrap();
        assert_eq!(
            (root_location.dir().as_str(), root_location.dir_url("").as_str()),
            ("https://[fd00::1]:8443/", root_location.dir().as_str())
        );
        assert_eq!(root_location.url("x.json").as_str(), "https://[fd00::1]:8443/x.json");
    }

    #[test]
    fn invalid_webdav_registry_url_is_rejected_without_showing_its_password() {
        for (url, part) in [
            ("registry.json", "not a valid URL"),
            ("ftp://h/registry.json", "not an https URL"),
            ("https://me:hunter2@h/registry.json", "user name or a password"),
            ("http://h/registry.json", "without TLS"),
            ("http://[fd00::1]/registry.json", "without TLS"),
            ("https://h/morpheus/", "JSON file name"),
            ("https://h/.json", "JSON file name"),
            ("https://h/registry.json?x", "a `?`"),
        ] {
            let err = WebDavRegistryUrl::parse(url).unwrap_err();
            assert!(err.problem.contains(part) && !format!("{err:?}").contains("hunter2"), "{url}: {err:?}");
        }
        for local in ["http://127.1.2.3:80/r.json", "http://[::1]/r.json", "http://localhost/r.json"] {
            assert!(WebDavRegistryUrl::parse(local).unwrap().is_local());
        }
    }
}
