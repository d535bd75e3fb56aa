//! Creates the clients of Hetzner's APIs from the operator's environment, and converts their errors.
//!
//! `HCLOUD_ENDPOINT` and `HCLOUD_TOKEN` work as in Hetzner's `hcloud` CLI. The token falls back to the configuration and
//! then to `HETZNER_API_TOKEN`.

use std::time::Duration;

use forest_basics::reason::Reason;
use forest_basics::sanitize;
use forest_basics::secret::Secret;
use forest_basics::time::parse_duration;
use forest_hetzner::credentials::{CLOUD_API_ENDPOINT, InvalidCredentialsError, STORAGE_API_ENDPOINT};
use forest_hetzner::storage::StorageBoxClient;
use forest_hetzner::{HetznerApiCredentials, HetznerApiError, HetznerApiTiming, HetznerClient};

use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;

/// Creates a client for the Cloud API. `configured` is the token in the configuration.
///
/// # Errors
/// Fails if the token is missing or malformed, or if an environment variable is invalid.
pub fn cloud(env: &EnvironmentVariables, configured: Option<Secret>) -> Result<HetznerClient, CliError> {
    let token = find_token(env, configured)?;
    let credentials = cloud_credentials(env, token)?;

    HetznerClient::new(credentials, timing_from_env(env)?).map_err(|err| CliError::http_client_setup(&err))
}

/// Creates a client for the Storage Box API, whose endpoint `HETZNER_ENDPOINT` overrides.
///
/// # Errors
/// Fails like [`cloud`].
pub fn storage(env: &EnvironmentVariables, configured: Option<Secret>) -> Result<StorageBoxClient, CliError> {
    let token = find_token(env, configured)?;
    // A mistyped `HCLOUD_ENDPOINT` suggests that the token is meant for another server, so it stops this client too.
    cloud_credentials(env, token.clone())?;
    let credentials = resolve_credentials(env, "HETZNER_ENDPOINT", STORAGE_API_ENDPOINT, token)?;

    StorageBoxClient::new(credentials, timing_from_env(env)?).map_err(|err| CliError::http_client_setup(&err))
}

fn find_token(env: &EnvironmentVariables, configured: Option<Secret>) -> Result<Secret, CliError> {
    let from_env = |name| env.get(name).map(|token| Secret::from(token.trim()));
    let token = from_env("HCLOUD_TOKEN").or(configured).or_else(|| from_env("HETZNER_API_TOKEN"));

    token.ok_or_else(|| {
        let next = "create one in the Hetzner console (Security, API tokens, Read & Write), then export \
                    HCLOUD_TOKEN or set secrets.hetzner_api_token";
        CliError::new(Reason::HetznerNoToken, "no Hetzner Cloud API token found").with_next(next)
    })
}

fn cloud_credentials(env: &EnvironmentVariables, token: Secret) -> Result<HetznerApiCredentials, CliError> {
    resolve_credentials(env, "HCLOUD_ENDPOINT", CLOUD_API_ENDPOINT, token)
}

/// Pairs `token` with the endpoint in the environment's `variable`, or else with the default one.
fn resolve_credentials(
    env: &EnvironmentVariables,
    variable: &str,
    default_endpoint: &str,
    token: Secret,
) -> Result<HetznerApiCredentials, CliError> {
    let endpoint = env.get(variable).unwrap_or(default_endpoint);

    HetznerApiCredentials::new(endpoint, token).map_err(|error| match error {
        InvalidCredentialsError::MalformedToken => {
            CliError::new(Reason::HetznerUnauthorized, error.to_string()).with_next("copy it again")
        }
        InvalidCredentialsError::SecretInEndpoint => {
            let message = format!("{variable} must contain only a scheme, host and path");
            CliError::new(Reason::ConfigInvalid, message).with_next("remove the credentials or query")
        }
        InvalidCredentialsError::MalformedEndpoint
        | InvalidCredentialsError::NoHost
        | InvalidCredentialsError::Unencrypted => {
            let escaped = endpoint.escape_default();
            let message = format!("invalid {variable} {escaped}: {error}; the default is {default_endpoint}");
            CliError::new(Reason::ConfigInvalid, message)
        }
    })
}

/// Returns the Hetzner API client's poll and retry delays, scaled by `HCLOUD_POLL_INTERVAL`. The format is that of the
/// `hcloud` CLI, such as `500ms` or `2s`.
pub fn timing_from_env(env: &EnvironmentVariables) -> Result<HetznerApiTiming, CliError> {
    let Some(text) = env.get("HCLOUD_POLL_INTERVAL") else {
        return Ok(HetznerApiTiming::default());
    };

    let parsed = parse_duration(text).ok();
    let valid = parsed.filter(|poll| (Duration::from_millis(1)..=Duration::from_secs(60)).contains(poll));
    valid.map(HetznerApiTiming::from_poll_interval).ok_or_else(|| {
        let message =
            format!("HCLOUD_POLL_INTERVAL {} is not a duration between 1ms and 60s", text.escape_default());
        CliError::new(Reason::ConfigInvalid, message).with_next("use a value such as 500ms")
    })
}

impl From<HetznerApiError> for CliError {
    fn from(err: HetznerApiError) -> Self {
        let message = format!("Hetzner Cloud: {}", sanitize::line(&err.to_string()));
        if let HetznerApiError::NoResponse { cause, .. } = &err
            && let Some(next) = cause.next_step()
        {
            return Self::new(err.reason(), message).with_next(next);
        }
        Self::with_remedy(err.reason(), message)
    }
}

#[cfg(test)]
mod tests {
    use forest_hetzner::HetznerErrorCode;

    use super::*;

    #[test]
    fn token_precedence_is_hcloud_token_then_config_then_hetzner_api_token() {
        let find = |first: &str, configured: Option<&str>, last: &str| {
            let env = EnvironmentVariables::from([("HCLOUD_TOKEN", first), ("HETZNER_API_TOKEN", last)]);
            find_token(&env, configured.map(Secret::from))
        };

        assert_eq!(find("env", Some("file"), "fallback").unwrap().expose(), "env");
        assert_eq!(find("", Some("file"), "fallback").unwrap().expose(), "file");
        assert_eq!(find("", None, "fallback").unwrap().expose(), "fallback");
        assert_eq!(find("", None, "").unwrap_err().reason, Reason::HetznerNoToken);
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
        let resolve = |endpoint: &str, token: &str| {
            cloud_credentials(&EnvironmentVariables::from([("HCLOUD_ENDPOINT", endpoint)]), token.into())
        };

        for endpoint in
            ["http://api.hetzner.cloud/v1", "ftp://127.0.0.1", "nonsense", "https://me:s3cret@x/v1"]
        {
            let err = resolve(endpoint, "s3cret").unwrap_err();
            assert!(err.reason == Reason::ConfigInvalid && !err.message.contains("s3cret"), "{err}");
        }

        let err = resolve("", "s3cret\nx").unwrap_err();
        assert!(err.reason == Reason::HetznerUnauthorized && !err.message.contains("s3cret"), "{err}");

        let printed = format!("{:?}", resolve("", "s3cret").unwrap());
        assert!(printed.contains(CLOUD_API_ENDPOINT) && !printed.contains("s3cret"), "{printed}");
    }

    #[test]
    fn rejected_request_is_reported_with_the_provider_and_the_remedy_for_its_reason() {
        let rejection = HetznerApiError::Rejected {
            request: "POST https://x/v1/servers".to_owned(),
            status: 422,
            code: HetznerErrorCode::Other("invalid_input".to_owned()),
            message: "bad input".to_owned(),
        };

        let error = CliError::from(rejection);

        assert_eq!(error.message, "Hetzner Cloud: POST https://x/v1/servers was rejected: bad input");
        assert_eq!(error.next_step(), Some(Reason::HetznerRefused.remedy()));
    }
}
