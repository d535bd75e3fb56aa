//! Resolves the API endpoint and token. `HCLOUD_ENDPOINT` and `HCLOUD_TOKEN` work as in Hetzner's `hcloud` CLI. The
//! token falls back to the configuration and then to `HETZNER_API_TOKEN`.

use std::time::Duration;

use forest_core::reason::Reason;
use forest_core::secret::Secret;
use url::{Host, Url};

use super::transport::Timing;
use crate::environment::Environment;
use crate::failure::Failure;

/// Default endpoint of the Cloud API.
const ENDPOINT: &str = "https://api.hetzner.cloud/v1";
/// Default endpoint of the Storage Box API, which accepts the same token.
const STORAGE: &str = "https://api.hetzner.com/v1";

/// An API endpoint and its token.
#[derive(Debug, Clone)]
pub struct Access {
    /// Base URL without a trailing slash.
    pub(super) endpoint: String,
    /// Whether the endpoint is a loopback address.
    pub(super) loopback: bool,
    /// Whether the endpoint uses HTTP without TLS.
    pub(super) plain: bool,
    pub(super) token: Secret,
}

impl Access {
    /// Resolves the Cloud API's endpoint and token from the environment and `configured`, the token in the
    /// configuration.
    ///
    /// # Errors
    /// Returns a [`Failure`] if the token is missing or malformed, or if the endpoint is invalid or would receive the
    /// token unencrypted.
    pub fn find(env: &Environment, configured: Option<Secret>) -> Result<Self, Failure> {
        let of_env = |name| env.get(name).map(|token| Secret::from(token.trim()));
        let token = of_env("HCLOUD_TOKEN").or(configured).or_else(|| of_env("HETZNER_API_TOKEN"));
        let Some(token) = token else {
            let message = "no Hetzner Cloud API token found; create one in the Hetzner console (Security, \
                           API tokens, Read & Write), then export HCLOUD_TOKEN or set \
                           secrets.hetzner_api_token";
            return Err(Failure::new(Reason::HetznerNoToken, message));
        };
        Self::new(env.get("HCLOUD_ENDPOINT").unwrap_or(ENDPOINT), token)
    }

    /// Resolves the Storage Box API's endpoint and token. `HETZNER_ENDPOINT` overrides the endpoint.
    pub fn storage(env: &Environment, configured: Option<Secret>) -> Result<Self, Failure> {
        let token = Self::find(env, configured)?.token;
        Self::at("HETZNER_ENDPOINT", env.get("HETZNER_ENDPOINT").unwrap_or(STORAGE), STORAGE, token)
    }

    /// Validates an explicit Cloud API endpoint and token.
    pub fn new(endpoint: &str, token: Secret) -> Result<Self, Failure> {
        Self::at("HCLOUD_ENDPOINT", endpoint, ENDPOINT, token)
    }

    fn at(variable: &str, endpoint: &str, usual: &str, token: Secret) -> Result<Self, Failure> {
        let refused = |what: &str| {
            let shown = endpoint.escape_default();
            Failure::new(Reason::ConfigInvalid, format!("{variable} {shown} {what}; the default is {usual}"))
        };
        let url = Url::parse(endpoint).map_err(|_| refused("is not a valid URL"))?;
        if !url.username().is_empty() || url.password().is_some() || url.query().is_some() {
            // The URL is not displayed because these parts may contain a secret.
            let message = format!(
                "{variable} must contain only a scheme, host and path; remove the credentials or query");
            return Err(Failure::new(Reason::ConfigInvalid, message));
        }
        let loopback = match url.host() {
            Some(Host::Ipv4(ip)) => ip.is_loopback(),
            Some(Host::Ipv6(ip)) => ip.is_loopback(),
            Some(Host::Domain(name)) => name == "localhost",
            None => return Err(refused("has no host")),
        };
        match url.scheme() {
            "https" => {}
            "http" if loopback => {}
            _ => return Err(refused("would send the token unencrypted")),
        }
        if !is_token(&token) {
            let message =
                "the Hetzner Cloud API token is empty or contains whitespace or invalid characters; copy it \
                 again";
            return Err(Failure::new(Reason::HetznerUnauthorized, message));
        }
        let plain = url.scheme() == "http";
        Ok(Self { endpoint: url.as_str().trim_end_matches('/').to_owned(), loopback, plain, token })
    }
}

/// Returns the client's timing, scaled by `HCLOUD_POLL_INTERVAL`. The format is that of the `hcloud` CLI, such as
/// `500ms` or `2s`.
pub fn timing(env: &Environment) -> Result<Timing, Failure> {
    let Some(text) = env.get("HCLOUD_POLL_INTERVAL") else {
        return Ok(Timing::default());
    };
    let parsed = match (text.strip_suffix("ms"), text.strip_suffix('s')) {
        (Some(number), _) => number.parse().ok().map(Duration::from_millis),
        (None, Some(number)) => number.parse().ok().map(Duration::from_secs),
        (None, None) => None,
    };
    let valid = parsed.filter(|poll| (Duration::from_millis(1)..=Duration::from_secs(60)).contains(poll));
    valid.map(Timing::of_poll).ok_or_else(|| {
        let message =
            format!("HCLOUD_POLL_INTERVAL {} is not a duration between 1ms and 60s; use a value such as \
                     500ms", text.escape_default());
        Failure::new(Reason::ConfigInvalid, message)
    })
}

/// Returns whether the token is valid in an HTTP header.
fn is_token(token: &Secret) -> bool {
    let text = token.expose();
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(pairs: [(&str, &str); 2], configured: Option<&str>) -> Result<Access, Failure> {
        Access::find(&Environment::from(pairs), configured.map(Secret::from))
    }

    #[test]
    fn token_precedence_is_hcloud_token_then_config_then_hetzner_api_token() {
        let both = find([("HCLOUD_TOKEN", "env"), ("X", "")], Some("file")).unwrap();
        assert_eq!((both.endpoint.as_str(), both.token.expose()), (ENDPOINT, "env"));
        let file = find([("HCLOUD_TOKEN", ""), ("HCLOUD_ENDPOINT", "http://127.0.0.1:9/v1/")], Some("file"));
        let file = file.unwrap();
        assert_eq!(
            (file.endpoint.as_str(), file.token.expose(), file.loopback),
            ("http://127.0.0.1:9/v1", "file", true)
        );
        let plain = |configured| find([("HETZNER_API_TOKEN", "plain"), ("X", "")], configured).unwrap().token;
        assert_eq!(plain(None).expose(), "plain", "the variable must work without a configured token");
        assert_eq!(plain(Some("file")).expose(), "file");
        assert_eq!(find([("X", ""), ("Y", "")], None).unwrap_err().reason, Reason::HetznerNoToken);
    }

    #[test]
    fn the_poll_interval_scales_every_wait() {
        let of = |text: &str| timing(&Environment::from([("HCLOUD_POLL_INTERVAL", text)]));
        let brisk = of("5ms").unwrap();
        assert_eq!((brisk.poll.as_millis(), brisk.wait.as_millis()), (5, 10));
        assert_eq!(of("2s").unwrap().poll.as_secs(), 2);
        for wrong in ["0ms", "5", "soon", "61s", "-1s"] {
            assert_eq!(of(wrong).unwrap_err().reason, Reason::ConfigInvalid, "{wrong}");
        }
    }

    #[test]
    fn token_is_never_sent_unencrypted_or_displayed() {
        for endpoint in
            ["http://api.hetzner.cloud/v1", "ftp://127.0.0.1", "nonsense", "https://me:s3cret@x/v1"]
        {
            let err = find([("HCLOUD_TOKEN", "s3cret"), ("HCLOUD_ENDPOINT", endpoint)], None).unwrap_err();
            assert!(err.reason == Reason::ConfigInvalid && !err.message.contains("s3cret"), "{err}");
        }
        let err = find([("HCLOUD_TOKEN", "s3cret\nx"), ("X", "")], None).unwrap_err();
        assert!(err.reason == Reason::HetznerUnauthorized && !err.message.contains("s3cret"), "{err}");
        let access = find([("HCLOUD_TOKEN", "s3cret"), ("X", "")], None).unwrap();
        assert!(!format!("{access:?}").contains("s3cret"));
    }
}
