//! Maps HTTP status codes to the outcomes of backend operations. The module is pure.

use forest_shared_file::{RegistryBackendErrorKind, RegistryBackendOp};

use crate::http::HttpResponse;

/// Error for an unsuccessful WebDAV response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the server returned HTTP {status}{}", status_explanation(*.status, .method, .location.as_deref()))]
pub struct WebDavStatusError {
    status: u16,
    method: &'static str,
    location: Option<String>,
}

impl WebDavStatusError {
    /// Describes the `response` to a request with the HTTP `method`.
    pub fn new(method: &'static str, response: &HttpResponse) -> Self {
        Self { status: response.status, method, location: response.location.clone() }
    }

    /// Returns what the operator can do about the response, if anything.
    pub(crate) fn next_step(&self) -> Option<&'static str> {
        match self.status {
            300..=399 if self.location.is_some() => Some("set registry.url to that host and path"),
            401 | 407 => Some("check registry.username and registry.password"),
            403 => Some("grant the user write access to the directory, and check registry.url"),
            405 => Some("check that WebDAV is enabled and that registry.url is in a WebDAV directory"),
            423 => Some("close it in that client"),
            507 => Some("free some space"),
            429 | 500.. => Some("try again later"),
            _ => None,
        }
    }
}

/// Returns whether an HTTP status means that the request succeeded completely.
pub fn is_success(status: u16) -> bool {
    // 207 is the response to a DELETE or MOVE that partly failed.
    (200..300).contains(&status) && status != 207
}

/// Returns the registry backend's error kind for an unsuccessful HTTP status of the operation `op`.
pub fn error_kind(op: RegistryBackendOp, status: u16) -> RegistryBackendErrorKind {
    match (status, op) {
        (401 | 407, _) => RegistryBackendErrorKind::Unauthorized,
        (403, _) => RegistryBackendErrorKind::Denied,
        // nginx responds with 409 if the target is a directory.
        (409, RegistryBackendOp::Remove) => RegistryBackendErrorKind::Other,
        // 409 means that the parent directory is missing.
        (404 | 409 | 410, _) => RegistryBackendErrorKind::NotFound,
        (405, RegistryBackendOp::Mkdir) => RegistryBackendErrorKind::Exists,
        (412, RegistryBackendOp::WriteNew | RegistryBackendOp::MoveNew) => RegistryBackendErrorKind::Exists,
        // Staging writes only to an existing file, so a failed precondition means that it is missing.
        (412, RegistryBackendOp::Stage) => RegistryBackendErrorKind::NotFound,
        (412, RegistryBackendOp::Publish) => RegistryBackendErrorKind::Changed,
        (507, _) => RegistryBackendErrorKind::StorageFull,
        // The server or a proxy failed, so it is unknown whether the request took effect.
        (207 | 408 | 425 | 429 | 500 | 502..=504, _) => RegistryBackendErrorKind::Ambiguous,
        _ => RegistryBackendErrorKind::Other,
    }
}

/// Returns the explanation of a WebDAV server's HTTP status, as a suffix for the error message.
fn status_explanation(status: u16, method: &str, location: Option<&str>) -> String {
    match (status, location) {
        (300..400, Some(target)) => {
            let target = target.split(['?', '#']).next().unwrap_or_default();
            format!(", a redirect to {}", target.escape_default())
        }
        _ => match status {
            401 | 407 => ": wrong user name or password",
            403 => " (forbidden)",
            404 | 410 => " (not found)",
            405 => return format!(": {method} is not allowed"),
            409 => ": the parent directory does not exist",
            412 => " (precondition failed): the target already exists or has changed",
            413 => ": the request is too large",
            423 => " (locked): another WebDAV client, such as an editor, holds a lock on the file",
            429 => ": too many requests",
            507 => " (insufficient storage): the share is full",
            500.. => " (server error)",
            _ => "",
        }
        .to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn webdav_error_kind_depends_on_the_http_status_and_the_operation() {
        for (op, status, expected) in [
            (RegistryBackendOp::Read, 404, RegistryBackendErrorKind::NotFound),
            (RegistryBackendOp::Mkdir, 405, RegistryBackendErrorKind::Exists),
            (RegistryBackendOp::Publish, 405, RegistryBackendErrorKind::Other),
            (RegistryBackendOp::WriteNew, 412, RegistryBackendErrorKind::Exists),
            (RegistryBackendOp::Stage, 412, RegistryBackendErrorKind::NotFound),
            (RegistryBackendOp::Publish, 412, RegistryBackendErrorKind::Changed),
            (RegistryBackendOp::MoveNew, 500, RegistryBackendErrorKind::Ambiguous),
            (RegistryBackendOp::Publish, 507, RegistryBackendErrorKind::StorageFull),
            (RegistryBackendOp::List, 401, RegistryBackendErrorKind::Unauthorized),
            (RegistryBackendOp::Stage, 423, RegistryBackendErrorKind::Other),
            (RegistryBackendOp::Remove, 409, RegistryBackendErrorKind::Other),
        ] {
            assert_eq!(error_kind(op, status), expected, "{op:?} {status}");
        }
        assert!(is_success(201) && is_success(204) && !is_success(207) && !is_success(301));
    }

    #[test]
    fn webdav_http_error_suggests_a_remedy_and_hides_the_query_string_of_a_redirect_url() {
        let error = |status, location: Option<&str>| {
            let location = location.map(str::to_owned);
            WebDavStatusError::new("PUT", &HttpResponse { status, location, ..HttpResponse::default() })
        };
        assert_eq!(error(401, None).next_step(), Some("check registry.username and registry.password"));
        assert!(error(423, None).to_string().contains("another WebDAV client"));
        let redirect_message = error(302, Some("https://other/x?token=hunter2")).to_string();
        assert!(
            redirect_message.ends_with("redirect to https://other/x")
                && !redirect_message.contains("hunter2"),
            "{redirect_message}"
        );
    }
}
