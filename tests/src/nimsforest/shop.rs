//! The files of an application that takes payments as signed webhooks, and answers Telegram chats with a nim named
//! `chat`. Only the fake NimsForest can answer a chat, because the real one needs an AI service and Telegram.

use std::fs;
use std::path::Path;

use aws_lc_rs::hmac;
use serde_json::json;

use super::feed::CUSTOMER_PREFIX;
use crate::anthropic::CURRENT_MODEL;
use crate::pebble::PebbleServer;

/// The key with which payments are signed.
const SECRET: &str = "webhook-signing-key";

const FOREST_YAML: &str = r#"sources:
  shop: { type: http_webhook, path: /shop, publishes: river.shop, secret: "${SHOP_SECRET}" }
  telegram: { type: telegram, path: /telegram/3f9a1c0be47d52a8b6c1d09e7f3a5b24, publishes: river.telegram, bot_token: unused }
trees:
  shop: { watches: river.shop, publishes: payment.completed, script: body.lua }
  chat-parser: { watches: river.telegram, publishes: song.incoming, script: body.lua }
nims:
  chat: { subscribes: song.incoming, publishes: song.answer, prompt: chat.md }
treehouses:
  reply: { subscribes: song.answer, publishes: song.telegram.reply, script: reply.lua }
songbirds:
  telegram: { type: telegram, listens: "song.telegram.>", bot_token: unused }
"#;

/// The variables that the application needs on a public port. Unlike in the guide, the agent then listens on all
/// addresses, so only the firewalls keep its plain port closed.
pub const VARIABLES: [(&str, &str); 3] =
    [("NIMSFOREST_WEBHOOK_ADDR", "[::]:8081"), ("SHOP_SECRET", SECRET), ("ANTHROPIC_MODEL", CURRENT_MODEL)];

/// The part of a spec that deploys the files in the directory `shop`.
pub const ENGINE_KEYS: &str = "engine: { kind: nimsforest, files: [shop/forest.yaml], env: [NIMSFOREST_WEBHOOK_ADDR, SHOP_SECRET, ANTHROPIC_MODEL] }";

/// The field of the nim's input that names the chat.
pub const CHAT_FIELD: &str = "message.chat.id";

/// The DNS zone of [`HOSTNAME`].
pub const ZONE: &str = "example.org";
/// The name for which the HTTPS port has a certificate.
pub const HOSTNAME: &str = "hooks.example.org";

/// The script of both trees, which is in the file `body.lua`.
pub const SCRIPT: &str = "function process(input)\n  if input.body.slow then os.execute(\"sleep 0.1\") end\n  return input.body\nend\n";
const REPLY_SCRIPT: &str =
    "function process(input)\n  return { platform = \"telegram\", text = input.response }\nend\n";

/// Harmless lines of each kind that the agent looks for in NimsForest's log. Those that only inform come last.
const SENDERS_LINES: [&str; 7] = [
    "⚠️  Failed to start runtime forest: canary",
    "[Forest] Warning: canary",
    "[WebhookServer] Server error: canary",
    "[API] Server error: canary",
    "[ERR] Filestore [canary] Critical write error",
    "[River] Failed to unmarshal canary",
    "[Tree:shop] Error in process(): canary",
];

/// Returns the bodies of webhooks that make the fake NimsForest log a sender's text, which contains `canary`.
#[must_use]
pub fn bodies_that_write_to_the_log() -> [String; 7] {
    SENDERS_LINES.map(|line| json!({"fake_log_line": line}).to_string())
}

/// The body of a webhook, the path that it is posted to, and its headers besides the signature.
#[derive(Debug, Clone)]
pub struct Webhook {
    pub(super) path: &'static str,
    pub(super) body: String,
    pub(super) headers: Vec<(&'static str, String)>,
}

impl Webhook {
    /// Returns a webhook with any body.
    #[must_use]
    pub fn new(path: &'static str, body: &str) -> Self {
        Self { path, body: body.to_owned(), headers: Vec::new() }
    }

    /// Returns the same webhook for another path.
    #[must_use]
    pub fn with_path(self, path: &'static str) -> Self {
        Self { path, ..self }
    }

    /// Adds a header. `x-signature-256` takes the place of the right signature.
    #[must_use]
    pub fn with_header(mut self, name: &'static str, value: &str) -> Self {
        self.headers.push((name, value.to_owned()));
        self
    }

    /// Returns the payment with this number.
    #[must_use]
    pub fn payment(number: u64) -> Self {
        let body =
            json!({"customer_id": format!("{CUSTOMER_PREFIX}{number}"), "amount": 25, "currency": "eur"});
        Self::new("/shop", &body.to_string())
    }

    /// Returns the payment with this number, for which the tree needs a tenth of a second.
    #[must_use]
    pub fn slow_payment(number: u64) -> Self {
        Self::new("/shop", &Self::payment(number).body.replacen('{', r#"{"slow":true,"#, 1))
    }

    /// Returns the payment with this number, which is longer by `bytes`.
    #[must_use]
    pub fn padded_payment(number: u64, bytes: usize) -> Self {
        let start = format!(r#"{{"note":"{}","#, "x".repeat(bytes));
        Self::new("/shop", &Self::payment(number).body.replacen('{', &start, 1))
    }

    /// Returns a Telegram update. In its `text`, `DELAY=SECONDS` slows the fake's nim down, `SEND_DELAY=SECONDS` slows
    /// its songbird down, and `HANG` makes the nim hang.
    #[must_use]
    pub fn chat(chat_id: u64, text: &str) -> Self {
        let message = json!({"message_id": 1, "chat": {"id": chat_id, "type": "private"}, "text": text});
        Self::new(
            "/telegram/3f9a1c0be47d52a8b6c1d09e7f3a5b24",
            &json!({"update_id": chat_id, "message": message}).to_string(),
        )
    }

    /// Returns the value of the header `X-Signature-256`.
    pub(super) fn signature(&self) -> String {
        let key = hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes());
        format!("sha256={}", const_hex::encode(hmac::sign(&key, self.body.as_bytes())))
    }
}

/// Writes `forest.yaml` and the files that it names to `dir`.
///
/// # Panics
/// Panics if a file cannot be written.
pub fn write_files(dir: &Path) {
    fs::create_dir_all(dir).expect("failed to create the application's directory");
    for (name, text) in [
        ("forest.yaml", FOREST_YAML),
        ("body.lua", SCRIPT),
        ("reply.lua", REPLY_SCRIPT),
        ("chat.md", "Answer briefly.\n"),
    ] {
        fs::write(dir.join(name), text).expect("failed to write a file of the application");
    }
}

/// Returns the keys of a spec that deploy the files in the directory `shop`, and open port 443 with the certificate of an
/// [`ExternalCa`](crate::certificate::ExternalCa).
#[must_use]
pub fn spec_keys() -> String {
    let certificate = crate::certificate::CERTIFICATE_KEYS;
    format!(
        "ports: {{ webhooks: {{ port: 8081, tls_port: 443, from: [any] }} }}\n\
         {ENGINE_KEYS}\n\
         clients: {{ hostnames: [{HOSTNAME}], {certificate} }}"
    )
}

/// Returns the `keys` of a spec, in which the nim has this number of `copies` if they contain [`ENGINE_KEYS`].
#[must_use]
pub fn with_copies(keys: &str, copies: usize) -> String {
    let files = "files: [shop/forest.yaml],";
    let nims = format!("{files} nims: {{ chat: {{ copies: {copies}, order_by: {CHAT_FIELD} }} }},");
    keys.replace(files, if copies > 1 { &nims } else { files })
}

/// Returns the keys of a spec that open port 443 with certificates from `pebble`.
#[must_use]
pub fn automatic_https_keys(pebble: &PebbleServer) -> String {
    format!(
        "ports: {{ webhooks: {{ port: 8081, tls_port: 443, from: [any], certificate: auto }} }}\n\
         clients: {{ hostnames: [{HOSTNAME}] }}\n\
         {}",
        pebble.spec_section()
    )
}
