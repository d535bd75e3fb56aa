//! One node: an agent with its config, its directories and its engine below a directory of its own, on a loopback
//! address of its own, so that standard ports never meet.

use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use crate::http::{self, Answer};
pub use crate::programs::built;
use crate::wait::{until, until_value};
use crate::{bounded, lab, process};

/// A node being described; [`NodeBuilder::start`] makes it real.
#[derive(Debug)]
pub struct NodeBuilder {
    id: String,
    engine: PathBuf,
    kind: &'static str,
    registry: Option<PathBuf>,
    poll_interval: &'static str,
    extra: String,
    given: String,
    firewall: &'static str,
    environment: Vec<(String, String)>,
    binary: PathBuf,
    host: Option<(String, Ipv6Addr)>,
    auto: bool,
}

/// A node with its agent; dropped, it ends agent and engine.
#[derive(Debug)]
pub struct Node {
    /// The node's id.
    pub id: String,
    /// Its loopback address.
    pub ip: Ipv4Addr,
    /// Everything it has lies below.
    pub dir: TempDir,
    /// Its registry.
    pub registry: PathBuf,
    environment: Vec<(String, String)>,
    binary: PathBuf,
    host: Option<String>,
    agent: Option<Child>,
    /// Keeps the address from others.
    _claim: UdpSocket,
}

/// The port by which nodes claim their addresses; nothing else uses it.
const CLAIMS: u16 = 8224;

/// Describes the node `id` of forest `grove`, with this engine.
#[must_use]
pub fn node(id: &str, engine: &Path) -> NodeBuilder {
    NodeBuilder {
        id: id.to_owned(),
        engine: engine.to_owned(),
        kind: "nats-server",
        registry: None,
        poll_interval: "500ms",
        extra: String::new(),
        given: String::new(),
        // Of this very machine no test may change a rule.
        firewall: "{ manage: false }",
        environment: Vec::new(),
        binary: agent_binary(),
        host: None,
        auto: false,
    }
}

impl NodeBuilder {
    /// Another kind of engine.
    #[must_use]
    pub fn kind(mut self, kind: &'static str) -> Self {
        self.kind = kind;
        self
    }

    /// A registry shared with other nodes.
    #[must_use]
    pub fn registry(mut self, path: impl Into<PathBuf>) -> Self {
        self.registry = Some(path.into());
        self
    }

    /// Another `poll_interval` than that of tests, half a second.
    #[must_use]
    pub fn poll_interval(mut self, interval: &'static str) -> Self {
        self.poll_interval = interval;
        self
    }

    /// More lines for agent.yaml.
    #[must_use]
    pub fn config(mut self, lines: &str) -> Self {
        self.extra.push_str(lines);
        self.extra.push('\n');
        self
    }

    /// More lines below `engine:` of agent.yaml.
    #[must_use]
    pub fn given(mut self, line: &str) -> Self {
        self.given.push_str(&format!("  {line}\n"));
        self
    }

    /// Another `firewall:`. Only for a node on a host of its own, or one that finds no nft.
    #[must_use]
    pub fn firewall(mut self, firewall: &'static str) -> Self {
        self.firewall = firewall;
        self
    }

    /// A host of its own: a network namespace and the address it has there; the ports are the standard ones.
    #[must_use]
    pub fn host(mut self, namespace: &str, address: Ipv6Addr) -> Self {
        self.host = Some((namespace.to_owned(), address));
        self
    }

    /// On its host it finds its address itself.
    #[must_use]
    pub fn auto(mut self) -> Self {
        self.auto = true;
        self
    }

    /// A variable for the agent's environment.
    #[must_use]
    pub fn env(mut self, name: &str, value: &str) -> Self {
        self.environment.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Its agent takes away the lease of a registry's silent holder after so many ms: a minute for people, seconds in
    /// tests, but more than a loaded machine keeps a holder waiting.
    #[must_use]
    pub fn impatient(mut self, stale: u32) -> Self {
        self.binary = built("impatient-agent");
        self.env("STALE_MS", &stale.to_string())
    }

    /// Writes everything that the agent needs, and does not start it.
    ///
    /// # Panics
    /// If the directory cannot be made.
    #[must_use]
    pub fn prepare(self) -> Node {
        let dir = tempfile::Builder::new().prefix("forest-").tempdir().expect("a temp directory");
        let (ip, claim) = claim_address();
        let registry = self.registry.unwrap_or_else(|| dir.path().join("share/registry.json"));
        let at = |name: &str| dir.path().join(name).display().to_string();
        let (address, listen) = match &self.host {
            Some(_) if self.auto => ("auto".to_owned(), String::new()),
            Some((_, address)) => (address.to_string(), String::new()),
            None => (ip.to_string(), listen(ip)),
        };
        let config = format!(
            "forest_id: grove\nnode_id: {id}\naddress: \"{address}\"\nregistry: {registry}\npoll_interval: {poll}\n\
             engine:\n  kind: {kind}\n  binary: {engine}\n  data_dir: {data}\n{given}\
             {listen}firewall: {firewall}\nstate_dir: {state}\nruntime_dir: {runtime}\nnode_info: {info}\n{extra}",
            id = self.id,
            registry = registry.display(),
            poll = self.poll_interval,
            kind = self.kind,
            engine = self.engine.display(),
            given = self.given,
            firewall = self.firewall,
            data = at("jetstream"),
            state = at("state"),
            runtime = at("run"),
            info = at("node-info.json"),
            extra = self.extra,
        );
        fs::write(dir.path().join("agent.yaml"), config).expect("agent.yaml can be written");
        Node {
            id: self.id,
            ip,
            dir,
            registry,
            environment: self.environment,
            binary: self.binary,
            host: self.host.map(|(name, _)| name),
            agent: None,
            _claim: claim,
        }
    }

    /// Writes everything and starts the agent.
    ///
    /// # Panics
    /// If it cannot be started.
    #[must_use]
    pub fn start(self) -> Node {
        let mut node = self.prepare();
        node.start();
        node
    }
}

fn listen(ip: Ipv4Addr) -> String {
    format!(
        "listen: {{ client: \"{ip}:4222\", cluster: \"{ip}:6222\", monitor: \"{ip}:8222\", health: \"{ip}:8223\" }}\n"
    )
}

/// Returns a loopback address that no other test uses, in any process, while the returned socket is open.
#[must_use]
pub fn claim_address() -> (Ipv4Addr, UdpSocket) {
    loop {
        let [a, b, c] = rand::random::<[u8; 3]>();
        // Neither 127.0.x.y, where people's own servers are, nor a network's first or last address.
        let ip = Ipv4Addr::new(127, a.max(1), b, c.clamp(2, 254));
        if let Ok(claim) = UdpSocket::bind((ip, CLAIMS)) {
            return (ip, claim);
        }
    }
}

/// Faults that tests bring about, of which `morpheus doctor` names the reason first.
const FIRST_OF_ALL: [&str; 19] = [
    "data_dir",
    "engine_crash_loop",
    "engine_downgrade",
    "engine_env",
    "engine_ignores_term",
    "engine_log_flood",
    "engine_missing",
    "engine_not_executable",
    "engine_port_taken",
    "engine_restart_needed",
    "engine_unsupported",
    "engine_user",
    "engine_waits_for_registry",
    "node_info_write",
    "registry_quarantined",
    "secrets_lost",
    "standalone_store",
    "store_missing",
    "store_other",
];

/// The forest-agent that was built with these tests.
///
/// # Panics
/// If it was not built.
#[must_use]
pub fn agent_binary() -> PathBuf {
    built("forest-agent")
}

impl Node {
    /// A path below the node's directory.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// A command of the agent, with the node's config.
    #[must_use]
    pub fn command(&self, args: &[&str]) -> Command {
        self.command_of(&self.binary, args)
    }

    /// The same of the agent at `binary`.
    #[must_use]
    pub fn command_of(&self, binary: &Path, args: &[&str]) -> Command {
        let mut command = match &self.host {
            None => Command::new(binary),
            Some(host) => {
                let mut command = Command::new("ip");
                command.args(["netns", "exec", host]).arg(binary);
                command
            }
        };
        command.args(args).arg("--config").arg(self.path("agent.yaml"));
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        command
    }

    /// Runs a command of the agent to its end.
    ///
    /// # Panics
    /// If it cannot be run, or hangs.
    #[must_use]
    pub fn run(&self, args: &[&str]) -> Output {
        bounded::output(&mut self.command(args))
    }

    /// Starts the agent; its log goes to `agent.log`.
    ///
    /// # Panics
    /// If it cannot be started.
    pub fn start(&mut self) {
        self.start_with(&self.binary.clone());
    }

    /// Starts the agent from another file.
    ///
    /// # Panics
    /// If it cannot be started.
    pub fn start_with(&mut self, binary: &Path) {
        let log =
            fs::OpenOptions::new().create(true).append(true).open(self.path("agent.log")).expect("agent.log");
        let mut command = self.command_of(binary, &["run"]);
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn();
        self.agent = Some(child.expect("the agent can be started"));
    }

    /// The agent's pid.
    ///
    /// # Panics
    /// If it was not started.
    #[must_use]
    pub fn agent_pid(&self) -> u32 {
        self.agent.as_ref().expect("the agent was started").id()
    }

    /// Where clients connect.
    #[must_use]
    pub fn client_address(&self) -> SocketAddr {
        (self.ip, 4222).into()
    }

    /// Where its health is.
    #[must_use]
    pub fn health_address(&self) -> SocketAddr {
        (self.ip, 8223).into()
    }

    /// Asks the agent; `None` while nobody answers.
    #[must_use]
    pub fn get(&self, path: &str) -> Option<Answer> {
        http::get(self.health_address(), path).ok()
    }

    /// Waits until `path` is answered with `code`. What is well may be doubted for a moment on a loaded machine,
    /// where a look at the engine finds no time.
    #[track_caller]
    pub fn until_code(&self, path: &str, code: u16) -> Answer {
        until(&format!("{path} answers {code}"), || self.get(path).filter(|answer| answer.code == code))
    }

    /// Waits until a command of the agent succeeds, for the same reason.
    #[track_caller]
    pub fn until_succeeds(&self, args: &[&str]) {
        until(&format!("{args:?} succeeds"), || self.run(args).status.success().then_some(()));
    }

    /// The health report, or null.
    #[must_use]
    pub fn health(&self) -> Value {
        if let Some(host) = &self.host {
            // Not by `status`, to which an agent that is silent for two seconds is none.
            let at = SocketAddr::from((Ipv4Addr::LOCALHOST, 8223));
            return lab::on(host, || http::get(at, "/health")).map_or(Value::Null, |answer| answer.json());
        }
        self.get("/health").map_or(Value::Null, |answer| answer.json())
    }

    /// One check of the report, or null.
    #[must_use]
    pub fn check(&self, key: &str) -> Value {
        self.health()["checks"][key][0].clone()
    }

    /// Waits until `key` has this reason. Of a lone node `morpheus doctor` names it before all else, where it can know of it.
    #[track_caller]
    pub fn until_reason(&self, key: &str, reason: &str) -> Value {
        let check = until_value(
            &format!("{key} says {reason}"),
            || self.check(key),
            |check| check["reason"] == reason,
        );
        if self.host.is_none() && FIRST_OF_ALL.contains(&reason) && self.is_alone() {
            // It is killed soon, and a busy machine's doctor may come too late for that.
            let is_over = || reason == "engine_ignores_term" && self.check(key)["reason"] != reason;
            until_value(
                &format!("doctor names {reason} first"),
                || self.doctor(),
                |first| first["reason"] == reason || is_over(),
            );
        }
        check
    }

    /// Does the registry have an entry of this very node, and no other?
    fn is_alone(&self) -> bool {
        let registry = fs::read(&self.registry).unwrap_or_default();
        let registry: Value = serde_json::from_slice(&registry).unwrap_or_default();
        registry["nodes"]["grove"]
            .as_array()
            .is_some_and(|nodes| nodes.len() == 1 && nodes[0]["id"] == *self.id)
    }

    /// What `morpheus doctor` calls most urgent, on a laptop that has the registry alone; null: nothing.
    fn doctor(&self) -> Value {
        let config = self.path("morpheus.yaml");
        let text = format!("registry:\n  type: local\n  path: {}\n", self.registry.display());
        fs::write(&config, text).expect("a configuration can be written");
        let mut morpheus = Command::new(built("morpheus"));
        morpheus.args(["doctor", "grove", "--json", "--config"]).arg(config);
        morpheus.env("XDG_STATE_HOME", self.path("laptop")).env("XDG_CONFIG_HOME", self.path("laptop"));
        let told = morpheus.output().map(|output| output.stdout).unwrap_or_default();
        serde_json::from_slice::<Value>(&told).unwrap_or_default()["findings"][0].clone()
    }

    /// Waits until the whole report passes, and returns it.
    #[track_caller]
    pub fn until_pass(&self) -> Value {
        until_value(&format!("{} passes", self.id), || self.health(), |health| health["status"] == "pass")
    }

    /// The engine's pid, once it has one.
    #[track_caller]
    pub fn engine_pid(&self) -> u32 {
        until(&format!("{} has an engine", self.id), || {
            self.health()["engine"]["pid"].as_u64().and_then(|pid| u32::try_from(pid).ok())
        })
    }

    /// Sends the agent a signal.
    pub fn signal(&self, signal: Signal) {
        process::signal(self.agent_pid(), signal);
    }

    /// Waits for the agent's end; `None` for one that a signal ended.
    ///
    /// # Panics
    /// If it does not end.
    #[track_caller]
    pub fn ended(&mut self) -> Option<i32> {
        let agent = self.agent.as_mut().expect("the agent was started");
        let status = until("the agent has ended", || agent.try_wait().expect("it can be waited for"));
        self.agent = None;
        status.code()
    }

    /// Ends the agent as systemd would.
    #[track_caller]
    pub fn stop(&mut self) -> Option<i32> {
        self.signal(Signal::TERM);
        self.ended()
    }

    /// Everything that still runs for this node.
    #[must_use]
    pub fn processes(&self) -> Vec<(u32, String)> {
        process::of_directory(self.dir.path())
    }

    /// The agent's log so far.
    #[must_use]
    pub fn log(&self) -> String {
        fs::read_to_string(self.path("agent.log")).unwrap_or_default()
    }
}

impl Node {
    /// What a person would look at first, printed where a test fails.
    #[expect(clippy::print_stderr, reason = "the test's own output, shown only when it fails")]
    fn explain(&self) {
        let tail = crate::logs::news(&self.log());
        eprintln!("--- {}: health {:#}\n--- its agent's last lines:\n{tail}", self.id, self.health());
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.explain();
        }
        if let Some(mut agent) = self.agent.take() {
            let _ = agent.kill();
            let _ = agent.wait();
        }
        for (pid, _) in self.processes() {
            process::signal(pid, Signal::KILL);
        }
    }
}
