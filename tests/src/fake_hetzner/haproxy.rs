//! Runs the fake project's load balancers as real HAProxy processes, with the health checks that were ordered.
//!
//! Each service has its own process, so that none is ever reloaded. It retries no connection, and a new server gets none
//! until it has passed its checks. The simulated network has only IPv6, which therefore also leads to the targets.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;

use forest_host::supervisor::ChildCommand;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::load_balancers::selected_servers;
use super::world::resource_id;
use super::{FakeHetzner, FakeHetznerHandlerState};
use crate::child_guard::ChildGuard;
use crate::command::run_with_timeout;
use crate::wait::{sleep_poll_intervals, wait_until};

/// The value of `srv_op_state` for a server that gets connections.
const SERVER_IS_UP: &str = "2";

/// The processes behind the project's load balancers. They stop on drop.
pub struct HaproxyLoadBalancers {
    /// The thread runs for as long as this reference exists.
    running: Option<Arc<()>>,
    thread: Option<JoinHandle<()>>,
}

impl HaproxyLoadBalancers {
    /// Follows the load balancers of `api`, and runs them in the network namespace with this name.
    #[must_use]
    pub fn start(api: &FakeHetzner, namespace: String) -> Self {
        let running = Arc::new(());
        let is_running = Arc::downgrade(&running);
        let api = Arc::clone(&api.shared);
        let thread = std::thread::spawn(move || follow(&api, &namespace, &is_running));
        Self { running: Some(running), thread: Some(thread) }
    }
}

impl Drop for HaproxyLoadBalancers {
    fn drop(&mut self) {
        self.running = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn follow(api: &FakeHetznerHandlerState, namespace: &str, is_running: &Weak<()>) {
    let mut processes = BTreeMap::<String, HaproxyProcess>::new();
    while is_running.strong_count() > 0 {
        let balancers = api.project().resources("load_balancers");
        let services = |balancer: &Value| balancer["services"].as_array().cloned().unwrap_or_default();
        let wanted: BTreeSet<_> = balancers
            .iter()
            .flat_map(|balancer| {
                services(balancer).into_iter().map(|service| render_config(balancer, &service))
            })
            .collect();
        processes.retain(|config, _| wanted.contains(config));

        for balancer in &balancers {
            let servers = selected_servers(&api.project(), balancer);
            let mut health = BTreeMap::<u64, Vec<Value>>::new();
            for service in services(balancer) {
                let process = processes
                    .entry(render_config(balancer, &service))
                    .or_insert_with_key(|config| HaproxyProcess::start(namespace, address(balancer), config));
                process.set_servers(&service, &servers);
                for (server, is_up) in process.server_states() {
                    let status = if is_up { "healthy" } else { "unhealthy" };
                    health
                        .entry(server)
                        .or_default()
                        .push(json!({"listen_port": service["listen_port"], "status": status}));
                }
            }
            report_health(api, resource_id(balancer), health);
        }
        sleep_poll_intervals(15);
    }
}

fn report_health(api: &FakeHetznerHandlerState, balancer: u64, health: BTreeMap<u64, Vec<Value>>) {
    let mut project = api.project();
    let balancer = project.table("load_balancers").get_mut(&balancer);
    if let Some(targets) = balancer.and_then(|balancer| balancer.pointer_mut("/targets/0/targets")) {
        let describe =
            |(id, status)| json!({"type": "server", "server": {"id": id}, "health_status": status});
        *targets = health.into_iter().map(describe).collect();
    }
}

fn address(balancer: &Value) -> &str {
    balancer["public_net"]["ipv6"]["ip"].as_str().unwrap_or_default()
}

fn render_config(balancer: &Value, service: &Value) -> String {
    let check = &service["health_check"];
    let codes = check["http"]["status_codes"].as_array().into_iter().flatten().filter_map(Value::as_str);
    format!(
        "global
  stats socket unix@admin.sock level admin
  nbthread 1
  maxconn 2000
listen pool
  mode tcp
  bind [{address}]:{port}
  balance roundrobin
  retries 0
  timeout connect {timeout}s
  timeout check {timeout}s
  timeout client 5m
  timeout server 5m
  option httpchk GET {path}
  http-check expect rstatus ^({codes})$
",
        address = address(balancer),
        port = service["listen_port"],
        timeout = check["timeout"],
        path = check["http"]["path"].as_str().unwrap_or_default(),
        codes = codes.collect::<Vec<_>>().join("|").replace('?', "."),
    )
}

struct HaproxyProcess {
    process: ChildGuard,
    dir: TempDir,
}

impl HaproxyProcess {
    fn start(namespace: &str, address: &str, config: &str) -> Self {
        let network = format!("{address}/48");
        let arguments = ["-n", namespace, "addr", "replace", &network, "dev", "eth0", "nodad"];
        assert!(
            run_with_timeout(Command::new("ip").args(arguments)).status.success(),
            "failed to add {network}"
        );

        let dir = TempDir::with_prefix("haproxy.").expect("failed to create a directory");
        std::fs::write(dir.path().join("haproxy.cfg"), config).expect("failed to write haproxy.cfg");
        let arguments = ["netns", "exec", namespace, "haproxy", "-db", "-f", "haproxy.cfg"];
        let command = ChildCommand::new("ip").args(arguments).cwd(dir.path());
        let process =
            ChildGuard::start(&command, &dir.path().join("haproxy.log")).expect("failed to run `ip`");

        let mut haproxy = Self { process, dir };
        wait_until("HAProxy responds", || {
            assert!(
                haproxy.process.is_running(),
                "HAProxy has exited; is it installed? {:#?}",
                haproxy.process.log_lines()
            );
            haproxy.send("show info").ok()
        });
        haproxy
    }

    fn send(&self, commands: &str) -> io::Result<String> {
        let mut socket = UnixStream::connect(self.dir.path().join("admin.sock"))?;
        writeln!(socket, "{commands}")?;
        let mut response = String::new();
        socket.read_to_string(&mut response)?;
        Ok(response)
    }

    /// Returns whether each server gets connections, by its id.
    fn server_states(&self) -> BTreeMap<u64, bool> {
        let listing = self.send("show servers state pool").expect("HAProxy does not respond");
        let parse = |line: &str| match line.split(' ').collect::<Vec<_>>()[..] {
            [_, "pool", _, name, _, state, ..] => Some((name.parse().ok()?, state == SERVER_IS_UP)),
            _ => None,
        };
        listing.lines().filter_map(parse).collect()
    }

    fn set_servers(&self, service: &Value, servers: &[Value]) {
        let known = self.server_states();
        let mut commands = Vec::new();
        for id in known.keys().filter(|id| servers.iter().all(|server| resource_id(server) != **id)) {
            commands.push(format!(
                "set server pool/{id} state maint; shutdown sessions server pool/{id}; del server pool/{id}"
            ));
        }

        let Value::Object(check) = &service["health_check"] else { return };
        for server in servers.iter().filter(|server| !known.contains_key(&resource_id(server))) {
            let name = format!("pool/{}", resource_id(server));
            let ip = server["public_net"]["ipv6"]["ip"].as_str().unwrap_or_default().replace("::/64", "::1");
            commands.push(format!(
                "add server {name} [{ip}]:{} check port {} inter {}s fall {retries} rise {retries}; set server {name} state drain; \
                 enable health {name}; set server {name} health down; set server {name} state ready",
                service["destination_port"],
                check["port"],
                check["interval"],
                retries = check["retries"],
            ));
        }

        for command in commands {
            self.send(&command).expect("HAProxy does not respond");
        }
    }
}

impl Drop for HaproxyProcess {
    fn drop(&mut self) {
        let mut lines = self.process.log_lines();
        lines.retain(|line| line.contains("reason:"));
        eprintln!("--- health checks of HAProxy:\n{}", lines.join("\n"));
    }
}
