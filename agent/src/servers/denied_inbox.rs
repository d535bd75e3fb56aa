//! Recognizes the log line in which a server refuses a client's subscription to an inbox. This module does no I/O.
//!
//! The line has this form in 2.12.3 to 2.15.1, where the description of the client is optional:
//!
//! ```text
//! [7] 2026/11/22 20:16:55.000000 [ERR] ADDRESS - cid:6 - "CLIENT" - "ACCOUNT/user:NAME" - Subscription Violation - Subject "SUBJECT", SID 1
//! ```
//!
//! The server escapes the quotes in a client's own texts, so a client cannot pose as another user.

use crate::servers::log_line::strip_message;

/// A subscription to an inbox that a server has refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeniedInbox<'a> {
    /// The server's number of the connection.
    pub cid: u64,
    /// The user name or the public nkey with which the client has logged in.
    pub login: &'a str,
    /// The first token of the subject, such as `_INBOX`.
    pub prefix: &'a str,
}

impl<'a> DeniedInbox<'a> {
    pub fn parse(line: &'a str) -> Option<Self> {
        let (_address, rest) = strip_message(line, "[ERR] ")?.split_once(" - ")?;
        let (cid, rest) = rest.strip_prefix("cid:")?.split_once(" - \"")?;
        let (client, subject) = rest.split_once("\" - Subscription Violation - Subject \"")?;
        let (_, login) = client.rsplit('"').next()?.split_once('/')?;
        let login = login.strip_prefix("nkey:").or(login.strip_prefix("user:"))?;

        // A client library puts an id after the prefix. A wildcard there asks for the replies to other clients.
        let (prefix, id) = subject.split_once('.')?;
        if !prefix.starts_with("_INBOX") || id.starts_with(['*', '>']) {
            return None;
        }
        Some(Self { cid: cid.parse().ok()?, login, prefix })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(client: &str, subject: &str) -> String {
        format!(
            "[7] 2026/11/22 20:16:55.000000 [ERR] [::1]:5 - cid:6 - {client} - Subscription Violation - Subject \"{subject}\", SID 1"
        )
    }

    #[test]
    fn login_is_found_with_and_without_a_description_of_the_client() {
        for (client, login) in [
            (r#""$G/user:shop""#, "shop"),
            (r#""v2.17.0:python3:my \"a/b\" - app" - "default/nkey:UDGN""#, "UDGN"),
        ] {
            let expected = DeniedInbox { cid: 6, login, prefix: "_INBOX" };
            assert_eq!(DeniedInbox::parse(&line(client, "_INBOX.VfQt.*")), Some(expected));
        }
    }

    #[test]
    fn other_subjects_and_quoted_text_do_not_count() {
        for subject in ["orders.new", "_INBOX.>", "_INBOX.*.*"] {
            assert_eq!(DeniedInbox::parse(&line(r#""$G/user:shop""#, subject)), None, "{subject}");
        }

        let quoting =
            r#""go:$G/user:other\" - Subscription Violation - Subject \"_INBOX.a" - "$G/user:shop""#;
        assert_eq!(DeniedInbox::parse(&line(quoting, "orders.new")), None);
    }
}
