//! Maps HTTP status codes to the outcomes of backend operations. The module is pure.

use forest_core::registry::{Kind, Op};

use super::http::Answer;

/// Error for an unsuccessful response. Its message includes a remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the server returned HTTP {status}{}", status_explanation(*.status, .method, .location.as_deref()))]
pub struct Refused {
    status: u16,
    method: &'static str,
    location: Option<String>,
}

impl Refused {
    pub fn new(method: &'static str, answer: &Answer) -> Self {
        Self { status: answer.status, method, location: answer.location.clone() }
    }
}

/// Returns whether the status means that the request succeeded completely.
pub fn is_done(status: u16) -> bool {
    // 207 is the response to a DELETE or MOVE that partly failed.
    (200..300).contains(&status) && status != 207
}

/// Returns the error kind that an unsuccessful status means for `op`.
pub fn kind(op: Op, status: u16) -> Kind {
    match (status, op) {
        (401 | 407, _) => Kind::Unauthorized,
        (403, _) => Kind::Denied,
        // nginx responds with 409 if the target is a directory.
        (409, Op::Remove) => Kind::Other,
        // 409 means that the parent directory is missing.
        (404 | 409 | 410, _) => Kind::NotFound,
        (405, Op::Mkdir) => Kind::Exists,
        (412, Op::WriteNew | Op::MoveNew) => Kind::Exists,
        // Staging writes only to an existing file, so a failed precondition means that it is missing.
        (412, Op::Stage) => Kind::NotFound,
        (412, Op::Publish) => Kind::Changed,
        (507, _) => Kind::Full,
        // The server or a proxy failed, so it is unknown whether the request took effect.
        (207 | 408 | 425 | 429 | 500 | 502..=504, _) => Kind::Ambiguous,
        _ => Kind::Other,
    }
}

/// Returns the explanation and remedy for a status, as a suffix for the error message.
fn status_explanation(status: u16, method: &str, location: Option<&str>) -> String {
    match (status, location) {
        (300..400, Some(to)) => {
            let to = to.split(['?', '#']).next().unwrap_or_default();
            format!(", a redirect to {}: set registry.url to that host and path", to.escape_default())
        }
        _ => match status {
            401 | 407 => ": wrong user name or password; check registry.username and registry.password",
            403 => " (forbidden): grant the user write access to the directory, and check registry.url",
            404 | 410 => " (not found)",
            405 => {
                return format!(
                    ": {method} is not allowed; check that WebDAV is enabled and that registry.url is in a \
                     WebDAV directory"
                );
            }
            409 => ": the parent directory does not exist",
            412 => " (precondition failed): the target already exists or has changed",
            413 => ": the request is too large",
            423 => " (locked): another WebDAV client, such as an editor, holds a lock on the file; close it \
                    in that client",
            429 => ": too many requests; try again later",
            507 => " (insufficient storage): the share is full; free some space",
            500.. => " (server error): try again later",
            _ => "",
        }
        .to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_kind_depends_on_status_and_operation() {
        for (op, status, due) in [
            (Op::Read, 404, Kind::NotFound),
            (Op::Mkdir, 405, Kind::Exists),
            (Op::Publish, 405, Kind::Other),
            (Op::WriteNew, 412, Kind::Exists),
            (Op::Stage, 412, Kind::NotFound),
            (Op::Publish, 412, Kind::Changed),
            (Op::MoveNew, 500, Kind::Ambiguous),
            (Op::Publish, 507, Kind::Full),
            (Op::List, 401, Kind::Unauthorized),
            (Op::Stage, 423, Kind::Other),
            (Op::Remove, 409, Kind::Other),
        ] {
            assert_eq!(kind(op, status), due, "{op:?} {status}");
        }
        assert!(is_done(201) && is_done(204) && !is_done(207) && !is_done(301));
    }

    #[test]
    fn error_gives_a_remedy_and_hides_the_redirect_query() {
        let refused = |status, location: Option<&str>| {
            let location = location.map(str::to_owned);
            Refused::new("PUT", &Answer { status, location, ..Answer::default() }).to_string()
        };
        assert!(refused(401, None).ends_with("check registry.username and registry.password"));
        assert!(refused(423, None).contains("another WebDAV client"));
        let moved = refused(302, Some("https://other/x?token=hunter2"));
        assert!(moved.contains("redirect to https://other/x:") && !moved.contains("hunter2"), "{moved}");
    }
}
