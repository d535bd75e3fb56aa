//! API errors, and their mapping to reason codes.

use std::time::Duration;

use forest_basics::http::request_failure::RequestFailure;
use forest_basics::reason::Reason;
use forest_basics::sanitize;
use serde::Deserialize;
use serde_json::Value;

/// Message of the 422 `invalid_input` with which the API also refuses a server type that is sold out. No code
/// distinguishes it from other invalid input.
const UNSUPPORTED_LOCATION_MESSAGE: &str = "unsupported location for server type";

/// An error code returned by the Hetzner API.
#[derive(Debug, Clone, PartialEq, Eq, strum::EnumString)]
#[strum(serialize_all = "snake_case")]
pub enum HetznerErrorCode {
    /// The Hetzner API token is invalid.
    Unauthorized,
    /// The Hetzner API token lacks permission for the request.
    #[strum(serialize = "forbidden", serialize = "token_readonly")]
    Forbidden,
    /// The Hetzner project has exceeded its API rate limit.
    #[strum(serialize = "rate_limit_exceeded", serialize = "limit_reached")]
    RateLimit,
    /// The Hetzner project has reached a resource limit.
    #[strum(serialize = "resource_limit_exceeded")]
    ResourceLimit,
    /// The Hetzner server type is currently unavailable in the requested location.
    #[strum(serialize = "resource_unavailable", serialize = "placement_error")]
    Unavailable,
    /// The Hetzner service or location is under maintenance.
    Maintenance,
    /// A new Hetzner resource's name or another unique field is already in use.
    #[strum(serialize = "uniqueness_error")]
    Uniqueness,
    /// Another asynchronous action is running on the Hetzner resource.
    Locked,
    /// The Hetzner resource changed during the API request.
    Conflict,
    /// The request timed out inside the Hetzner API.
    Timeout,
    /// The Hetzner API's backend did not respond.
    BadGateway,
    /// The requested Hetzner resource does not exist.
    NotFound,
    /// The Hetzner resource cannot be deleted because it is still in use.
    #[strum(serialize = "resource_in_use")]
    InUse,
    /// The Hetzner resource is protected against the requested operation.
    Protected,
    /// A Hetzner API error code that has no variant of its own.
    #[strum(disabled)]
    Other(String),
}

impl HetznerErrorCode {
    pub(crate) fn from_api_code(code: &str) -> Self {
        code.parse().unwrap_or_else(|_| Self::Other(sanitize::line(code)))
    }

    /// Derives a Hetzner API error code from the HTTP status, for responses without an API error body.
    fn from_status(status: u16) -> Self {
        match status {
            401 => Self::Unauthorized,
            403 => Self::Forbidden,
            404 => Self::NotFound,
            429 => Self::RateLimit,
            502 => Self::BadGateway,
            504 => Self::Timeout,
            other => Self::Other(format!("http_{other}")),
        }
    }

    fn reason(&self, status: u16) -> Reason {
        match self {
            Self::Unauthorized => Reason::HetznerUnauthorized,
            Self::Forbidden => Reason::HetznerForbidden,
            Self::RateLimit => Reason::HetznerRateLimit,
            Self::ResourceLimit => Reason::HetznerLimit,
            Self::Unavailable => Reason::HetznerUnavailable,
            Self::Uniqueness => Reason::HetznerNameTaken,
            Self::Locked | Self::Conflict | Self::InUse => Reason::HetznerLocked,
            Self::Timeout | Self::BadGateway | Self::Maintenance => Reason::HetznerFault,
            Self::Protected => Reason::HetznerProtected,
            Self::NotFound => Reason::HetznerRefused,
            Self::Other(_) if status >= 500 => Reason::HetznerFault,
            Self::Other(_) => Reason::HetznerRefused,
        }
    }
}

/// A failed Hetzner API request or asynchronous action.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HetznerApiError {
    /// The Hetzner API rejected the request.
    #[error("{request} was rejected: {message}")]
    Rejected {
        /// The method and the URL.
        request: String,
        /// The HTTP status code.
        status: u16,
        /// The Hetzner API's error code.
        code: HetznerErrorCode,
        /// The API's explanation, on one line.
        message: String,
    },
    /// No response arrived from the Hetzner API.
    #[error("no response to {request}: {cause}")]
    NoResponse {
        /// The method and the URL.
        request: String,
        /// True unless the connection was refused, the name did not resolve, or the certificate was not trusted.
        may_have_arrived: bool,
        /// The failure of the connection.
        cause: RequestFailure,
    },
    /// The Hetzner API's response does not have the expected format.
    #[error("invalid response to {request}: {cause}")]
    InvalidResponse {
        /// The method and the URL.
        request: String,
        /// Description of what is wrong with the Hetzner API's response.
        cause: String,
    },
    /// An asynchronous Hetzner action started and then failed.
    #[error("action {command} failed: {message}")]
    ActionFailed {
        /// Name of the Hetzner action that failed, such as `create_server`.
        command: String,
        /// The Hetzner API's error code.
        code: HetznerErrorCode,
        /// The API's explanation, on one line.
        message: String,
    },
    /// Asynchronous Hetzner actions did not finish in time.
    #[error("timed out after {} s waiting for Hetzner actions: {commands}", .waited.as_secs())]
    ActionTimeout {
        /// Comma-separated names of the unfinished Hetzner actions.
        commands: String,
        /// The timeout that expired while waiting for Hetzner's asynchronous actions.
        waited: Duration,
    },
}

impl HetznerApiError {
    /// Returns the Hetzner API's error code, if there is one.
    pub fn code(&self) -> Option<&HetznerErrorCode> {
        match self {
            Self::Rejected { code, .. } | Self::ActionFailed { code, .. } => Some(code),
            _ => None,
        }
    }

    /// Returns whether the error has the given Hetzner API error code.
    pub fn has_code(&self, code: &HetznerErrorCode) -> bool {
        self.code() == Some(code)
    }

    /// Returns whether the failure to create a server means that its type cannot be ordered in its location now. Users
    /// report a 403 `maintenance` for this too.
    pub fn is_sold_out(&self) -> bool {
        matches!(self.code(), Some(HetznerErrorCode::Unavailable | HetznerErrorCode::Maintenance))
    }

    /// Returns whether the error is transient, so that a retry may succeed.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Rejected { status: 503, .. } => true,
            Self::Rejected { code, .. } => {
                matches!(
                    code,
                    HetznerErrorCode::Conflict
                        | HetznerErrorCode::RateLimit
                        | HetznerErrorCode::Timeout
                        | HetznerErrorCode::BadGateway
                )
            }
            Self::NoResponse { may_have_arrived, .. } => *may_have_arrived,
            _ => false,
        }
    }

    /// Returns whether the error is transient and the request certainly had no effect.
    ///
    /// A 503 counts only if the API itself refused the request. A gateway may send one after it has passed the request on.
    pub(crate) fn is_transient_without_effect(&self) -> bool {
        match self {
            Self::Rejected { status: 503, code: HetznerErrorCode::Maintenance, .. } => true,
            Self::Rejected { status: 503, code: HetznerErrorCode::Other(code), .. } => code == "unavailable",
            _ => matches!(self.code(), Some(HetznerErrorCode::Conflict | HetznerErrorCode::RateLimit)),
        }
    }

    /// Returns the reason code under which the failure is reported.
    pub fn reason(&self) -> Reason {
        match self {
            Self::Rejected { code, status, .. } => code.reason(*status),
            Self::ActionFailed { code, .. } => code.reason(500),
            Self::NoResponse { .. } => Reason::HetznerUnreachable,
            Self::InvalidResponse { .. } => Reason::HetznerFault,
            Self::ActionTimeout { .. } => Reason::HetznerSlow,
        }
    }

    /// Parses the body of an error response from the Hetzner API.
    pub(crate) fn from_response(request: String, status: u16, body: &[u8]) -> Self {
        let parsed: Option<HetznerErrorResponse> = serde_json::from_slice(body).ok();
        let (code, message) = match parsed.map(|response| response.error) {
            Some(error) if error.describe().contains(UNSUPPORTED_LOCATION_MESSAGE) => {
                (HetznerErrorCode::Unavailable, error.describe())
            }
            Some(error) => (HetznerErrorCode::from_api_code(&error.code), error.describe()),
            None => (HetznerErrorCode::from_status(status), format!("HTTP {status}")),
        };
        Self::Rejected { request, status, code, message }
    }
}

#[derive(Deserialize)]
struct HetznerErrorResponse {
    error: HetznerErrorDetails,
}

/// The error object in a Hetzner API response.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub(crate) struct HetznerErrorDetails {
    pub(crate) code: String,
    #[serde(default)]
    message: String,
    #[serde(default)]
    details: Value,
}

impl HetznerErrorDetails {
    /// Formats a Hetzner API error: the message, the code, and any rejected fields with their messages.
    pub(crate) fn describe(&self) -> String {
        let fields = self.details.get("fields").and_then(Value::as_array);
        let fields: Vec<String> = fields.into_iter().flatten().filter_map(describe_field).collect();
        let fields =
            if fields.is_empty() { String::new() } else { format!(", fields {}", fields.join("; ")) };
        let details = sanitize::line(&format!("{}{fields}", self.code));
        let message = sanitize::line(&self.message);
        if message.is_empty() { details } else { format!("{message} ({details})") }
    }
}

/// Formats an element of `error.details.fields` as the field's name and its messages.
fn describe_field(field: &Value) -> Option<String> {
    let name = field.get("name")?.as_str()?;
    let messages = field.get("messages").and_then(Value::as_array);
    let messages: Vec<&str> = messages.into_iter().flatten().filter_map(Value::as_str).collect();
    let separator = if messages.is_empty() { "" } else { ": " };
    Some(format!("{name}{separator}{}", messages.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_from_response(status: u16, body: &str) -> HetznerApiError {
        HetznerApiError::from_response("POST https://x/v1/servers".to_owned(), status, body.as_bytes())
    }

    fn error_with_code(code: &str) -> HetznerApiError {
        error_from_response(400, &format!(r#"{{"error":{{"code":"{code}","message":"no"}}}}"#))
    }

    #[test]
    fn only_transient_hetzner_api_errors_are_retryable() {
        for (code, is_transient, reason) in [
            ("conflict", true, Reason::HetznerLocked),
            ("rate_limit_exceeded", true, Reason::HetznerRateLimit),
            ("timeout", true, Reason::HetznerFault),
            ("bad_gateway", true, Reason::HetznerFault),
            ("locked", false, Reason::HetznerLocked),
            ("uniqueness_error", false, Reason::HetznerNameTaken),
            ("resource_unavailable", false, Reason::HetznerUnavailable),
            ("placement_error", false, Reason::HetznerUnavailable),
            ("resource_limit_exceeded", false, Reason::HetznerLimit),
            ("unauthorized", false, Reason::HetznerUnauthorized),
            ("forbidden", false, Reason::HetznerForbidden),
            ("token_readonly", false, Reason::HetznerForbidden),
            ("protected", false, Reason::HetznerProtected),
            ("an_unknown_code", false, Reason::HetznerRefused),
        ] {
            assert_eq!(
                (error_with_code(code).is_transient(), error_with_code(code).reason()),
                (is_transient, reason),
                "{code}"
            );
        }
        for (status, is_transient, reason) in [
            (502, true, Reason::HetznerFault),
            (504, true, Reason::HetznerFault),
            (500, false, Reason::HetznerFault),
            (503, true, Reason::HetznerFault),
            (301, false, Reason::HetznerRefused),
        ] {
            let err = error_from_response(status, "<html>oh no</html>");
            assert_eq!((err.is_transient(), err.reason()), (is_transient, reason), "{status}");
            assert!(!err.to_string().contains("oh no"), "{err}");
        }
    }

    #[test]
    fn order_is_repeated_after_a_503_only_if_the_api_itself_refused_it() {
        for (code, is_repeated) in [("unavailable", true), ("maintenance", true), ("timeout", false)] {
            let err = error_from_response(503, &format!(r#"{{"error":{{"code":"{code}"}}}}"#));
            assert_eq!(err.is_transient_without_effect(), is_repeated, "{code}");
        }
        assert!(!error_from_response(503, "<html>upstream reset</html>").is_transient_without_effect());
    }

    #[test]
    fn hetzner_api_error_message_names_the_request_cause_and_invalid_fields() {
        let body = r#"{"error":{"code":"invalid_input","message":"bad\ninput","details":{"fields":[{"name":"image"},{"name":"labels","messages":["too long","invalid"]}]}}}"#;
        assert_eq!(
            error_from_response(422, body).to_string(),
            "POST https://x/v1/servers was rejected: bad input (invalid_input, \
             fields image; labels: too long, invalid)"
        );
    }
}
