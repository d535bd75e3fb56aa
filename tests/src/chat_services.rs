//! The HTTPS APIs of Anthropic and Telegram, as far as a bot needs them, on their own host in the simulated cloud.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::extract::{RawQuery, State};
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use axum::{Json, Router};
use serde_json::{Value, json};
use url::Url;

use crate::anthropic::FakeAnthropic;
use crate::cloud::SimulatedCloud;
use crate::tls_front::TlsFront;

/// The only API key that Anthropic accepts.
pub const API_KEY: &str = "sk-ant-canary";
/// The token of the only bot that Telegram has.
pub const BOT_TOKEN: &str = "123456:canary-token";
/// The chat of the bot's owner.
pub const OWNER_CHAT: &str = "424242";
/// A question with this word takes three seconds. Any other number works too.
pub const SLOW_WORD: &str = "DELAY=3";

const HOSTNAMES: [&str; 2] = ["api.anthropic.com", "api.telegram.org"];
const WEBHOOK_PORTS: [u16; 4] = [443, 80, 88, 8443];
const MAX_MESSAGE_CHARS: usize = 4096;

/// The bot's calls of Telegram.
#[derive(Debug, Default)]
pub struct ChatServicesState {
    /// The URL that `setWebhook` has registered.
    pub webhook: Option<Url>,
    /// The chat and the text of each accepted `sendMessage`, except those to [`OWNER_CHAT`].
    pub replies: Vec<(String, String)>,
    /// The texts of those.
    pub alerts: Vec<String>,
    /// The prompts that the model has received.
    pub prompts: Vec<String>,
    /// The status with which Anthropic fails every request.
    pub ai_status: Option<u16>,
    /// Whether Telegram closes every connection without a response.
    pub is_telegram_down: bool,
    model: FakeAnthropic,
}

type SharedState = Arc<Mutex<ChatServicesState>>;
type ApiResponse = (StatusCode, Json<Value>);

/// The running services. They stop on drop.
pub struct ChatServices {
    /// Their HTTPS port.
    pub front: TlsFront,
    state: SharedState,
}

impl ChatServices {
    /// Starts the services, and gives them their real names in the cloud's DNS.
    ///
    /// # Panics
    /// Panics without root.
    #[must_use]
    pub fn start(cloud: &SimulatedCloud) -> Self {
        Self::start_behind(|server| TlsFront::start(cloud, &HOSTNAMES, server))
    }

    /// Starts the services for programs whose `HTTPS_PROXY` is the address of `proxy`.
    #[must_use]
    pub fn start_as_proxy(proxy: TcpListener) -> Self {
        Self::start_behind(|server| TlsFront::start_as_proxy(proxy, &HOSTNAMES, server))
    }

    fn start_behind(start_front: impl FnOnce(SocketAddr) -> TlsFront) -> Self {
        let state = SharedState::default();
        let app = Router::new()
            .route("/v1/messages", post(create_message))
            .route(&format!("/bot{BOT_TOKEN}/setWebhook"), post(set_webhook))
            .route(&format!("/bot{BOT_TOKEN}/sendMessage"), post(send_message))
            .with_state(Arc::clone(&state));

        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("failed to listen");
        listener.set_nonblocking(true).expect("failed to configure the listener");
        let front = start_front(listener.local_addr().expect("the listener has no address"));
        front.runtime.spawn(async { axum::serve(tokio::net::TcpListener::from_std(listener)?, app).await });
        Self { front, state }
    }

    /// Makes the running machines of `cloud` trust the services, as real ones do from the start.
    ///
    /// # Panics
    /// Panics if the root cannot be copied.
    pub fn install_root(&self, cloud: &SimulatedCloud) {
        cloud.for_each_machine(|machine| {
            let path = machine.disk_dir().join("etc/ssl/certs/chat-services.pem");
            std::fs::copy(&self.front.ca_file, path).expect("failed to copy the root certificate");
        });
    }

    /// Returns the state. No request is answered while the guard exists.
    pub fn state(&self) -> MutexGuard<'_, ChatServicesState> {
        lock(&self.state)
    }
}

/// Answers with `answer for CHAT`. If a line of the prompt is JSON, the answer is that object with this text. Otherwise
/// it is plain text, and the prompt names the chat as `#CHAT`.
#[expect(clippy::disallowed_methods, reason = "the delay imitates a model")]
async fn create_message(
    State(state): State<SharedState>,
    headers: HeaderMap,
    Json(request): Json<Value>,
) -> ApiResponse {
    if headers.get("x-api-key").is_none_or(|key| key != API_KEY) {
        let error = json!({"type": "authentication_error", "message": "invalid x-api-key"});
        return (StatusCode::UNAUTHORIZED, Json(json!({"type": "error", "error": error})));
    }

    if let Some(Ok(status)) = lock(&state).ai_status.map(StatusCode::from_u16) {
        return (status, Json(json!({"type": "error", "error": {"type": "overloaded_error"}})));
    }

    let prompt = request["messages"][0]["content"].as_str().unwrap_or_default();
    let seconds = prompt.split_whitespace().find_map(|word| word.strip_prefix("DELAY=")?.parse().ok());
    tokio::time::sleep(Duration::from_secs_f64(seconds.unwrap_or(0.0))).await;

    lock(&state).prompts.push(prompt.to_owned());
    let template: Option<Value> = prompt.lines().rev().find_map(|line| line.parse().ok());
    let named_chat = prompt.split_whitespace().find_map(|word| word.strip_prefix('#'));
    let mut reply = template.clone().unwrap_or(json!({"chat_id": named_chat}));
    let text = format!("answer for {}", reply["chat_id"].as_str().unwrap_or_default());
    reply["text"] = text.clone().into();

    match lock(&state).model.answer(request["model"].as_str().unwrap_or_default(), &reply) {
        Ok(json) => {
            let text = if template.is_some() { json } else { text };
            (StatusCode::OK, Json(json!({"type": "message", "content": [{"type": "text", "text": text}]})))
        }
        Err(body) => (StatusCode::NOT_FOUND, Json(body)),
    }
}

async fn set_webhook(State(state): State<SharedState>, form: String) -> ApiResponse {
    let url = url::form_urlencoded::parse(form.as_bytes()).find(|(name, _)| name == "url");
    let url = url.and_then(|(_, value)| Url::parse(&value).ok()).filter(|url| url.scheme() == "https");
    let Some(url) = url.filter(|url| WEBHOOK_PORTS.contains(&url.port().unwrap_or(443))) else {
        return bad_request("bad webhook");
    };

    lock(&state).webhook = Some(url);
    (StatusCode::OK, Json(json!({"ok": true, "result": true, "description": "Webhook was set"})))
}

/// Takes each parameter from the query, or else from the body.
async fn send_message(
    State(state): State<SharedState>,
    RawQuery(query): RawQuery,
    Json(request): Json<Value>,
) -> ApiResponse {
    if lock(&state).is_telegram_down {
        // Unwinding ends the connection's task.
        std::panic::resume_unwind(Box::new(()));
    }

    let query = query.unwrap_or_default();
    let [chat, text] = ["chat_id", "text"].map(|key| {
        match url::form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name == key) {
            Some((_, value)) => value.into_owned(),
            None => request[key].as_str().unwrap_or_default().to_owned(),
        }
    });
    if chat.parse::<i64>().is_err() {
        return bad_request("chat not found");
    }
    if !(1..=MAX_MESSAGE_CHARS).contains(&text.chars().count()) {
        return bad_request("the message is empty or too long");
    }

    if chat == OWNER_CHAT {
        lock(&state).alerts.push(text);
    } else {
        lock(&state).replies.push((chat, text));
    }
    (StatusCode::OK, Json(json!({"ok": true})))
}

fn bad_request(description: &str) -> ApiResponse {
    (StatusCode::BAD_REQUEST, Json(json!({"ok": false, "error_code": 400, "description": description})))
}

fn lock(state: &SharedState) -> MutexGuard<'_, ChatServicesState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}
