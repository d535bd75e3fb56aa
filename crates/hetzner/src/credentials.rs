//! An API endpoint and its token, validated so that the token never leaves this machine unencrypted.

use forest_basics::http::has_loopback_host;
use forest_basics::secret::Secret;
use url::Url;

/// Default endpoint of the Hetzner Cloud API.
pub const CLOUD_API_ENDPOINT: &str = "https://api.hetzner.cloud/v1";
/// Default endpoint of Hetzner's Storage Box API, which accepts the same token as the Cloud API.
pub const STORAGE_API_ENDPOINT: &str = "https://api.hetzner.com/v1";

/// A Hetzner API endpoint and its token.
#[derive(Debug, Clone)]
pub struct HetznerApiCredentials {
    /// Base URL of the Hetzner API, without a trailing slash.
    pub(crate) endpoint: String,
    /// Whether the Hetzner API endpoint is a loopback address.
    pub(crate) is_loopback: bool,
    pub(crate) token: Secret,
}

/// The reason why an endpoint or a token cannot be used. It holds neither of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidCredentialsError {
    /// The endpoint cannot be parsed.
    #[error("the endpoint is not a valid URL")]
    MalformedEndpoint,
    /// The endpoint has a user name, a password or a query. These may be secret, so it must not be displayed.
    #[error("the endpoint must contain only a scheme, host and path")]
    SecretInEndpoint,
    /// The endpoint is a URL that names no server.
    #[error("the endpoint URL has no host")]
    NoHost,
    /// The endpoint uses neither HTTPS, nor HTTP to a loopback address.
    #[error("the endpoint would receive the API token unencrypted")]
    Unencrypted,
    /// The token cannot be sent in an HTTP header.
    #[error("the Hetzner Cloud API token is empty or contains whitespace or invalid characters")]
    MalformedToken,
}

impl HetznerApiCredentials {
    /// Validates an endpoint, such as [`CLOUD_API_ENDPOINT`], and a token. It sends no request.
    ///
    /// # Errors
    /// Fails if either is malformed, or if the endpoint would receive the token unencrypted.
    pub fn new(endpoint: &str, token: Secret) -> Result<Self, InvalidCredentialsError> {
        let url = Url::parse(endpoint).map_err(|_| InvalidCredentialsError::MalformedEndpoint)?;
        if !url.username().is_empty() || url.password().is_some() || url.query().is_some() {
            return Err(InvalidCredentialsError::SecretInEndpoint);
        }
        if url.host().is_none() {
            return Err(InvalidCredentialsError::NoHost);
        }

        let is_loopback = has_loopback_host(&url);
        match url.scheme() {
            "https" => {}
            "http" if is_loopback => {}
            _ => return Err(InvalidCredentialsError::Unencrypted),
        }

        if !is_valid_token(&token) {
            return Err(InvalidCredentialsError::MalformedToken);
        }
        Ok(Self { endpoint: url.as_str().trim_end_matches('/').to_owned(), is_loopback, token })
    }
}

/// Returns whether the API token is valid in an HTTP header.
fn is_valid_token(token: &Secret) -> bool {
    let text = token.expose();
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_endpoint_may_use_plain_http_and_loses_its_trailing_slash() {
        let credentials = HetznerApiCredentials::new("http://127.0.0.1:9/v1/", "token".into()).unwrap();

        assert_eq!(credentials.endpoint, "http://127.0.0.1:9/v1");
        assert!(credentials.is_loopback);
    }
}
