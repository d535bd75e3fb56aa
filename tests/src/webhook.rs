//! A webhook that, like Slack's, accepts only JSON with a `text`, of at most the length that Discord takes. It also counts heartbeats.

use std::net::TcpListener;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use serde_json::Value;
use tokio::runtime::Runtime;

/// The part of the webhook's URL that must stay secret.
pub const SECRET_PATH: &str = "/services/canary-webhook-token";
const MAX_TEXT_LEN: usize = 2000;

/// The requests that a webhook has received.
#[derive(Debug, Default)]
pub struct WebhookState {
    /// The accepted messages, in order.
    pub messages: Vec<Value>,
    /// Number of heartbeats.
    pub heartbeats: usize,
    /// Number of further messages that are refused with HTTP 503.
    pub refusals: usize,
}

/// A running webhook. It stops on drop.
pub struct WebhookReceiver {
    /// The value for `notify.url`.
    pub url: String,
    /// The value for `notify.heartbeat_url`.
    pub heartbeat_url: String,
    state: Arc<Mutex<WebhookState>>,
    _runtime: Runtime,
}

impl WebhookReceiver {
    /// Serves both URLs on `listener`.
    ///
    /// # Panics
    /// Panics if the listener cannot be used.
    #[must_use]
    pub fn start(listener: TcpListener) -> Self {
        let address = listener.local_addr().expect("the listener has no address");
        let state = Arc::<Mutex<WebhookState>>::default();
        let for_messages = Arc::clone(&state);
        let for_heartbeats = Arc::clone(&state);
        let app = Router::new()
            .route(
                SECRET_PATH,
                post(async move |Json(message): Json<Value>| lock(&for_messages).receive(message)),
            )
            .route("/heartbeat", get(async move || lock(&for_heartbeats).heartbeats += 1));
        listener.set_nonblocking(true).expect("failed to configure the listener");
        let runtime = Runtime::new().expect("failed to create a tokio runtime");
        runtime.spawn(async { axum::serve(tokio::net::TcpListener::from_std(listener)?, app).await });
        Self {
            url: format!("http://{address}{SECRET_PATH}"),
            heartbeat_url: format!("http://{address}/heartbeat"),
            state,
            _runtime: runtime,
        }
    }

    /// Returns the state. No request is answered while the guard exists.
    pub fn state(&self) -> MutexGuard<'_, WebhookState> {
        lock(&self.state)
    }

    /// Returns each accepted message as `STATUS PROBLEM_ID`.
    #[must_use]
    pub fn summary(&self) -> Vec<String> {
        let summarize = |message: &Value| {
            ["status", "problem_id"].map(|key| message[key].as_str().unwrap_or_default()).join(" ")
        };
        self.state().messages.iter().map(summarize).collect()
    }
}

impl WebhookState {
    fn receive(&mut self, message: Value) -> StatusCode {
        if message["text"].as_str().is_none_or(|text| text.encode_utf16().count() > MAX_TEXT_LEN) {
            return StatusCode::BAD_REQUEST;
        }
        if self.refusals > 0 {
            self.refusals -= 1;
            return StatusCode::SERVICE_UNAVAILABLE;
        }
        self.messages.push(message);
        StatusCode::OK
    }
}

fn lock(state: &Mutex<WebhookState>) -> MutexGuard<'_, WebhookState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}
