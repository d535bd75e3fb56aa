//! Resolves the API endpoint and token. `HCLOUD_ENDPOINT` and `HCLOUD_TOKEN` work as in Hetzner's `hcloud` CLI. The
//! token falls back to the configuration and then to `HETZNER_API_TOKEN`.

use std::time::Duration;

use forest_basics::http::has_loopback_host;
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use url::Url;

use super::timing::HetznerApiTiming;
use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;

/// Default endpoint of the Hetzner Cloud API.
const CLOUD_API_ENDPOINT: &str = "https://api.hetzner.cloud/v1";
/// Default endpoint of Hetzner's Storage Box API, which accepts the same token as the Cloud API.
const STORAGE_API_ENDPOINT: &str = "https://api.hetzner.com/v1";

/// A Hetzner API endpoint and its token.
#[derive(Debug, Clone)]
pub struct HetznerApiCredentials {
    /// Base URL of the Hetzner API, without a trailing slash.
    pub(super) endpoint: String,
    /// Whether the Hetzner API endpoint is a loopback address.
    pub(super) is_loopback: bool,
    pub(super) token: Secret,
}

impl HetznerApiCredentials {
    /// Resolves the Cloud API's endpoint and token from the environment and `configured`, the token in the
    /// configuration.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the token is missing or malformed, or if the endpoint is invalid or would receive the
    /// token unencrypted.
    pub fn for_cloud_api(env: &EnvironmentVariables, configured: Option<Secret>) -> Result<Self, CliError> {
        let from_env = |name| env.get(name).map(|token| Secret::from(token.trim()));
        let token = from_env("HCLOUD_TOKEN").or(configured).or_else(|| from_env("HETZNER_API_TOKEN"));
        let Some(token) = token else {
            let message = "no Hetzner Cloud API token found";
            let next = "create one in the Hetzner console (Security, API tokens, Read & Write), then export \
                        HCLOUD_TOKEN or set secrets.hetzner_api_token";
            return Err(CliError::new(Reason::HetznerNoToken, message).with_next(next));
        };
        Self::new(env.get("HCLOUD_ENDPOINT").unwrap_or(CLOUD_API_ENDPOINT), token)
    }

    /// Resolves the Storage Box API's endpoint and token. `HETZNER_ENDPOINT` overrides the endpoint.
    pub fn for_storage_api(env: &EnvironmentVariables, configured: Option<Secret>) -> Result<Self, CliError> {
        let token = Self::for_cloud_api(env, configured)?.token;
        Self::validate(
            "HETZNER_ENDPOINT",
            env.get("HETZNER_ENDPOINT").unwrap_or(STORAGE_API_ENDPOINT),
            STORAGE_API_ENDPOINT,
            token,
        )
    }

    /// Validates an explicit Cloud API endpoint and token.
    pub fn new(endpoint: &str, token: Secret) -> Result<Self, CliError> {
        Self::validate("HCLOUD_ENDPOINT", endpoint, CLOUD_API_ENDPOINT, token)
    }

    fn validate(
        variable: &str,
        endpoint: &str,
        default_endpoint: &str,
        token: Secret,
    ) -> Result<Self, CliError> {
        let invalid = |problem: &str| {
            let escaped = endpoint.escape_default();
            CliError::new(
                Reason::ConfigInvalid,
                format!("invalid {variable} {escaped}: {problem}; the default is {default_endpoint}"),
            )
        };

        let url = Url::parse(endpoint).map_err(|_| invalid("the endpoint is not a valid URL"))?;
        if !url.username().is_empty() || url.password().is_some() || url.query().is_some() {
            // The URL is not displayed because these parts may contain a secret.
            let message = format!("{variable} must contain only a scheme, host and path");
            let next = "remove the credentials or query";
            return Err(CliError::new(Reason::ConfigInvalid, message).with_next(next));
        }
        if url.host().is_none() {
            return Err(invalid("the endpoint URL has no host"));
        }

        let is_loopback = has_loopback_host(&url);
        match url.scheme() {
            "https" => {}
            "http" if is_loopback => {}
            _ => return Err(invalid("the endpoint would receive the API token unencrypted")),
        }

        if !is_valid_token(&token) {
            let message = "the Hetzner Cloud API token is empty or contains whitespace or invalid characters";
            return Err(CliError::new(Reason::HetznerUnauthorized, message).with_next("copy it again"));
        }
        Ok(Self { endpoint: url.as_str().trim_end_matches('/').to_owned(), is_loopback, token })
    }
}

/// Returns the Hetzner API client's poll and retry delays, scaled by `HCLOUD_POLL_INTERVAL`. The format is that of the
/// `hcloud` CLI, such as `500ms` or `2s`.
pub fn timing_from_env(env: &EnvironmentVariables) -> Result<HetznerApiTiming, CliError> {
    let Some(text) = env.get("HCLOUD_POLL_INTERVAL") else {
        return Ok(HetznerApiTiming::default());
    };
    let parsed = match (text.strip_suffix("ms"), text.strip_suffix('s')) {
        (Some(number), _) => number.parse().ok().map(Duration::from_millis),
        (None, Some(number)) => number.parse().ok().map(Duration::from_secs),
        (None, None) => None,
    };
    let valid = parsed.filter(|poll| (Duration::from_millis(1)..=Duration::from_secs(60)).contains(poll));
    valid.map(HetznerApiTiming::from_poll_interval).ok_or_else(|| {
        let message =
            format!("HCLOUD_POLL_INTERVAL {} is not a duration between 1ms and 60s", text.escape_default());
        CliError::new(Reason::ConfigInvalid, message).with_next("use a value such as 500ms")
    })
}

/// Returns whether the API token is valid in an HTTP header.
fn is_valid_token(token: &Secret) -> bool {
    let text = token.expose();
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(pairs: [(&str, &str); 2], configured: Option<&str>) -> Result<HetznerApiCredentials, CliError> {
        HetznerApiCredentials::for_cloud_api(&EnvironmentVariables::from(pairs), configured.map(Secret::from))
    }

    #[test]
    fn token_precedence_is_hcloud_token_then_config_then_hetzner_api_token() {
        let both = find([("HCLOUD_TOKEN", "env"), ("X", "")], Some("file")).unwrap();
        assert_eq!((both.endpoint.as_str(), both.token.expose()), (CLOUD_API_ENDPOINT, "env"));
        let file = find([("HCLOUD_TOKEN", ""), ("HCLOUD_ENDPOINT", "http://127.0.0.1:9/v1/")], Some("file"));
        let file = file.unwrap();
        assert_eq!(
            (file.endpoint.as_str(), file.token.expose(), file.is_loopback),
            ("http://127.0.0.1:9/v1", "file", true)
        );
        let token_for =
            |configured| find([("HETZNER_API_TOKEN", "fallback"), ("X", "")], configured).unwrap().token;
        assert_eq!(token_for(None).expose(), "fallback", "the variable must work without a configured token");
        assert_eq!(token_for(Some("file")).expose(), "file");
        assert_eq!(find([("X", ""), ("Y", "")], None).unwrap_err().reason, Reason::HetznerNoToken);
    }

    #[test]
    fn hcloud_poll_interval_variable_scales_the_retry_delay_and_rejects_invalid_durations() {
        let timing_for =
            |text: &str| timing_from_env(&EnvironmentVariables::from([("HCLOUD_POLL_INTERVAL", text)]));
        let fast = timing_for("5ms").unwrap();
        assert_eq!((fast.poll_interval.as_millis(), fast.min_retry_delay.as_millis()), (5, 10));
        assert_eq!(timing_for("2s").unwrap().poll_interval.as_secs(), 2);
        for invalid in ["0ms", "5", "soon", "61s", "-1s"] {
            assert_eq!(timing_for(invalid).unwrap_err().reason, Reason::ConfigInvalid, "{invalid}");
        }
    }

    #[test]
    fn hetzner_api_token_is_never_sent_unencrypted_or_shown_in_errors_or_debug_output() {
        for endpoint in
            ["http://api.hetzner.cloud/v1", "ftp://127.0.0.1", "nonsense", "https://me:s3cret@x/v1"]
        {
            let err = find([("HCLOUD_TOKEN", "s3cret"), ("HCLOUD_ENDPOINT", endpoint)], None).unwrap_err();
            assert!(err.reason == Reason::ConfigInvalid && !err.message.contains("s3cret"), "{err}");
        }
        let err = find([("HCLOUD_TOKEN", "s3cret\nx"), ("X", "")], None).unwrap_err();
        assert!(err.reason == Reason::HetznerUnauthorized && !err.message.contains("s3cret"), "{err}");
        let credentials = find([("HCLOUD_TOKEN", "s3cret"), ("X", "")], None).unwrap();
        assert!(!format!("{credentials:?}").contains("s3cret"));
    }
}
