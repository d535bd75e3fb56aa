//! Emulates the JetStream client library of the real NimsForest: the order of its requests, its timeouts and its error
//! messages.

use std::fmt;
use std::time::Duration;

use async_nats::{Client, HeaderMap, Message, RequestErrorKind, Subscriber};
use serde_json::{Value, json};

/// The (retry delay, number of attempts) for a publish that has no responders.
const NO_RESPONDERS_RETRY: (Duration, usize) = (Duration::from_millis(250), 3);
/// The JetStream error code for a consumer that does not exist.
const CONSUMER_NOT_FOUND: u64 = 10014;
/// The JetStream error codes for an existing consumer with the same name and a different configuration.
const CONSUMER_EXISTS_CODES: [u64; 3] = [10013, 10105, 10148];

/// A failed JetStream request. It is displayed with the Go NATS client's error message.
#[derive(Debug)]
pub(super) enum EmulatedGoClientError {
    TimedOut,
    NoResponders,
    Api { code: u64, description: String },
    Other(String),
}

impl fmt::Display for EmulatedGoClientError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TimedOut => write!(f, "context deadline exceeded"),
            Self::NoResponders => write!(f, "nats: no responders available for request"),
            Self::Api { code: 10058, .. } => write!(f, "nats: stream name already in use"),
            Self::Api { description, .. } => write!(f, "nats: {description}"),
            Self::Other(text) => write!(f, "nats: {text}"),
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct EmulatedGoJetStreamClient {
    pub(super) client: Client,
    /// Timeout of a request. A request that fails or times out is never repeated.
    pub(super) request_timeout: Duration,
}

impl EmulatedGoJetStreamClient {
    /// Uses an existing stream unchanged, or creates it with one replica if the lookup fails for any reason. Returns
    /// whether it created the stream.
    pub(super) async fn ensure_stream(&self, config: Value) -> Result<bool, EmulatedGoClientError> {
        let name = config["name"].as_str().unwrap_or_default().to_owned();
        if self.request(&format!("STREAM.INFO.{name}"), &Value::Null).await.is_ok() {
            return Ok(false);
        }
        self.request(&format!("STREAM.CREATE.{name}"), &config).await.map(|_| true)
    }

    /// Binds a durable push consumer on the stream that stores `filter`. An existing consumer is used unchanged, with
    /// its previous inbox. Also returns the number of messages that wait for a new consumer.
    pub(super) async fn bind_consumer(
        &self,
        durable: &str,
        filter: &str,
    ) -> Result<(Subscriber, u64), EmulatedGoClientError> {
        let names = self.request("STREAM.NAMES", &json!({ "subject": filter })).await?;
        let stream = names["streams"][0]
            .as_str()
            .ok_or_else(|| EmulatedGoClientError::Other("no stream matches subject".to_owned()))?;
        let existing_inbox = match self.deliver_subject(stream, durable).await {
            Err(EmulatedGoClientError::Api { code: CONSUMER_NOT_FOUND, .. }) => None,
            result => Some(result?),
        };
        let inbox = existing_inbox.clone().unwrap_or_else(|| self.client.new_inbox());
        let messages = self.subscribe(inbox.clone()).await?;
        if existing_inbox.is_some() {
            return Ok((messages, 0));
        }
        let config = json!({
            "durable_name": durable, "filter_subject": filter, "deliver_subject": inbox, "deliver_policy": "all",
            "ack_policy": "explicit", "replay_policy": "instant", "num_replicas": 0,
        });
        let request = json!({ "stream_name": stream, "config": config });
        match self.request(&format!("CONSUMER.DURABLE.CREATE.{stream}.{durable}"), &request).await {
            Ok(info) => {
                let counts =
                    ["num_pending", "num_ack_pending"].map(|key| info[key].as_u64().unwrap_or_default());
                Ok((messages, counts.iter().sum()))
            }
            // Another client created the consumer first.
            Err(EmulatedGoClientError::Api { code, .. }) if CONSUMER_EXISTS_CODES.contains(&code) => {
                Ok((self.subscribe(self.deliver_subject(stream, durable).await?).await?, 0))
            }
            Err(err) => Err(err),
        }
    }

    async fn subscribe(&self, inbox: String) -> Result<Subscriber, EmulatedGoClientError> {
        self.client.subscribe(inbox).await.map_err(|err| EmulatedGoClientError::Other(err.to_string()))
    }

    /// Returns the delivery subject of an existing consumer. Fails if the consumer is already bound.
    async fn deliver_subject(&self, stream: &str, durable: &str) -> Result<String, EmulatedGoClientError> {
        let info = self.request(&format!("CONSUMER.INFO.{stream}.{durable}"), &Value::Null).await?;
        if info["push_bound"] == true {
            return Err(EmulatedGoClientError::Other(
                "consumer is already bound to a subscription".to_owned(),
            ));
        }
        deliver_subject_from_config(&info["config"])
    }

    /// Publishes to a stream and waits for the acknowledgement. A message that times out is not sent again.
    #[expect(clippy::disallowed_methods, reason = "the delay imitates the Go client's retries")]
    pub(super) async fn publish(
        &self,
        subject: &str,
        headers: HeaderMap,
        payload: Vec<u8>,
    ) -> Result<(), EmulatedGoClientError> {
        let mut attempts_left = NO_RESPONDERS_RETRY.1;
        loop {
            let request = async_nats::Request::new().headers(headers.clone()).payload(payload.clone().into());
            let request = request.timeout(Some(self.request_timeout));
            let response = self.client.send_request(subject.to_owned(), request).await;
            attempts_left -= 1;
            match response
                .map_err(|err| to_client_error(err.kind(), &err))
                .and_then(|message| parse_response(&message))
            {
                Err(EmulatedGoClientError::NoResponders) if attempts_left > 0 => {
                    tokio::time::sleep(NO_RESPONDERS_RETRY.0).await;
                }
                Err(EmulatedGoClientError::NoResponders) => {
                    return Err(EmulatedGoClientError::Other("no response from stream".to_owned()));
                }
                Err(EmulatedGoClientError::TimedOut) => {
                    return Err(EmulatedGoClientError::Other("timeout".to_owned()));
                }
                response => return response.map(drop),
            }
        }
    }

    async fn request(&self, api_subject: &str, body: &Value) -> Result<Value, EmulatedGoClientError> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let request = async_nats::Request::new().payload(body.into()).timeout(Some(self.request_timeout));
        let response = self.client.send_request(format!("$JS.API.{api_subject}"), request).await;
        parse_response(&response.map_err(|err| to_client_error(err.kind(), &err))?)
    }
}

fn to_client_error(kind: RequestErrorKind, err: &dyn fmt::Display) -> EmulatedGoClientError {
    match kind {
        RequestErrorKind::TimedOut => EmulatedGoClientError::TimedOut,
        RequestErrorKind::NoResponders => EmulatedGoClientError::NoResponders,
        _ => EmulatedGoClientError::Other(err.to_string()),
    }
}

fn parse_response(message: &Message) -> Result<Value, EmulatedGoClientError> {
    let response: Value = serde_json::from_slice(&message.payload).unwrap_or_default();
    match &response["error"] {
        Value::Null => Ok(response),
        error => Err(EmulatedGoClientError::Api {
            code: error["err_code"].as_u64().unwrap_or_default(),
            description: error["description"].as_str().unwrap_or_default().to_owned(),
        }),
    }
}

/// Returns the inbox from a consumer's configuration. Fails unless the deliver policy is `all`, which NimsForest
/// requires.
fn deliver_subject_from_config(config: &Value) -> Result<String, EmulatedGoClientError> {
    let policies = ["all", "last", "new", "by_start_sequence", "by_start_time", "last_per_subject"];
    let number = policies.iter().position(|policy| config["deliver_policy"] == *policy).unwrap_or_default();
    if number != 0 {
        let message = "configuration requests deliver policy to be 0, but consumer's value is";
        return Err(EmulatedGoClientError::Other(format!("{message} {number}")));
    }
    Ok(config["deliver_subject"].as_str().unwrap_or_default().to_owned())
}
