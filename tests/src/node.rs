//! A test node: an agent whose configuration, state and engine data are in one temporary directory. Each node has its
//! own loopback address, so nodes can use the standard ports without conflicts.

use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

pub use crate::executables::built_binary;
use crate::http::{self, HttpResponse};
use crate::wait::{wait_for_value, wait_until};
use crate::{command, netns, process};

/// A builder for a test node. [`TestNodeBuilder::start`] creates and starts the node.
#[derive(Debug)]
pub struct TestNodeBuilder {
    id: String,
    engine: PathBuf,
    engine_kind: &'static str,
    registry: Option<PathBuf>,
    poll_interval: &'static str,
    extra_config: String,
    engine_config: String,
    firewall: &'static str,
    environment: Vec<(String, String)>,
    binary: PathBuf,
    host: Option<(String, Ipv6Addr)>,
    auto_address: bool,
}

/// A test node and its agent. The agent and the engine are killed on drop.
#[derive(Debug)]
pub struct Node {
    /// The node's id.
    pub id: String,
    /// The node's loopback address.
    pub ip: Ipv4Addr,
    /// The directory that contains the node's files.
    pub dir: TempDir,
    /// The path of the registry file.
    pub registry: PathBuf,
    environment: Vec<(String, String)>,
    binary: PathBuf,
    namespace: Option<String>,
    agent: Option<Child>,
    /// A bound socket that keeps other tests from using the node's loopback address.
    _reservation: UdpSocket,
}

/// The UDP port that nodes bind to reserve their addresses. Nothing else uses it.
const RESERVATION_PORT: u16 = 8224;

/// Returns a builder for the node `id` of the forest `grove`, with the engine binary `engine`.
#[must_use]
pub fn node_builder(id: &str, engine: &Path) -> TestNodeBuilder {
    TestNodeBuilder {
        id: id.to_owned(),
        engine: engine.to_owned(),
        engine_kind: "nats-server",
        registry: None,
        poll_interval: "500ms",
        extra_config: String::new(),
        engine_config: String::new(),
        // Tests must never change the firewall of the machine that runs them.
        firewall: "{ manage: false }",
        environment: Vec::new(),
        binary: agent_binary(),
        host: None,
        auto_address: false,
    }
}

impl TestNodeBuilder {
    /// Sets `engine.kind`. The default is `nats-server`.
    #[must_use]
    pub fn engine_kind(mut self, kind: &'static str) -> Self {
        self.engine_kind = kind;
        self
    }

    /// Sets the registry path, so that several nodes can share one registry.
    #[must_use]
    pub fn registry(mut self, path: impl Into<PathBuf>) -> Self {
        self.registry = Some(path.into());
        self
    }

    /// Sets `poll_interval` in the agent's configuration. The default in tests is 500 ms.
    #[must_use]
    pub fn poll_interval(mut self, interval: &'static str) -> Self {
        self.poll_interval = interval;
        self
    }

    /// Appends lines to `agent.yaml`.
    #[must_use]
    pub fn config(mut self, lines: &str) -> Self {
        self.extra_config.push_str(lines);
        self.extra_config.push('\n');
        self
    }

    /// Appends a line to the `engine:` section of `agent.yaml`.
    #[must_use]
    pub fn engine_config(mut self, line: &str) -> Self {
        self.engine_config.push_str(&format!("  {line}\n"));
        self
    }

    /// Sets the `firewall:` section of the agent's configuration. Use it only for a node in its own network namespace,
    /// or one that cannot find `nft`.
    #[must_use]
    pub fn firewall(mut self, firewall: &'static str) -> Self {
        self.firewall = firewall;
        self
    }

    /// Runs the node in the network namespace `namespace`, with `address` and the standard ports.
    #[must_use]
    pub fn host(mut self, namespace: &str, address: Ipv6Addr) -> Self {
        self.host = Some((namespace.to_owned(), address));
        self
    }

    /// Makes a node in its own network namespace detect its address (`address: auto`).
    #[must_use]
    pub fn auto_address(mut self) -> Self {
        self.auto_address = true;
        self
    }

    /// Sets an environment variable for the agent.
    #[must_use]
    pub fn env(mut self, name: &str, value: &str) -> Self {
        self.environment.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Makes the agent break the registry lease of an unresponsive holder after `timeout_ms` milliseconds.
    ///
    /// The production timeout is one minute. Tests use a few seconds, which must exceed the time for which a loaded
    /// machine can stall a holder.
    #[must_use]
    pub fn short_lease(mut self, timeout_ms: u32) -> Self {
        self.binary = built_binary("short-lease-agent");
        self.env("STALE_MS", &timeout_ms.to_string())
    }

    /// Writes the agent's files without starting it.
    ///
    /// # Panics
    /// Panics if the directory cannot be created.
    #[must_use]
    pub fn prepare(self) -> Node {
        let dir = tempfile::Builder::new()
            .prefix("forest-")
            .tempdir()
            .expect("failed to create a temporary directory");
        let (ip, reservation) = reserve_address();
        let registry = self.registry.unwrap_or_else(|| dir.path().join("share/registry.json"));
        let path_of = |name: &str| dir.path().join(name).display().to_string();
        let (address, listen) = match &self.host {
            Some(_) if self.auto_address => ("auto".to_owned(), String::new()),
            Some((_, address)) => (address.to_string(), String::new()),
            None => (ip.to_string(), listen_config(ip)),
        };
        let config = format!(
            "forest_id: grove\nnode_id: {id}\naddress: \"{address}\"\nregistry: {registry}\npoll_interval: {poll}\n\
             engine:\n  kind: {kind}\n  binary: {engine}\n  data_dir: {data}\n{engine_config}\
             {listen}firewall: {firewall}\nstate_dir: {state}\nruntime_dir: {runtime}\nnode_info: {info}\n{extra}",
            id = self.id,
            registry = registry.display(),
            poll = self.poll_interval,
            kind = self.engine_kind,
            engine = self.engine.display(),
            engine_config = self.engine_config,
            firewall = self.firewall,
            data = path_of("jetstream"),
            state = path_of("state"),
            runtime = path_of("run"),
            info = path_of("node-info.json"),
            extra = self.extra_config,
        );
        fs::write(dir.path().join("agent.yaml"), config).expect("failed to write agent.yaml");
        Node {
            id: self.id,
            ip,
            dir,
            registry,
            environment: self.environment,
            binary: self.binary,
            namespace: self.host.map(|(name, _)| name),
            agent: None,
            _reservation: reservation,
        }
    }

    /// Writes the agent's files and starts it.
    ///
    /// # Panics
    /// Panics if the agent cannot be started.
    #[must_use]
    pub fn start(self) -> Node {
        let mut node = self.prepare();
        node.start();
        node
    }
}

fn listen_config(ip: Ipv4Addr) -> String {
    format!(
        "listen: {{ client: \"{ip}:4222\", cluster: \"{ip}:6222\", monitor: \"{ip}:8222\", health: \"{ip}:8223\" }}\n"
    )
}

/// Returns a loopback address that no other test uses, in any process, while the returned socket is open.
#[must_use]
pub fn reserve_address() -> (Ipv4Addr, UdpSocket) {
    loop {
        let [a, b, c] = rand::random::<[u8; 3]>();
        // Avoid 127.0.x.y, where a developer's own servers listen, and the first and last addresses of a network.
        let ip = Ipv4Addr::new(127, a.max(1), b, c.clamp(2, 254));
        if let Ok(reservation) = UdpSocket::bind((ip, RESERVATION_PORT)) {
            return (ip, reservation);
        }
    }
}

/// Reason codes of faults that tests cause and that `morpheus doctor` must report as its first finding.
const DOCTOR_FIRST_REASONS: [&str; 19] = [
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
    "store_mismatch",
];

/// Returns the path of the forest-agent binary from the same build as the tests.
///
/// # Panics
/// Panics if the binary has not been built.
#[must_use]
pub fn agent_binary() -> PathBuf {
    built_binary("forest-agent")
}

impl Node {
    /// Returns the path of `name` in the node's directory.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns an agent command that uses the node's configuration.
    #[must_use]
    pub fn command(&self, args: &[&str]) -> Command {
        self.command_with_binary(&self.binary, args)
    }

    /// Returns a command for the agent binary at `binary` that uses the node's configuration.
    #[must_use]
    pub fn command_with_binary(&self, binary: &Path, args: &[&str]) -> Command {
        let mut command = match &self.namespace {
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

    /// Runs an agent command to completion.
    ///
    /// # Panics
    /// Panics if the command cannot be started or hangs.
    #[must_use]
    pub fn run(&self, args: &[&str]) -> Output {
        command::run_with_timeout(&mut self.command(args))
    }

    /// Starts the agent, with its log appended to `agent.log`.
    ///
    /// # Panics
    /// Panics if the agent cannot be started.
    pub fn start(&mut self) {
        self.start_with_binary(&self.binary.clone());
    }

    /// Starts the agent from the binary at `binary`.
    ///
    /// # Panics
    /// Panics if the agent cannot be started.
    pub fn start_with_binary(&mut self, binary: &Path) {
        let log = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.path("agent.log"))
            .expect("failed to open agent.log");
        let mut command = self.command_with_binary(binary, &["run"]);
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn();
        self.agent = Some(child.expect("failed to start the agent"));
    }

    /// Returns the agent's pid.
    ///
    /// # Panics
    /// Panics if the agent has not been started.
    #[must_use]
    pub fn agent_pid(&self) -> u32 {
        self.agent.as_ref().expect("the agent has not been started").id()
    }

    /// Returns the address of the NATS client port.
    #[must_use]
    pub fn client_address(&self) -> SocketAddr {
        (self.ip, 4222).into()
    }

    /// Returns the address of the agent's health endpoint.
    #[must_use]
    pub fn health_address(&self) -> SocketAddr {
        (self.ip, 8223).into()
    }

    /// Sends `GET path` to the agent. Returns `None` if it does not respond.
    #[must_use]
    pub fn get(&self, path: &str) -> Option<HttpResponse> {
        http::get(self.health_address(), path).ok()
    }

    /// Waits until `path` responds with the status `code`. On a loaded machine, a healthy node can briefly look
    /// unhealthy because an engine probe times out.
    #[track_caller]
    pub fn wait_for_status_code(&self, path: &str, code: u16) -> HttpResponse {
        wait_until(&format!("{path} responds with status {code}"), || {
            self.get(path).filter(|response| response.code == code)
        })
    }

    /// Retries an agent command until it succeeds, because a healthy node can briefly look unhealthy under load.
    #[track_caller]
    pub fn retry_until_success(&self, args: &[&str]) {
        wait_until(&format!("{args:?} succeeds"), || self.run(args).status.success().then_some(()));
    }

    /// Returns the health report, or null if the agent does not respond.
    #[must_use]
    pub fn health(&self) -> Value {
        if let Some(host) = &self.namespace {
            // Do not use the `status` command, which treats an agent as absent after two seconds without a response.
            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 8223));
            return netns::run_in_namespace(host, || http::get(address, "/health"))
                .map_or(Value::Null, |response| response.json());
        }
        self.get("/health").map_or(Value::Null, |response| response.json())
    }

    /// Returns the health check `key` from the agent's health report, or null.
    #[must_use]
    pub fn check(&self, key: &str) -> Value {
        self.health()["checks"][key][0].clone()
    }

    /// Waits until the node's health check `key` reports the reason code `reason`, and returns the check.
    ///
    /// For a single-node forest and a reason that `morpheus doctor` can see, also waits until doctor reports it first.
    #[track_caller]
    pub fn wait_for_reason(&self, key: &str, reason: &str) -> Value {
        let check = wait_for_value(
            &format!("check {key} reports {reason}"),
            || self.check(key),
            |check| check["reason"] == reason,
        );
        if self.namespace.is_none() && DOCTOR_FIRST_REASONS.contains(&reason) && self.is_only_node() {
            // An engine that ignores SIGTERM is soon killed, so on a busy machine doctor may miss that state.
            let has_cleared = || reason == "engine_ignores_term" && self.check(key)["reason"] != reason;
            wait_for_value(
                &format!("morpheus doctor reports {reason} as its first finding"),
                || self.first_doctor_finding(),
                |finding| finding["reason"] == reason || has_cleared(),
            );
        }
        check
    }

    /// Returns whether this node is the forest's only registry entry.
    fn is_only_node(&self) -> bool {
        let registry = fs::read(&self.registry).unwrap_or_default();
        let registry: Value = serde_json::from_slice(&registry).unwrap_or_default();
        registry["nodes"]["grove"]
            .as_array()
            .is_some_and(|nodes| nodes.len() == 1 && nodes[0]["id"] == *self.id)
    }

    /// Returns the first finding of `morpheus doctor`, or null if there is none. The CLI is configured with only the
    /// registry and the operator key.
    fn first_doctor_finding(&self) -> Value {
        let config = self.path("morpheus.yaml");
        let text = format!("registry:\n  type: local\n  path: {}\n", self.registry.display());
        fs::write(&config, text).expect("failed to write morpheus.yaml");
        let mut morpheus = Command::new(built_binary("morpheus"));
        morpheus.args(["doctor", "grove", "--json", "--config"]).arg(config);
        morpheus.env("XDG_STATE_HOME", self.path("cli")).env("XDG_CONFIG_HOME", self.path("cli"));
        morpheus.env("MORPHEUS_OPERATOR_KEY", crate::signed::OPERATOR_KEY.seed().expose());
        let stdout = morpheus.output().map(|output| output.stdout).unwrap_or_default();
        serde_json::from_slice::<Value>(&stdout).unwrap_or_default()["findings"][0].clone()
    }

    /// Waits until the health report has the status `pass`, and returns it.
    #[track_caller]
    pub fn wait_until_healthy(&self) -> Value {
        wait_for_value(
            &format!("{} is healthy", self.id),
            || self.health(),
            |health| health["status"] == "pass",
        )
    }

    /// Waits until the engine is running and returns its pid.
    #[track_caller]
    pub fn engine_pid(&self) -> u32 {
        wait_until(&format!("the engine of {} is running", self.id), || {
            self.health()["engine"]["pid"].as_u64().and_then(|pid| u32::try_from(pid).ok())
        })
    }

    /// Sends a signal to the agent.
    pub fn signal(&self, signal: Signal) {
        process::signal(self.agent_pid(), signal);
    }

    /// Waits for the agent to exit and returns its exit code, or `None` if a signal killed it.
    ///
    /// # Panics
    /// Panics if the agent does not exit before the timeout.
    #[track_caller]
    pub fn wait_for_exit(&mut self) -> Option<i32> {
        let agent = self.agent.as_mut().expect("the agent has not been started");
        let status = wait_until("the agent has exited", || {
            agent.try_wait().expect("failed to query the agent's exit status")
        });
        self.agent = None;
        status.code()
    }

    /// Stops the agent with SIGTERM, as systemd would, and returns its exit code.
    #[track_caller]
    pub fn stop(&mut self) -> Option<i32> {
        self.signal(Signal::TERM);
        self.wait_for_exit()
    }

    /// Kills the agent and its servers, as a power failure would.
    pub fn kill(&mut self) {
        if let Some(mut agent) = self.agent.take() {
            let _ = agent.kill();
            let _ = agent.wait();
        }
        for (pid, _) in self.processes() {
            process::signal(pid, Signal::KILL);
        }
    }

    /// Returns the pid and command line of each running process of this node.
    #[must_use]
    pub fn processes(&self) -> Vec<(u32, String)> {
        process::processes_using(self.dir.path())
    }

    /// Returns the agent's log so far.
    #[must_use]
    pub fn log(&self) -> String {
        fs::read_to_string(self.path("agent.log")).unwrap_or_default()
    }
}

impl Node {
    /// Prints the health report and the end of the agent's log, to help diagnose a failed test.
    fn print_diagnostics(&self) {
        let tail = crate::logs::relevant_tail(&self.log());
        eprintln!("--- {}: health {:#}\n--- end of the agent's log:\n{tail}", self.id, self.health());
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_diagnostics();
        }
        self.kill();
    }
}
