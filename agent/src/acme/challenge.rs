//! Answers HTTP-01 challenges on port 80 (RFC 8555, section 8.3).
//!
//! The answer is the token followed by the thumbprint of the account key, so it needs no record of any order. It is of use
//! only to a holder of that key.

use std::io;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use axum::Router;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::routing::get;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64_URL;
use forest_basics::secret::Secret;
use futures::FutureExt as _;
use rcgen::KeyPair;
use tokio::sync::watch;

use super::goal;
use crate::application_ports::{ApplicationPortKind, ApplicationPorts};
use crate::listener::{self, ConnTimeouts};
use crate::node::ObservedNodeState;

/// The path of a challenge, without its token.
pub(super) const PATH_PREFIX: &str = "/.well-known/acme-challenge/";
/// The length of a token in characters. It has at least 128 bits, and those of Let's Encrypt have 256.
const TOKEN_LEN: RangeInclusive<usize> = 22..=128;
const TIMEOUTS: ConnTimeouts =
    ConnTimeouts { request: Duration::from_secs(10), idle: Duration::from_secs(10) };

/// Serves `address` with the account key that is current at each request.
///
/// # Errors
/// Fails if it cannot listen.
pub(super) async fn serve(
    ports: &ApplicationPorts,
    address: SocketAddr,
    observed: watch::Receiver<ObservedNodeState>,
) -> io::Result<!> {
    let port = ports.open(ApplicationPortKind::Http, address)?;
    let app = router(move || goal::account_key(&observed.borrow()).cloned());
    port.serve(|connection| listener::serve_connection(connection, app.clone(), None, TIMEOUTS).map(drop))
        .await
}

pub(super) fn router(account_key: impl Fn() -> Option<Secret> + Clone + Send + Sync + 'static) -> Router {
    let answer = move |Path(token): Path<String>| {
        let answer = account_key().and_then(|key| key_authorization(&key, &token));
        std::future::ready(answer.ok_or(StatusCode::NOT_FOUND))
    };
    Router::new().route(&format!("{PATH_PREFIX}{{token}}"), get(answer))
}

/// Returns the answer to the challenge `token`, or `None` if that is no token. Any other text would be reflected.
pub(super) fn key_authorization(account_key: &Secret, token: &str) -> Option<String> {
    let is_base64url = token.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    if !is_base64url || !TOKEN_LEN.contains(&token.len()) {
        return None;
    }
    Some(format!("{token}.{}", thumbprint(account_key)?))
}

/// Returns the JWK thumbprint of a P-256 key (RFC 7638). instant-acme reveals it only after a request to the CA.
fn thumbprint(account_key: &Secret) -> Option<String> {
    let key = KeyPair::from_pem(account_key.expose()).ok()?;
    // An uncompressed point is one byte for its format, and then the two coordinates.
    let (x, y) = key.public_key_raw().get(1..)?.split_at_checked(32)?;

    let jwk = format!(
        r#"{{"crv":"P-256","kty":"EC","x":"{}","y":"{}"}}"#,
        BASE64_URL.encode(x),
        BASE64_URL.encode(y)
    );
    Some(BASE64_URL.encode(digest(&SHA256, jwk.as_bytes())))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use forest_basics::http;

    use super::*;
    use crate::acme::goal::AcmeGoal;

    #[tokio::test]
    async fn port_80_answers_only_for_a_well_formed_token() {
        let key = AcmeGoal::example(0, 1).account_key;
        let token = "a-B_".repeat(8);
        let expected = format!("{token}.{}", thumbprint(&key).unwrap());
        let listener = listener::listen((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let origin = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, router(move || Some(key.clone()))).into_future());
        let client = http::plain_client(Duration::from_secs(60)).unwrap();
        let get = |path: String| client.get(format!("{origin}{path}")).send();

        assert_eq!(get(format!("{PATH_PREFIX}{token}")).await.unwrap().text().await.unwrap(), expected);

        let bad_tokens = [String::new(), "short".to_owned(), format!("{token}%20x"), token.repeat(5)];
        for path in
            bad_tokens.map(|token| format!("{PATH_PREFIX}{token}")).into_iter().chain(["/health".to_owned()])
        {
            assert_eq!(get(path.clone()).await.unwrap().status(), StatusCode::NOT_FOUND, "{path}");
        }
    }
}
