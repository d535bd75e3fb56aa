use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};

use axum::extract::RawQuery;
use axum::routing::post;
use axum::{Json, Router};
use forest_basics::testing::{assert_json_includes, parse_losslessly, read_sample};

use super::*;

/// Text that Slack, Mattermost, Discord or Telegram would turn into a mention or a link.
const MARKUP: [&str; 9] = [
    "@channel",
    "@everyone",
    "<!here>",
    "<#123>",
    "~town-square",
    "[docs](canary)",
    "https://canary/path",
    "www.example.org",
    "example.org",
];

/// A chat service with Discord's limit.
struct Receiver {
    url: Secret,
    accepted: Arc<Mutex<Vec<Value>>>,
}

impl Receiver {
    /// Starts a receiver that responds with `status` to a request whose body contains `refused_word`.
    fn start(refused_word: &'static str, status: StatusCode) -> Self {
        let accepted = Arc::<Mutex<Vec<Value>>>::default();
        let messages = Arc::clone(&accepted);
        let receive = async move |Json(message): Json<Value>| {
            if message["text"].as_str().unwrap().encode_utf16().count() > 2000 {
                return StatusCode::BAD_REQUEST;
            }
            if message.to_string().contains(refused_word) {
                return status;
            }
            messages.lock().unwrap().push(message);
            StatusCode::OK
        };

        let listener = crate::listener::listen((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap()).into();
        tokio::spawn(axum::serve(listener, Router::new().route("/", post(receive))).into_future());
        Self { url, accepted }
    }

    /// Starts a receiver with the rules of Telegram, which knows only the chat 7. Its URL names `chat`.
    fn start_telegram(chat: u8) -> Self {
        let accepted = Arc::<Mutex<Vec<Value>>>::default();
        let messages = Arc::clone(&accepted);
        let receive = async move |RawQuery(query): RawQuery, Json(message): Json<Value>| {
            let refuse = |cause| (StatusCode::BAD_REQUEST, Json(json!({"ok": false, "description": cause})));
            if query.as_deref() != Some("chat_id=7") {
                return refuse("Bad Request: chat not found");
            }
            if message["text"].as_str().unwrap().encode_utf16().count() > 4096 {
                return refuse("Bad Request: message is too long");
            }
            messages.lock().unwrap().push(message);
            (StatusCode::OK, Json(json!({"ok": true})))
        };

        let listener = crate::listener::listen((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let url = format!("http://{}/bot1:canary/sendMessage?chat_id={chat}", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, Router::new().fallback(receive)).into_future());
        Self { url: url.into(), accepted }
    }

    /// Makes five attempts to send what is due in `ledger`, and returns the `key` of each accepted message.
    async fn receive(&self, ledger: &mut NotificationLedger, key: &str) -> Vec<String> {
        for _ in 0..5 {
            send_next(&self.url, &"grove".parse().unwrap(), ledger, |_, _| false).await;
        }
        self.accepted
            .lock()
            .unwrap()
            .iter()
            .map(|message| message[key].as_str().unwrap().to_owned())
            .collect()
    }
}

/// Returns a ledger with a pending problem for each id and text, which is both its message and its remedy.
fn ledger_with(problems: &[(&str, &str)]) -> NotificationLedger {
    let mut ledger = NotificationLedger::default();
    for &(id, text) in problems {
        let problem = ForestProblem {
            reason: Reason::ConsumerStuck.into(),
            nodes: Vec::new(),
            message: text.to_owned(),
            remedy: text.to_owned(),
        };
        ledger.store(id.to_owned(), problem, NotificationStage::Pending);
    }
    ledger
}

#[test]
fn problem_in_the_sample_ledger_is_sent_with_the_values_of_the_sample_notification() {
    let ledger: NotificationLedger = parse_losslessly(&read_sample("0.1/node/notifications.json"));
    let body =
        problem_body(ChatService::Slack, &"grove".parse().unwrap(), "sample", &ledger.problems["sample"]);

    let mut sample: Value = read_sample("0.1/wire/notification.json").parse().unwrap();
    // The wording is not part of the format.
    sample["text"] = body["text"].as_str().unwrap().into();
    assert_json_includes(&body, &sample);
}

#[tokio::test]
async fn long_message_is_shortened_to_what_the_receiver_accepts() {
    let mut ledger = ledger_with(&[("long", &"stream & ".repeat(1000))]);

    let texts = Receiver::start("unused", StatusCode::OK).receive(&mut ledger, "text").await;

    assert!(texts[0].contains(": stream &amp; ") && texts[0].contains("\nNext: stream"), "{texts:?}");
}

#[tokio::test]
async fn outside_text_becomes_neither_a_mention_nor_a_link() {
    for markup in MARKUP {
        let mut ledger = ledger_with(&[("markup", markup)]);

        let text = Receiver::start("unused", StatusCode::OK).receive(&mut ledger, "text").await.remove(0);

        // Only what can be a stream's name can be part of a remedy.
        let checked = if markup.contains(['.', '/']) { text.lines().next().unwrap() } else { &text };
        assert!(!checked.contains(markup), "{text}");
        let displayed = checked.replace('\u{200b}', "").replace("&lt;", "<").replace("&gt;", ">");
        assert!(displayed.contains(markup), "{text}");
    }
}

#[tokio::test]
async fn message_whose_text_is_refused_arrives_without_that_text() {
    for status in [StatusCode::BAD_REQUEST, StatusCode::FORBIDDEN] {
        let mut ledger = ledger_with(&[("a", "canary"), ("b", "harmless")]);

        let ids = Receiver::start("canary", status).receive(&mut ledger, "problem_id").await;

        assert_eq!(ids, ["a", "b"], "{status}");
    }
}

#[tokio::test]
async fn message_that_is_refused_in_every_form_blocks_no_other() {
    let mut ledger = ledger_with(&[("a-canary", "harmless"), ("b", "harmless")]);

    let ids = Receiver::start("canary", StatusCode::BAD_REQUEST).receive(&mut ledger, "problem_id").await;

    assert_eq!(ids, ["b"]);
}

#[tokio::test]
async fn message_outlasts_a_revoked_url_and_an_outage() {
    for status in [403, 404, 429, 503].map(|code| StatusCode::from_u16(code).unwrap()) {
        let mut ledger = ledger_with(&[("a", "details")]);
        Receiver::start("grove", status).receive(&mut ledger, "text").await;

        let texts = Receiver::start("unused", StatusCode::OK).receive(&mut ledger, "text").await;

        assert!(texts.concat().contains("details"), "{status}: {texts:?}");
    }
}

#[tokio::test]
async fn telegram_gets_plain_text_within_its_limit() {
    let mut ledger = ledger_with(&[("long", &"JOBS > a & b ".repeat(1000))]);

    let text = Receiver::start_telegram(7).receive(&mut ledger, "text").await.remove(0);

    assert!(
        text.contains(": JOBS > a & b ") && text.contains("\nNext: JOBS > a") && text.len() > 4000,
        "{text}"
    );
}

#[tokio::test]
async fn unknown_telegram_chat_is_named_and_loses_no_message() {
    let mut ledger = ledger_with(&[("a", "details")]);
    let wrong = Receiver::start_telegram(8);

    let result = send_next(&wrong.url, &"grove".parse().unwrap(), &mut ledger, |_, _| false).await;

    let message = result.unwrap().unwrap_err().message;
    assert!(message.contains("chat not found") && !message.contains("canary"), "{message}");
    assert!(Receiver::start_telegram(7).receive(&mut ledger, "text").await.concat().contains("details"));
}
