//! The code with which an application connects as a user, in each supported language. This module does no I/O.
//!
//! Every snippet sets what the libraries' defaults get wrong in production. A limited user receives no reply without its
//! inbox prefix. A client that pings every two minutes stays on a dead node for that long, and most give up reconnecting.

use std::path::Path;

use forest_core::signed_document::{ExternalClientSettings, ExternalNatsUser};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;

use super::connection::ConnectionDetails;

/// Seconds between a client's pings. It gives a server up after two of them without a response.
const PING_INTERVAL_SECONDS: u32 = 5;

/// A language for which there is a snippet.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub enum SnippetLanguage {
    Python,
    Javascript,
    Go,
    Rust,
}

/// A function `connect` in each language, which returns a client of the user.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ConnectionSnippets {
    /// Python, with `nats-py[nkeys]`.
    python: String,
    /// An ECMAScript module for Node.js, with `@nats-io/transport-node`.
    javascript: String,
    /// Go, with `github.com/nats-io/nats.go`.
    go: String,
    /// Rust, with `async-nats` and its `nkeys` feature.
    rust: String,
}

/// The secret with which a snippet logs in.
enum SnippetLogin<'a> {
    /// The path as a string literal.
    SeedFile(String),
    /// The user's name as a string literal, and the bare name of the environment variable with its password.
    Password(String, &'a str),
}

/// The values that a snippet contains, as string literals.
struct SnippetInputs<'a> {
    /// Comma-separated URLs.
    servers: String,
    /// The CA certificate, or `None` if operating systems trust the servers.
    ca_file: Option<String>,
    login: SnippetLogin<'a>,
    inbox: String,
}

impl ConnectionSnippets {
    /// Returns the code that connects as `user`. Without a seed here or a password, it expects the seed in `NAME.nk`.
    pub(super) fn new(
        connection: &ConnectionDetails,
        clients: &ExternalClientSettings,
        user: &ExternalNatsUser,
    ) -> Self {
        let login = match (&connection.key_file, user.spec.password_variable()) {
            (Some(path), _) => SnippetLogin::SeedFile(path_literal(path)),
            (None, Some(variable)) => SnippetLogin::Password(literal(user.name.as_str()), variable),
            (None, None) => SnippetLogin::SeedFile(literal(&format!("{}.nk", user.name))),
        };
        let inputs = SnippetInputs {
            servers: literal(connection.servers_for_code(clients)),
            ca_file: connection.ca_file.as_deref().map(path_literal),
            login,
            inbox: literal(user.inbox().as_str()),
        };
        Self {
            python: inputs.python(),
            javascript: inputs.javascript(),
            go: inputs.go(),
            rust: inputs.rust(),
        }
    }

    /// Renders the snippet in `language`, below a comment that names its library.
    pub(super) fn render(&self, language: SnippetLanguage) -> String {
        let (heading, code) = match language {
            SnippetLanguage::Python => ("# Python, with nats-py[nkeys]", &self.python),
            SnippetLanguage::Javascript => ("// Node.js, with @nats-io/transport-node", &self.javascript),
            SnippetLanguage::Go => ("// Go, with nats.go", &self.go),
            SnippetLanguage::Rust => ("// Rust, with async-nats", &self.rust),
        };
        format!("{heading}\n{}", code.trim_end())
    }
}

/// Returns `text` as a string literal, which is the same in all four languages.
fn literal(text: &str) -> String {
    json!(text).to_string()
}

fn path_literal(path: &Path) -> String {
    literal(&path.to_string_lossy())
}

impl SnippetInputs<'_> {
    fn python(&self) -> String {
        let Self { servers, ca_file, login, inbox } = self;
        let ca = ca_file.as_ref().map(|path| format!("cafile={path}")).unwrap_or_default();
        let (imports, login) = match login {
            SnippetLogin::SeedFile(path) => ("asyncio, ssl, nats", format!("nkeys_seed={path}")),
            SnippetLogin::Password(user, variable) => {
                ("asyncio, os, ssl, nats", format!("user={user}, password=os.environ[{}]", literal(variable)))
            }
        };
        format!(
            r#"import {imports}

# Otherwise asyncio waits 30 seconds for a dead server before the client can try another.
asyncio.constants.SSL_SHUTDOWN_TIMEOUT = 1

async def connect():
    return await nats.connect(
        {servers}.split(","),
        tls=ssl.create_default_context({ca}),
        {login},
        inbox_prefix={inbox},
        ping_interval={PING_INTERVAL_SECONDS}, max_outstanding_pings=2, max_reconnect_attempts=-1,
    )
"#
        )
    }

    fn javascript(&self) -> String {
        let Self { servers, ca_file, login, inbox } = self;
        let ca = ca_file.as_ref().map(|path| format!(" caFile: {path} ")).unwrap_or_default();
        let (imports, login) = match login {
            SnippetLogin::SeedFile(path) => (
                "import fs from \"node:fs\";\n",
                format!(
                    r#"authenticator: nats.nkeyAuthenticator(Buffer.from(fs.readFileSync({path}, "utf8").trim()))"#
                ),
            ),
            SnippetLogin::Password(user, variable) => {
                ("", format!("user: {user}, pass: process.env.{variable}"))
            }
        };
        format!(
            r#"{imports}import * as nats from "@nats-io/transport-node";

const connect = () => nats.connect({{
  servers: {servers}.split(","),
  tls: {{{ca}}},
  {login},
  inboxPrefix: {inbox},
  timeout: 3000, pingInterval: {PING_INTERVAL_SECONDS}000, maxPingOut: 2, maxReconnectAttempts: -1,
}});
"#
        )
    }

    fn go(&self) -> String {
        let Self { servers, ca_file, login, inbox } = self;
        let ca = ca_file.as_ref().map(|path| format!(" nats.RootCAs({path}),")).unwrap_or_default();
        let login = match login {
            SnippetLogin::SeedFile(path) => format!(
                "login, err := nats.NkeyOptionFromSeed({path})\n    if err != nil {{\n        return nil, err\n    }}"
            ),
            SnippetLogin::Password(user, variable) => {
                format!("login := nats.UserInfo({user}, os.Getenv({}))", literal(variable))
            }
        };
        format!(
            r"func connect() (*nats.Conn, error) {{
    {login}
    return nats.Connect({servers},
        login,{ca}
        nats.CustomInboxPrefix({inbox}),
        nats.PingInterval({PING_INTERVAL_SECONDS}*time.Second), nats.MaxPingsOutstanding(2), nats.MaxReconnects(-1))
}}
"
        )
    }

    fn rust(&self) -> String {
        let Self { servers, ca_file, login, inbox } = self;
        let ca = ca_file.as_ref().map(|path| format!("\n        .add_root_certificates({path}.into())"));
        let ca = ca.unwrap_or_default();
        let login = match login {
            SnippetLogin::SeedFile(path) => {
                format!("with_nkey(std::fs::read_to_string({path})?.trim().to_owned())")
            }
            SnippetLogin::Password(user, variable) => {
                format!("with_user_and_password({user}.into(), std::env::var({})?)", literal(variable))
            }
        };
        format!(
            r"async fn connect() -> Result<async_nats::Client, async_nats::Error> {{
    let servers = {servers}.split(',').map(str::parse);
    let options = async_nats::ConnectOptions::{login}{ca}
        .custom_inbox_prefix({inbox})
        .ping_interval(std::time::Duration::from_secs({PING_INTERVAL_SECONDS}));
    Ok(options.connect(servers.collect::<Result<Vec<async_nats::ServerAddr>, _>>()?).await?)
}}
"
        )
    }
}
