//! Finds out whether nats-server works with the operator's options, before any real server gets them.
//!
//! `nats-server -t` only parses them, so the server is also started, and stopped once it is ready. The options may come
//! from an unconfirmed spec. For that start they lose every path and address, so the server writes only to a
//! scratch directory, and connects only to a port that is held here.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use std::{fs, io};

use forest_basics::secret::Secret;
use serde_json::{Map, Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use crate::nats::account::DEFAULT_ACCOUNT;
use crate::spec::server_config::{
    ConfiguredServer, LAME_DUCK_DEFAULTS, ResolvedServerOptions, describe_rejection,
};

/// Maximum time for the checks of one server, which take a tenth of a second on a healthy machine.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(20);
const READY_LINE: &str = "Server is ready";
/// The texts that precede the cause when a server exits, before and after it has set up its log.
const ERROR_PREFIXES: [&str; 2] = ["nats-server: ", "[FTL] "];
/// The options whose values are only names and subjects, whatever they look like.
const INERT_OPTIONS: [&str; 4] = ["mappings", "server_metadata", "server_tags", "jetstream.key"];
/// The parts of the name of an option that opens a port, a file or a connection.
const EFFECTIVE_WORDS: [&str; 11] = [
    "port",
    "file",
    "dir",
    "store",
    "ocsp",
    "creds",
    "credentials",
    "certs",
    "certificates",
    "proxy",
    "proxies",
];

/// The reason why options are not known to work.
#[derive(Debug, thiserror::Error)]
pub enum ServerTrialError {
    /// The server has named this cause, which contains no secret.
    #[error("nats-server rejects the server options: {0}")]
    Rejected(String),
    /// The server gave no verdict, for example because it is for another platform.
    #[error(transparent)]
    Unavailable(#[from] io::Error),
}

/// Tries `options`, which contain the `secrets`, with `binary` as each of a node's servers. `scratch` is an empty directory
/// that only this user can read.
///
/// # Errors
/// Returns the first failure.
pub async fn try_options(
    binary: &Path,
    options: &ResolvedServerOptions,
    secrets: &[Secret],
    scratch: &Path,
) -> Result<(), ServerTrialError> {
    let binary = &std::path::absolute(binary)?;
    let try_server = async |server: ConfiguredServer| {
        let dir = scratch.join(format!("{server:?}"));
        fs::create_dir(&dir)?;
        let trial = Trial { binary, dir: &dir, secrets };
        let options = options.for_server(server);
        trial.run(&["-t"], &options).await?;

        if options.names().all(|name| name == "accounts") {
            return Ok(());
        }
        let silent = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        trial.run(&[], &confine(&options, server, silent.local_addr()?)).await
    };
    let all = async {
        use ConfiguredServer::{Engine, Ingress, Witness};
        tokio::try_join!(try_server(Engine), try_server(Ingress), try_server(Witness)).map(drop)
    };
    timeout(TRIAL_TIMEOUT, all).await.map_err(io::Error::from)?
}

struct Trial<'a> {
    binary: &'a Path,
    dir: &'a Path,
    secrets: &'a [Secret],
}

impl Trial<'_> {
    /// Runs the server until it is ready or exits.
    async fn run(&self, flags: &[&str], options: &ResolvedServerOptions) -> Result<(), ServerTrialError> {
        let text = options.to_config_file();
        fs::write(self.dir.join("trial.conf"), &text)?;
        let mut command = Command::new(self.binary);
        command.args(flags).args(["-c", "trial.conf"]).current_dir(self.dir).env_clear().kill_on_drop(true);
        let mut server = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;

        let mut log = String::new();
        let mut lines =
            BufReader::new(server.stderr.take().ok_or(io::Error::other("it has no output"))?).lines();
        while let Some(line) = lines.next_line().await? {
            if line.ends_with(READY_LINE) {
                return Ok(server.kill().await?);
            }
            log = log + &line + "\n";
        }

        let status = server.wait().await?;
        if status.success() {
            return Ok(());
        }
        let cause = ERROR_PREFIXES.iter().find_map(|prefix| log.split_once(prefix));
        let (_, cause) = cause.ok_or_else(|| io::Error::other(format!("it ended with {status}")))?;
        Err(ServerTrialError::Rejected(describe_rejection(cause, &text, self.secrets.iter())))
    }
}

/// Returns the options with which `server` is started: those of `options` that reach nothing outside its directory, and
/// the agent's own that they depend on. Every connection goes to `silent`.
fn confine(
    options: &ResolvedServerOptions,
    server: ConfiguredServer,
    silent: SocketAddr,
) -> ResolvedServerOptions {
    let mut confined = ResolvedServerOptions::default();
    if server == ConfiguredServer::Engine {
        for (name, value) in LAME_DUCK_DEFAULTS {
            confined.set(name, value);
        }
    }
    for name in options.names() {
        let Some(value) = options.get(name) else { continue };
        let value = match name {
            "accounts" => None,
            "leafnodes.remotes" => Some(confine_remotes(value, silent)),
            _ if INERT_OPTIONS.contains(&name) => Some(value.clone()),
            _ => keep_harmless(name, value),
        };
        if let Some(value) = value {
            confined.set(name, value);
        }
    }

    // Parsing has checked the contents of the accounts, and a remote needs only their names.
    let declared = options.get("accounts").and_then(Value::as_object).into_iter().flat_map(Map::keys);
    let accounts = declared.map(String::as_str).chain([DEFAULT_ACCOUNT]);
    confined.set("accounts", accounts.map(|name| (name, json!({}))).collect::<Value>());

    let any_port = format!("{}:-1", Ipv4Addr::LOCALHOST);
    for name in ["listen", "cluster.listen"] {
        confined.set(name, any_port.as_str());
    }
    confined.set("cluster.name", "trial");
    confined.set("cluster.routes", json!([format!("nats://{silent}")]));
    if server != ConfiguredServer::Ingress {
        confined.set("jetstream.store_dir", ".");
    }
    // A server checks the options of a listener only if it has a port.
    for block in ["websocket", "mqtt"] {
        if !options.lines(Some(block)).is_empty() {
            confined.set(&format!("{block}.listen"), any_port.as_str());
        }
    }
    if confined.get("websocket.listen").is_some() {
        confined.set("websocket.no_tls", true);
    }
    confined
}

/// Returns the `value` of the option `name` without the parts that could name a file or a host.
fn keep_harmless(name: &str, value: &Value) -> Option<Value> {
    if name.to_lowercase().split(['.', '_']).any(|word| EFFECTIVE_WORDS.contains(&word)) {
        return None;
    }
    match value {
        Value::String(text) if text.contains(['/', ':']) || text.starts_with('.') => None,
        Value::Array(items) => Some(items.iter().filter_map(|item| keep_harmless(name, item)).collect()),
        Value::Object(entries) => {
            let kept =
                entries.iter().filter_map(|(key, value)| Some((key.clone(), keep_harmless(key, value)?)));
            Some(Map::from_iter(kept).into())
        }
        _ => Some(value.clone()),
    }
}

/// Returns the leaf node `remotes` with URLs that keep their schemes, and lead to `silent`. Different ones stay different.
fn confine_remotes(remotes: &Value, silent: SocketAddr) -> Value {
    let mut known_urls = Vec::new();
    let mut confine_url = |url: &Value| {
        let url = url.as_str().unwrap_or_default().to_owned();
        let number = known_urls.iter().position(|known| *known == url).unwrap_or(known_urls.len());
        let scheme = ["tls", "ws", "wss"].into_iter().find(|scheme| url.starts_with(&format!("{scheme}://")));
        let confined = format!("{}://{silent}/{number}", scheme.unwrap_or("nats"));
        known_urls.push(url);
        confined
    };

    let mut confined = Vec::new();
    for remote in remotes.as_array().into_iter().flatten().filter_map(Value::as_object) {
        let mut kept = Map::new();
        for (key, value) in remote {
            let value = match value {
                _ if !["url", "urls"].contains(&key.to_lowercase().as_str()) => keep_harmless(key, value),
                Value::Array(urls) => Some(urls.iter().map(&mut confine_url).collect()),
                url => Some(confine_url(url).into()),
            };
            kept.extend(value.map(|value| (key.clone(), value)));
        }
        confined.push(kept);
    }
    confined.into()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::spec::ForestSpec;

    #[test]
    fn started_server_gets_no_path_and_no_address_of_the_spec() {
        let spec = ForestSpec::parse(
            "name: grove
server:
  pid_file: canary
  ports_file_dir: /canary
  prof_port: 4711
  max_payload: 2MB
  ocsp: { mode: always, url: 'http://canary.example' }
  ocsp_cache: { local_store: canary }
  a_later_option: { path: ../canary, hosts: ['canary.example:80'] }
  leafnodes:
    remotes:
      - { URLS: ['wss://canary.example/a', canary.example], credentials: canary, hub: true }
      - { url: 'tls://canary.example', tls: { ca_file: canary }, proxy: { url: canary } }",
        );
        let options = ResolvedServerOptions::new(&spec.unwrap().server, &BTreeMap::new()).unwrap();

        for server in [ConfiguredServer::Engine, ConfiguredServer::Ingress] {
            let text =
                confine(&options.for_server(server), server, ([127, 0, 0, 1], 9).into()).to_config_file();

            assert!(!text.contains("canary") && !text.contains("4711"), "{text}");
            assert!(
                ["wss://127.0.0.1:9/0", "hub", "max_payload"].iter().all(|it| text.contains(it)),
                "{text}"
            );
        }
    }
}
