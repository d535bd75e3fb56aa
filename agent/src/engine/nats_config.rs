//! nats-server's configuration. Pure: values in, and a text only when it is written.
//!
//! Every string is quoted so that no value can end its string, whatever a path is made of: printable ASCII stands
//! for itself, every other byte, quotes and backslashes among them, as an escape that both quotes and reads back
//! as that byte. nats-server expands `$` only outside of quotes.

use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use forest_core::secret::Secret;
use forest_core::secrets::{Credentials, InboxPrefix, Subject, User};

use crate::engine::certificate::Tls;
use crate::engine::nats_server::DOOR;
use crate::jetstream::api::{TAG, node_tag};
use crate::node::Limits;

/// What the configuration is made of.
#[derive(Debug, Clone, Copy)]
pub struct NatsConfig<'a> {
    pub name: &'a str,
    pub role: Role<'a>,
    /// Where clients connect.
    pub client: SocketAddr,
    /// JetStream's directory; nats-server makes `jetstream` in it.
    pub store_dir: &'a Path,
    pub limits: Limits,
    /// The cluster; `None`: a standalone server.
    pub cluster: Option<Cluster<'a>>,
}

/// What a server is to the forest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role<'a> {
    /// A node's engine, tagged as a place for streams.
    Engine {
        monitor: SocketAddr,
        /// Is it a place for streams? One that leaves has no tag any more, and gets no new ones.
        takes_streams: bool,
        /// Does it read a `cluster::door`'s file?
        has_door: bool,
    },
    /// A vote in the meta group, and no place for streams.
    Witness,
    /// No JetStream at all: it carries orders.
    Companion,
    /// No JetStream either: it takes clients from outside, these alone, and shows them this certificate.
    Front { users: &'a [User], tls: &'a Tls },
}

/// By what a server dials.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Dial<'a> {
    /// User and password.
    pub credentials: &'a Credentials,
    /// Ends the URL: another one makes it another URL.
    pub mark: &'static str,
}

/// How a server is part of its cluster.
#[derive(Debug, Clone, Copy)]
pub struct Cluster<'a> {
    /// The cluster's name: the forest's.
    pub name: &'a str,
    /// Where routes come in.
    pub listen: SocketAddr,
    /// The address that others are told.
    pub advertise: SocketAddr,
    /// Where the servers of the forest take routes, this one's own address too.
    pub routes: &'a [SocketAddr],
    /// How many voters it is to expect at least, should its store be empty: as many as it lists URLs.
    pub expects: usize,
    /// By what it takes routes; `None`: it takes anybody, as NimsForest does.
    pub route: Option<&'a Credentials>,
    /// By what it dials them, each of these in turn; none: as nobody.
    pub dial: &'a [Dial<'a>],
    /// The user of the system account.
    pub sys: &'a Credentials,
    /// By what it encrypts its routes; `None`: it does not.
    pub tls: Option<&'a Tls>,
}

/// What a server reads. Its routes stand apart, for it treats them one by one. It holds passwords, and has no `Debug`.
#[derive(Clone, PartialEq, Eq)]
pub struct Config {
    /// All but the routes: what is before them, and behind them.
    pub(crate) rest: (String, String),
    /// In their order.
    pub routes: Vec<Route>,
}

#[derive(Clone, PartialEq, Eq)]
pub struct Route {
    pub to: SocketAddr,
    /// Its URL, with user and password.
    pub url: String,
}

impl Config {
    /// As it is written.
    pub fn text(&self) -> String {
        let (before, after) = &self.rest;
        let route = |route: &Route| format!("    {}\n", quote(route.url.as_bytes()));
        [before.clone(), self.routes.iter().map(route).collect(), after.clone()].concat()
    }

    /// The same without the routes.
    pub fn rest(&self) -> String {
        [&*self.rest.0, &self.rest.1].concat()
    }
}

/// A text without any routes.
impl From<String> for Config {
    fn from(text: String) -> Self {
        Self { rest: (text, String::new()), routes: Vec::new() }
    }
}

impl NatsConfig<'_> {
    /// The configuration; the same for the same values.
    pub fn render(&self) -> Config {
        let mut text = Text::default();
        text.comment("written by forest-agent; changes are overwritten");
        text.value("server_name", &quote(self.name.as_bytes()));
        text.value("listen", &quote(self.client.to_string().as_bytes()));
        if let Role::Engine { monitor, takes_streams, has_door } = self.role {
            if has_door {
                text.line(&format!("include {}", quote(DOOR.as_bytes())));
            }
            text.value("http", &quote(monitor.to_string().as_bytes()));
            let tag = if takes_streams { quote(node_tag(self.name).as_bytes()) } else { String::new() };
            text.value("server_tags", &format!("[{tag}]"));
            text.value("lame_duck_duration", "\"30s\"");
            text.value("lame_duck_grace_period", "\"3s\"");
        }
        if matches!(self.role, Role::Engine { .. } | Role::Witness) {
            text.block("jetstream", |block| {
                block.value("store_dir", &quote(self.store_dir.as_os_str().as_bytes()));
                block.value("max_memory_store", &self.limits.max_memory.to_string());
                block.value("max_file_store", &self.limits.max_file.to_string());
                // NimsForest has no tags: beside it, streams would find no place.
                if self.cluster.is_some_and(|cluster| cluster.route.is_some()) {
                    block.value("unique_tag", &quote(TAG.as_bytes()));
                }
            });
        }
        if let Some(cluster) = &self.cluster {
            let is_front = if let Role::Front { users, tls } = self.role {
                outside(&mut text, users, tls);
                true
            } else {
                let sys = format!("[{{{}}}]", user(cluster.sys));
                text.block("accounts", |block| block.block("\"$SYS\"", |block| block.value("users", &sys)));
                false
            };
            text.block("cluster", |block| {
                if is_front {
                    // Whoever is a client of the others could not come in here, nor its own clients there.
                    block.value("no_advertise", "true");
                }
                cluster.render(block, self.client.ip());
            });
        }
        let after = text.text.split_off(text.routes.unwrap_or(text.text.len()));
        let routes = self.cluster.iter().flat_map(Cluster::routes).collect();
        Config { rest: (text.text, after), routes }
    }
}

impl Cluster<'_> {
    fn render(&self, block: &mut Text, client: IpAddr) {
        block.value("name", &quote(self.name.as_bytes()));
        block.value("listen", &quote(self.listen.to_string().as_bytes()));
        block.value("advertise", &quote(self.advertise.to_string().as_bytes()));
        if let Some(route) = self.route {
            block.value("authorization", &format!("{{{}, timeout: 2}}", user(route)));
        } else if client.is_loopback() && !self.advertise.ip().is_loopback() {
            // NimsForest's clients would be told of it, take it for their own host, and go to whatever listens there.
            block.value("no_advertise", "true");
        }
        if let Some(tls) = self.tls {
            block.block("tls", |block| tls_files(block, tls));
        }
        block.line("routes: [");
        block.routes = Some(block.text.len());
        block.line("]");
    }

    fn routes(&self) -> Vec<Route> {
        let urls = |to: &SocketAddr| {
            let url = |Dial { credentials: Credentials { user, password }, mark }: &Dial<'_>| {
                format!("nats://{user}:{}@{to}{mark}", password.expose())
            };
            let urls = if self.dial.is_empty() {
                vec![format!("nats://{to}")]
            } else {
                self.dial.iter().map(url).collect()
            };
            urls.into_iter().map(|url| Route { to: *to, url }).collect::<Vec<_>>()
        };
        let mut routes: Vec<_> = self.routes.iter().flat_map(urls).collect();
        // Its own address as often as it takes, which it drops as soon as it has met itself there.
        let own = routes.iter().find(|route| route.to == self.advertise).cloned();
        let again = |(number, own): (usize, Route)| Route { url: format!("{}/{number}", own.url), ..own };
        let missing = self.expects.saturating_sub(routes.len());
        routes.extend(own.into_iter().cycle().take(missing).enumerate().map(again));
        routes
    }
}

fn tls_files(block: &mut Text, tls: &Tls) {
    own_certificate(block, tls);
    block.value("ca_file", &path(&tls.authority));
    block.value("verify", "true");
}

fn own_certificate(block: &mut Text, tls: &Tls) {
    // Another one makes another text, which is to be read.
    block.comment(&format!("certificate {}", tls.digest));
    for key in ["cert_file", "key_file"] {
        block.value(key, &path(&tls.own));
    }
    // The other's machine may be busy.
    block.value("timeout", "5");
}

fn path((path, _): &(PathBuf, Secret)) -> String {
    quote(path.as_os_str().as_bytes())
}

/// Who gets in from outside. There is no user beside them: nobody else has to ask this server for anything.
fn outside(text: &mut Text, users: &[User], tls: &Tls) {
    text.block("authorization", |block| {
        block.line("users: [");
        for user in users {
            let key = quote(user.key.as_str().as_bytes());
            block.line(&format!("  {{nkey: {key}{}}}", permissions(user)));
        }
        block.line("]");
    });
    text.block("tls", |block| own_certificate(block, tls));
}

/// Renders the `permissions` field of a user entry, or nothing for an unrestricted user.
///
/// Never add `allow_responses`: it lets a user publish to the reply subject of any message that it receives, whatever its
/// publish list says. Responders get explicit publish permissions on inbox prefixes instead.
fn permissions(user: &User) -> String {
    let Some(lists) = user.permissions.limits() else { return String::new() };
    let inboxes = lists.respond.iter().map(InboxPrefix::wildcard);
    let publish = allow_only(lists.publish.iter().map(Subject::to_string).chain(inboxes));
    let subscribe =
        allow_only(lists.subscribe.iter().map(Subject::to_string).chain([user.inbox().wildcard()]));
    format!(", permissions: {{publish: {publish}, subscribe: {subscribe}}}")
}

/// Renders a permission that allows `subjects` and nothing else.
fn allow_only(subjects: impl Iterator<Item = String>) -> String {
    let quoted: Vec<String> = subjects.map(|subject| quote(subject.as_bytes())).collect();
    if quoted.is_empty() {
        // nats-server treats an empty allow list as no restriction.
        return "{deny: [\">\"]}".to_owned();
    }
    format!("{{allow: [{}]}}", quoted.join(", "))
}

fn user(credentials: &Credentials) -> String {
    let Credentials { user, password } = credentials;
    format!("user: {}, password: {}", quote(user.as_bytes()), quote(password.expose().as_bytes()))
}

/// A text that grows by lines, indented by blocks.
#[derive(Default)]
struct Text {
    text: String,
    depth: usize,
    /// Where the routes go.
    routes: Option<usize>,
}

impl Text {
    fn line(&mut self, line: &str) {
        // Writing to a String cannot fail.
        let _ = writeln!(self.text, "{:indent$}{line}", "", indent = self.depth * 2);
    }

    fn comment(&mut self, comment: &str) {
        self.line(&format!("# {comment}"));
    }

    fn value(&mut self, key: &str, value: &str) {
        self.line(&format!("{key}: {value}"));
    }

    fn block(&mut self, key: &str, content: impl FnOnce(&mut Self)) {
        self.line(&format!("{key} {{"));
        self.depth += 1;
        content(self);
        self.depth -= 1;
        self.line("}");
    }
}

/// `bytes` as a quoted string of nats-server's configuration.
pub(crate) fn quote(bytes: &[u8]) -> String {
    let mut quoted = String::from("\"");
    for byte in bytes {
        match byte {
            b'"' | b'\\' | 0..0x20 | 0x7f.. => {
                let _ = write!(quoted, "\\x{byte:02x}");
            }
            plain => quoted.push(char::from(*plain)),
        }
    }
    quoted.push('"');
    quoted
}

#[cfg(test)]
mod tests;
