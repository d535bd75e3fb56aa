//! API errors, and their mapping to reason codes and remedies.

use std::fmt;
use std::time::Duration;

use forest_core::reason::Reason;
use serde::Deserialize;
use serde_json::Value;

use super::transport::Call;
use crate::failure::Failure;

/// An error code returned by the API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Code {
    /// The token is invalid.
    Unauthorized,
    /// The token lacks permission for the request.
    Forbidden,
    /// The project has exceeded its rate limit.
    RateLimit,
    /// The project has reached a resource limit.
    Limit,
    /// The server type is currently unavailable in this location.
    Unavailable,
    /// The name or another unique field is already in use.
    Uniqueness,
    /// Another action is running on the resource.
    Locked,
    /// The resource changed during the request.
    Conflict,
    /// The request timed out inside the API.
    Timeout,
    /// The API's backend did not respond.
    BadGateway,
    /// The resource does not exist.
    NotFound,
    /// The resource is still in use.
    InUse,
    /// The resource is protected against this operation.
    Protected,
    /// Any other code.
    Other(String),
}

impl Code {
    pub(super) fn of(word: &str) -> Self {
        match word {
            "unauthorized" => Self::Unauthorized,
            "forbidden" | "token_readonly" => Self::Forbidden,
            "rate_limit_exceeded" | "limit_reached" => Self::RateLimit,
            "resource_limit_exceeded" => Self::Limit,
            "resource_unavailable" | "placement_error" => Self::Unavailable,
            "uniqueness_error" => Self::Uniqueness,
            "locked" => Self::Locked,
            "conflict" => Self::Conflict,
            "timeout" => Self::Timeout,
            "bad_gateway" => Self::BadGateway,
            "not_found" => Self::NotFound,
            "resource_in_use" => Self::InUse,
            "protected" => Self::Protected,
            other => Self::Other(plain(other)),
        }
    }

    /// Derives a code from the HTTP status, for responses without an API error body.
    fn of_status(status: u16) -> Self {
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
            Self::Limit => Reason::HetznerLimit,
            Self::Unavailable => Reason::HetznerUnavailable,
            Self::Uniqueness => Reason::HetznerNameTaken,
            Self::Locked | Self::Conflict | Self::InUse => Reason::HetznerLocked,
            Self::Timeout | Self::BadGateway => Reason::HetznerFault,
            Self::Protected => Reason::HetznerProtected,
            Self::NotFound => Reason::HetznerRefused,
            Self::Other(_) if status >= 500 => Reason::HetznerFault,
            Self::Other(_) => Reason::HetznerRefused,
        }
    }
}

/// Reason why no response arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Silence {
    /// No connection was established: it was refused, the name did not resolve, or the certificate was not trusted.
    NoConnection,
    /// The request timed out or the connection was lost. The request may have taken effect.
    Lost,
}

/// A failed API request or action.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ApiError {
    /// The API rejected the request.
    #[error("{call} was rejected: {message}")]
    Refused {
        call: Call,
        status: u16,
        /// The API's error code.
        code: Code,
        message: String,
    },
    /// No response arrived.
    #[error("no response to {call}: {why}")]
    Silent { call: Call, silence: Silence, why: String },
    /// The response is not valid for this API.
    #[error("invalid response to {call}: {why}")]
    Strange {
        call: Call,
        /// Description of the problem.
        why: String,
    },
    /// An action started and then failed.
    #[error("action {command} failed: {message}")]
    Action {
        /// Name of the action.
        command: String,
        /// The API's error code.
        code: Code,
        message: String,
    },
    /// Actions did not finish in time.
    #[error("timed out after {} s waiting for actions: {commands}", .waited.as_secs())]
    Slow {
        /// Comma-separated names of the unfinished actions.
        commands: String,
        /// The timeout that expired.
        waited: Duration,
    },
}

impl ApiError {
    /// Returns the API's error code, if there is one.
    pub fn code(&self) -> Option<&Code> {
        match self {
            Self::Refused { code, .. } | Self::Action { code, .. } => Some(code),
            _ => None,
        }
    }

    /// Returns whether the error has this API error code.
    pub fn is(&self, code: &Code) -> bool {
        self.code() == Some(code)
    }

    /// Returns whether the error is transient, so that a retry may succeed.
    pub(super) fn passes(&self) -> bool {
        match self {
            Self::Refused { code, .. } => {
                matches!(code, Code::Conflict | Code::RateLimit | Code::Timeout | Code::BadGateway)
            }
            Self::Silent { silence, .. } => *silence == Silence::Lost,
            _ => false,
        }
    }

    /// Returns whether the error is transient and the request certainly had no effect.
    pub(super) fn passes_without_effect(&self) -> bool {
        matches!(self.code(), Some(Code::Conflict | Code::RateLimit))
    }

    pub fn reason(&self) -> Reason {
        match self {
            Self::Refused { code, status, .. } => code.reason(*status),
            Self::Action { code, .. } => code.reason(500),
            Self::Silent { .. } => Reason::HetznerUnreachable,
            Self::Strange { .. } => Reason::HetznerFault,
            Self::Slow { .. } => Reason::HetznerSlow,
        }
    }

    /// Parses the body of an error response.
    pub(super) fn refused(call: Call, status: u16, body: &[u8]) -> Self {
        let told: Option<Body> = serde_json::from_slice(body).ok();
        let (code, message) = match told {
            Some(Body { error }) => (Code::of(&error.code), error.sentence()),
            None => (Code::of_status(status), format!("HTTP {status}")),
        };
        Self::Refused { call, status, code, message }
    }
}

impl From<ApiError> for Failure {
    fn from(err: ApiError) -> Self {
        let reason = err.reason();
        Self::new(
            reason,
            format!("Hetzner Cloud: {}; {}", crate::plain::line(&err.to_string()), reason.remedy()),
        )
    }
}

#[derive(Deserialize)]
struct Body {
    error: Told,
}

/// The error object in an API response.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub(super) struct Told {
    pub(super) code: String,
    #[serde(default)]
    message: String,
    #[serde(default)]
    details: Value,
}

impl Told {
    /// Formats the message, the code and the names of any rejected fields.
    pub(super) fn sentence(&self) -> String {
        let fields = self.details.get("fields").and_then(Value::as_array);
        let names = fields.into_iter().flatten().filter_map(|field| field.get("name")?.as_str());
        let names: Vec<String> = names.map(plain).collect();
        let fields = if names.is_empty() { String::new() } else { format!(", fields {}", names.join(", ")) };
        match plain(&self.message) {
            message if message.is_empty() => format!("{}{fields}", plain(&self.code)),
            message => format!("{message} ({}{fields})", plain(&self.code)),
        }
    }
}

/// Reduces text from the API to one line of at most 300 characters.
fn plain(text: &str) -> String {
    let line: String = text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(300).collect();
    line.trim().to_owned()
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Other(word) => f.write_str(word),
            known => write!(f, "{known:?}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(status: u16, body: &str) -> ApiError {
        ApiError::refused(Call::new("POST", "https://x/v1/servers"), status, body.as_bytes())
    }

    fn told(code: &str) -> ApiError {
        refused(400, &format!(r#"{{"error":{{"code":"{code}","message":"no"}}}}"#))
    }

    #[test]
    fn only_transient_errors_are_retryable() {
        for (code, passes, reason) in [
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
            assert_eq!((told(code).passes(), told(code).reason()), (passes, reason), "{code}");
        }
        for (status, passes, reason) in [
            (502, true, Reason::HetznerFault),
            (504, true, Reason::HetznerFault),
            (500, false, Reason::HetznerFault),
            (503, false, Reason::HetznerFault),
            (301, false, Reason::HetznerRefused),
        ] {
            let err = refused(status, "<html>oh no</html>");
            assert_eq!((err.passes(), err.reason()), (passes, reason), "{status}");
            assert!(!err.to_string().contains("oh no"), "{err}");
        }
    }

    #[test]
    fn error_message_names_request_cause_fields_and_remedy() {
        let body = r#"{"error":{"code":"invalid_input","message":"bad\ninput","details":{"fields":[{"name":"image"}]}}}"#;
        assert_eq!(
            Failure::from(refused(422, body)).message,
            format!(
                "Hetzner Cloud: POST https://x/v1/servers was rejected: bad input (invalid_input, \
                 fields image); {}",
                Reason::HetznerRefused.remedy()
            )
        );
    }
}
