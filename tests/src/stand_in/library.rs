//! Emulates the JetStream client library of the real NimsForest: the order of its requests, its timeouts and its error
//! messages.

use std::fmt;
use std::time::Duration;

use async_nats::{Client, HeaderMap, Message, RequestErrorKind, Subscriber};
use serde_json::{Value, json};
use tokio::time::Instant;

/// Timeout for one request.
const ONE_QUESTION: Duration = Duration::from_secs(5);
/// The (retry delay, number of attempts) for a publish that has no responders.
const NOBODY: (Duration, usize) = (Duration::from_millis(250), 3);
/// The JetStream error code for a consumer that does not exist.
const NO_CONSUMER: u64 = 10014;
/// The JetStream error codes for an existing consumer with the same name and a different configuration.
const EXISTS: [u64; 3] = [10013, 10105, 10148];

/// A failed request. It is displayed with the real library's error message.
#[derive(Debug)]
pub(super) enum Failure {
    Unanswered,
    NoResponders,
    Refused { code: u64, description: String },
    Library(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unanswered => write!(f, "context deadline exceeded"),
            Self::NoResponders => write!(f, "nats: no responders available for request"),
            Self::Refused { code: 10058, .. } => write!(f, "nats: stream name already in use"),
            Self::Refused { description, .. } => write!(f, "nats: {description}"),
            Self::Library(text) => write!(f, "nats: {text}"),
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Library {
    pub(super) client: Client,
    /// Total timeout for all attempts of one request. It is normally [`ONE_QUESTION`], and is raised only for loaded
    /// machines.
    pub(super) patience: Duration,
}

impl Library {
    /// Uses an existing stream unchanged, or creates it with one replica if the lookup fails for any reason. Returns
    /// whether it created the stream.
    pub(super) async fn stream(&self, config: Value) -> Result<bool, Failure> {
        let name = config["name"].as_str().unwrap_or_default().to_owned();
        let wait = self.patience.min(ONE_QUESTION);
        if self.ask_once(&format!("STREAM.INFO.{name}"), &Value::Null, wait).await.is_ok() {
            return Ok(false);
        }
        self.ask(&format!("STREAM.CREATE.{name}"), &config).await.map(|_| true)
    }

    /// Binds a durable push consumer. An existing consumer is used unchanged, with its previous inbox.
    pub(super) async fn bind(
        &self,
        stream: &str,
        durable: &str,
        filter: &str,
    ) -> Result<Subscriber, Failure> {
        let there = match self.inbox(stream, durable).await {
            Err(Failure::Refused { code: NO_CONSUMER, .. }) => None,
            found => Some(found?),
        };
        let inbox = there.clone().unwrap_or_else(|| self.client.new_inbox());
        let messages = self.subscribe(inbox.clone()).await?;
        if there.is_some() {
            return Ok(messages);
        }
        let config = json!({
            "durable_name": durable, "filter_subject": filter, "deliver_subject": inbox, "deliver_policy": "all",
            "ack_policy": "explicit", "replay_policy": "instant", "num_replicas": 0,
        });
        let wanted = json!({ "stream_name": stream, "config": config });
        match self.ask(&format!("CONSUMER.DURABLE.CREATE.{stream}.{durable}"), &wanted).await {
            Ok(_) => Ok(messages),
            // Another client created the consumer first.
            Err(Failure::Refused { code, .. }) if EXISTS.contains(&code) => {
                self.subscribe(self.inbox(stream, durable).await?).await
            }
            Err(err) => Err(err),
        }
    }

    async fn subscribe(&self, inbox: String) -> Result<Subscriber, Failure> {
        self.client.subscribe(inbox).await.map_err(|err| Failure::Library(err.to_string()))
    }

    /// Returns the delivery subject of an existing consumer. Fails if the consumer is already bound.
    async fn inbox(&self, stream: &str, durable: &str) -> Result<String, Failure> {
        let info = self.ask(&format!("CONSUMER.INFO.{stream}.{durable}"), &Value::Null).await?;
        if info["push_bound"] == true {
            return Err(Failure::Library("consumer is already bound to a subscription".to_owned()));
        }
        inbox_of(&info["config"])
    }

    /// Publishes to a stream and waits for the acknowledgement.
    pub(super) async fn publish(
        &self,
        subject: &str,
        headers: HeaderMap,
        payload: Vec<u8>,
    ) -> Result<(), Failure> {
        let mut tries = NOBODY.1;
        loop {
            let request = async_nats::Request::new().headers(headers.clone()).payload(payload.clone().into());
            let request = request.timeout(Some(ONE_QUESTION));
            let answer = self.client.send_request(subject.to_owned(), request).await;
            tries -= 1;
            match answer.map_err(|err| failure(err.kind(), &err)).and_then(|message| read(&message)) {
                Err(Failure::NoResponders) if tries > 0 => tokio::time::sleep(NOBODY.0).await,
                answer => return answer.map(drop),
            }
        }
    }

    async fn ask(&self, question: &str, body: &Value) -> Result<Value, Failure> {
        let end = Instant::now() + self.patience;
        loop {
            let left = end.saturating_duration_since(Instant::now());
            match self.ask_once(question, body, left.min(ONE_QUESTION)).await {
                Err(Failure::Unanswered) if Instant::now() < end => {}
                // After ten seconds without a leader, the server returns this error immediately instead of not
                // responding.
                Err(Failure::Refused { code: 10008, .. }) if Instant::now() + NOBODY.0 < end => {
                    tokio::time::sleep(NOBODY.0).await;
                }
                answer => return answer,
            }
        }
    }

    async fn ask_once(&self, question: &str, body: &Value, wait: Duration) -> Result<Value, Failure> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let request = async_nats::Request::new().payload(body.into()).timeout(Some(wait));
        let answer = self.client.send_request(format!("$JS.API.{question}"), request).await;
        read(&answer.map_err(|err| failure(err.kind(), &err))?)
    }
}

fn failure(kind: RequestErrorKind, err: &dyn fmt::Display) -> Failure {
    match kind {
        RequestErrorKind::TimedOut => Failure::Unanswered,
        RequestErrorKind::NoResponders => Failure::NoResponders,
        _ => Failure::Library(err.to_string()),
    }
}

fn read(message: &Message) -> Result<Value, Failure> {
    let answer: Value = serde_json::from_slice(&message.payload).unwrap_or_default();
    match &answer["error"] {
        Value::Null => Ok(answer),
        error => Err(Failure::Refused {
            code: error["err_code"].as_u64().unwrap_or_default(),
            description: error["description"].as_str().unwrap_or_default().to_owned(),
        }),
    }
}

/// Returns the inbox from a consumer's configuration. Fails unless the deliver policy is `all`, which NimsForest
/// requires.
fn inbox_of(config: &Value) -> Result<String, Failure> {
    let policies = ["all", "last", "new", "by_start_sequence", "by_start_time", "last_per_subject"];
    let number = policies.iter().position(|policy| config["deliver_policy"] == *policy).unwrap_or_default();
    if number != 0 {
        let says = "configuration requests deliver policy to be 0, but consumer's value is";
        return Err(Failure::Library(format!("{says} {number}")));
    }
    Ok(config["deliver_subject"].as_str().unwrap_or_default().to_owned())
}
