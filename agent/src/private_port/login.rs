//! Gives a client without a login that of `no_auth_user`. This module does no I/O.

use serde_json::{Map, Value};

use crate::servers::ingress::AnonymousLogin;

const CONNECT: &[u8] = b"CONNECT";
/// The options of `CONNECT` with which a client logs in. Some libraries send them empty.
const LOGIN_OPTIONS: [&str; 6] = ["user", "pass", "auth_token", "nkey", "jwt", "sig"];

/// Returns a client's first `line` with the `login`, if it is a `CONNECT` without one. The server judges any other line,
/// so a wrong login is refused as usual.
pub(super) fn add_if_missing(line: Vec<u8>, login: Option<&AnonymousLogin>) -> Vec<u8> {
    let (Some(login), Some(mut options)) = (login, parse_connect(&line)) else { return line };
    let is_set = |option: &Value| !option.is_null() && option != "";
    if LOGIN_OPTIONS.iter().any(|name| options.get(*name).is_some_and(is_set)) {
        return line;
    }

    options.insert("user".to_owned(), login.name.as_str().into());
    options.insert("pass".to_owned(), login.password.expose().into());
    format!("CONNECT {}\r\n", Value::Object(options)).into_bytes()
}

fn parse_connect(line: &[u8]) -> Option<Map<String, Value>> {
    let (operation, options) = line.split_at_checked(CONNECT.len())?;
    if !operation.eq_ignore_ascii_case(CONNECT) {
        return None;
    }
    serde_json::from_slice(options).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn send(line: &str) -> String {
        let login = AnonymousLogin { name: "app@private".to_owned(), password: "secret".to_owned().into() };
        String::from_utf8(add_if_missing(line.into(), Some(&login))).unwrap()
    }

    #[test]
    fn client_without_a_login_gets_one_and_keeps_its_options() {
        assert_eq!(
            send("connect {\"name\":\"a\\nb\",\"user\":\"\",\"jwt\":null}\r\n"),
            "CONNECT {\"name\":\"a\\nb\",\"user\":\"app@private\",\"jwt\":null,\"pass\":\"secret\"}\r\n"
        );
    }

    #[test]
    fn any_login_and_any_other_line_are_left_to_the_server() {
        for line in [
            "CONNECT {\"user\":\"admin\"}\r\n",
            "CONNECT {\"auth_token\":\"t\"}\r\n",
            "CONNECT {\"nkey\":\"U\",\"sig\":\"s\"}\r\n",
            "CONNECT {\r\n",
            "POST / HTTP/1.1\r\n",
            "\n",
        ] {
            assert_eq!(send(line), line);
        }
    }
}
