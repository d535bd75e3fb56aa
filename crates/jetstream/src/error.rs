//! Errors of requests to NATS servers. An error from the JetStream API or the system account keeps its codes, and this
//! module alone decides what they mean, so that no caller depends on the wording of a server's message.

use std::error::Error;
use std::time::Duration;

use async_nats::jetstream::ErrorCode;
use forest_basics::error::format_chain;
use serde::Deserialize;
use serde_json::Value;

/// The result of a request to a NATS server.
pub type NatsResult<T> = Result<T, NatsServerRequestError>;

/// A request that failed or got an unusable response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{request}: {cause}")]
pub struct NatsServerRequestError {
    /// Description of the failed request, including the address it was sent to.
    pub request: String,
    /// The reason for the failure.
    pub cause: NatsRequestErrorCause,
}

impl NatsServerRequestError {
    /// Creates the error of the described `request`.
    pub fn new(request: impl Into<String>, cause: impl Into<NatsRequestErrorCause>) -> Self {
        Self { request: request.into(), cause: cause.into() }
    }

    /// Returns whether the server rejected the request with an error of this kind.
    pub fn is(&self, kind: NatsApiErrorKind) -> bool {
        matches!(&self.cause, NatsRequestErrorCause::Api(error) if error.kind() == kind)
    }

    /// Returns whether the server refused the connection because it has its maximum. The protocol gives that no code.
    pub fn is_connection_limit(&self) -> bool {
        matches!(&self.cause, NatsRequestErrorCause::Other(text) if text.contains("maximum connections exceeded"))
    }
}

/// The cause of a `NatsServerRequestError`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NatsRequestErrorCause {
    /// The server rejected the request.
    #[error(transparent)]
    Api(#[from] NatsApiError),
    /// The request reached no subscriber, so it had no effect.
    #[error("no responders")]
    NoResponders,
    /// No response arrived within this timeout. The request may have had an effect.
    #[error("no response within {0:?}")]
    TimedOut(Duration),
    /// A failure that is only reported.
    #[error("{0}")]
    Other(String),
}

impl NatsRequestErrorCause {
    /// Describes an error of a library, including its sources.
    pub fn other(error: impl Error) -> Self {
        Self::Other(format_chain(&error))
    }
}

impl From<String> for NatsRequestErrorCause {
    fn from(description: String) -> Self {
        Self::Other(description)
    }
}

impl From<&str> for NatsRequestErrorCause {
    fn from(description: &str) -> Self {
        Self::Other(description.to_owned())
    }
}

/// The `error` object in a response of the JetStream API or the system account.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, thiserror::Error)]
#[serde(default)]
#[error("{}", description.as_deref().unwrap_or("request rejected"))]
pub struct NatsApiError {
    /// The class of the error as an HTTP status code, such as 404.
    pub code: u16,
    /// The JetStream error code, such as 10059. It is 0 in errors from `$SYS.REQ` subjects, which have none.
    pub err_code: ErrorCode,
    description: Option<String>,
}

impl NatsApiError {
    /// Returns the error in `response`, if it has one.
    pub fn from_response(response: &Value) -> Option<Self> {
        let error = response.get("error").filter(|error| !error.is_null())?;
        Some(Self::deserialize(error).unwrap_or_default())
    }

    /// Classifies the error.
    pub fn kind(&self) -> NatsApiErrorKind {
        let mentions = |text| self.description.as_ref().is_some_and(|description| description.contains(text));
        // These codes cover every placement and deletion error. Only the description tells them apart.
        match self.err_code {
            ErrorCode::CLUSTER_NO_PEERS if mentions("is already leader") => NatsApiErrorKind::AlreadyLeader,
            ErrorCode::CLUSTER_NO_PEERS if mentions("peer offline") => NatsApiErrorKind::PeerOffline,

            ErrorCode::STREAM_MESSAGE_DELETE_FAILED if mentions("/streams/") => {
                NatsApiErrorKind::StoreFileError
            }
            err_code => err_code.into(),
        }
    }
}

/// The API errors that the agent acts on. Their codes are the same in nats-server 2.12 and 2.15, and are listed in
/// <https://github.com/nats-io/nats-server/blob/main/server/errors.json>.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NatsApiErrorKind {
    /// The stream does not exist, or its server has failed to load it.
    StreamNotFound,
    /// The consumer does not exist, or its server has failed to load it.
    ConsumerNotFound,
    /// No stored message matches the request.
    MessageNotFound,
    /// A compare-and-set publish expected a different sequence number, or conflicts with a write that is in flight.
    WrongLastSequence,
    /// The server to be peer-removed is not in the meta group.
    ServerNotMember,
    /// The meta leader considers another membership change to be pending.
    MemberChangeInProgress,
    /// The preferred server of a step-down request is the leader already.
    AlreadyLeader,
    /// The meta leader cannot place a stream, because a server is down or has not reported its resources yet.
    PeerOffline,
    /// The account has no JetStream. nats-server 2.12 also answers a request of the system account in this way if it
    /// does not know the subject. See `findings/nats-server-blames-the-account-for-an-unknown-request.sh`.
    NotEnabledForAccount,
    /// A message could not be deleted, because an operation on one of the stream's files failed, now or earlier.
    StoreFileError,
    /// An error that is only reported.
    Other,
}

impl From<ErrorCode> for NatsApiErrorKind {
    fn from(err_code: ErrorCode) -> Self {
        match err_code {
            ErrorCode::STREAM_NOT_FOUND => Self::StreamNotFound,
            ErrorCode::NO_MESSAGE_FOUND => Self::MessageNotFound,
            ErrorCode::CONSUMER_NOT_FOUND | ErrorCode::CONSUMER_DOES_NOT_EXIST => Self::ConsumerNotFound,
            ErrorCode::STREAM_WRONG_LAST_SEQUENCE | ErrorCode::STREAM_WRONG_LAST_SEQUENCE_CONSTANT => {
                Self::WrongLastSequence
            }
            ErrorCode::CLUSTER_SERVER_NOT_MEMBER => Self::ServerNotMember,
            ErrorCode::CLUSTER_SERVER_MEMBER_CHANGE_INFLIGHT => Self::MemberChangeInProgress,
            ErrorCode::JETSTREAM_NOT_ENABLED_FOR_ACCOUNT => Self::NotEnabledForAccount,
            _ => Self::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn api_error_is_classified_by_its_code_and_by_its_description_only_if_the_code_is_generic() {
        for (err_code, description, kind) in [
            (
                10057,
                "write /js/$G/streams/S/msgs/1.blk: no space left on device",
                NatsApiErrorKind::StoreFileError,
            ),
            (10005, "no suitable peers for placement, peer offline", NatsApiErrorKind::PeerOffline),
            (10005, "no suitable peers for placement, insufficient storage", NatsApiErrorKind::Other),
            (10057, "stream store EOF", NatsApiErrorKind::Other),
            (10071, "reworded", NatsApiErrorKind::WrongLastSequence),
            (10164, "reworded", NatsApiErrorKind::WrongLastSequence),
            (10202, "reworded", NatsApiErrorKind::MemberChangeInProgress),
            (10039, "reworded", NatsApiErrorKind::NotEnabledForAccount),
            (10008, "wrong last sequence; is already leader", NatsApiErrorKind::Other),
        ] {
            let response = json!({"error": {"code": 400, "err_code": err_code, "description": description}});
            let error = NatsApiError::from_response(&response).unwrap();
            assert_eq!((error.kind(), error.to_string()), (kind, description.to_owned()), "{err_code}");
        }
    }

    #[test]
    fn response_with_a_malformed_error_is_still_a_rejection() {
        let error = NatsApiError::from_response(&json!({"error": "no"})).unwrap();
        assert_eq!((error.kind(), &*error.to_string()), (NatsApiErrorKind::Other, "request rejected"));
        assert_eq!(NatsApiError::from_response(&json!({"error": null, "success": true})), None);
    }
}
