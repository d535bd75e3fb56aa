//! The forest `grove` of a journey. It lets a step run on every kind of host.

use std::cell::Cell;
use std::collections::HashMap;
use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::process::Command;

use forest_tests::capture::PacketCapture;
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::cloud::cli_host::{run_command, stripped_agent_binary};
use forest_tests::cloud::{CapturedCommandOutput, OperatorMachineFixture, SimulatedCloud};
use forest_tests::netns::SimulatedHostsBridgeNetwork;
use forest_tests::nimsforest::shop;
use forest_tests::pebble::PebbleServer;
use forest_tests::ssh::SimulatedSshMachines;
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::{http, nats, nimsforest, process};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::accounts::{STAGING_PASSWORD, example_accounts};
use super::hand_made::HandMadeHosts;
use super::releases;
use super::team::BackupBucket;
use crate::common::cli_host::{LocalForestCliFixture, kill_matching};

/// The part of the spec that admits the probe's external clients.
const INGRESS_KEYS: &str =
    "clients: { mqtt: true, leafnodes: true }\nusers: { probe: { unrestricted: true } }";

/// The number of the operator's host in a simulated network.
pub(super) const OPERATOR_HOST: usize = 1;

/// The place where the nodes run.
pub(super) enum JourneyHosts {
    Local(LocalForestCliFixture),
    Ssh(SimulatedSshMachines),
    Cloud { cloud: Box<SimulatedCloud>, cli: OperatorMachineFixture },
    HandMade(HandMadeHosts),
}

/// A member of the forest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct JourneyNode {
    pub(super) id: String,
    pub(super) ip: IpAddr,
}

/// A forest with either engine. Dropping it ends all of its processes.
pub(super) struct JourneyForest {
    pub(super) hosts: JourneyHosts,
    pub(super) runs_nimsforest: bool,
    /// Whether the spec has the accounts of the example.
    pub(super) has_accounts: bool,
    /// The number of copies that every spec gives the shop's nim.
    pub(super) nim_copies: usize,
    pub(super) bucket: Option<BackupBucket>,
    /// The CA of a cloud forest whose every spec has a TLS port with `certificate: auto`.
    pub(super) pebble: Option<PebbleServer>,
    /// The number of ssh machines that have been given to a node.
    pub(super) used_machines: Cell<usize>,
    /// The operator's second device for a cloud forest. The two take turns with the steps.
    pub(super) idle_device: Option<OperatorMachineFixture>,
    /// The directory of an earlier morpheus and forest-agent, while the operator of ssh machines still uses those.
    pub(super) previous_programs: Option<PathBuf>,
    /// The capture of all links since before the plant, until a step searches it.
    pub(super) capture: Option<PacketCapture>,
}

impl JourneyForest {
    /// Returns a forest of nats-servers without named accounts, which is yet to be planted.
    pub(super) fn on(hosts: JourneyHosts) -> Self {
        Self {
            hosts,
            runs_nimsforest: false,
            has_accounts: false,
            bucket: None,
            nim_copies: 1,
            pebble: None,
            used_machines: Cell::new(0),
            idle_device: None,
            previous_programs: None,
            capture: None,
        }
    }

    /// Runs all further commands on the other device, if there are two.
    pub(super) fn switch_device(&mut self) {
        if let (JourneyHosts::Cloud { cli, .. }, Some(idle)) = (&mut self.hosts, &mut self.idle_device) {
            std::mem::swap(cli, idle);
        }
    }

    pub(super) fn plant(&mut self, nodes: usize) {
        let target = match &mut self.hosts {
            JourneyHosts::HandMade(hosts) => return hosts.start_nodes(nodes),
            JourneyHosts::Ssh(_) if !self.runs_nimsforest => return self.plant_from_spec(nodes),
            JourneyHosts::Ssh(_) => {
                let machines = self.take_machines(nodes).join(" ");
                format!("ssh {machines} --agent-binary {}", self.agent_binary().display())
            }
            JourneyHosts::Cloud { .. } => return releases::plant_the_first_release(self, nodes),
            JourneyHosts::Local(_) if self.runs_nimsforest => {
                format!("local --nodes {nodes} --accept-exposure")
            }
            JourneyHosts::Local(_) => format!("local --nodes {nodes}"),
        };
        let plant = format!("plant {target} --name grove --timeout 5m");
        if self.runs_nimsforest {
            self.plant_nimsforest(&plant, nodes);
        } else {
            let planted = self.run_ok(&format!("{plant} --engine-binary {}", self.local().engine.display()));
            self.assert_first_stream_is_placed(&planted);
            self.apply("").assert_exit_code(0);
        }
    }

    /// Three nodes are planted without a nats-server. A later command that needs one finds it in `PATH`.
    fn plant_nimsforest(&self, plant: &str, nodes: usize) {
        let plant = format!(
            "{plant} --forest-binary {} --env FAKE_NIMSFOREST_NATS_SERVER --env ANTHROPIC_API_KEY",
            nimsforest::binary().display()
        );
        if nodes < 3 || self.previous_programs.is_some() {
            self.run_ok(&format!("{plant} --standby-binary {}", nats::oldest_supported().display()));
            return;
        }

        self.run_ok(&plant);
        fs::create_dir_all(self.home().join("bin")).unwrap();
        std::os::unix::fs::symlink(nats::oldest_supported(), self.home().join("bin/nats-server")).unwrap();
    }

    /// Asserts that the forest that was just `planted` does not refuse a stream with the default number of replicas.
    fn assert_first_stream_is_placed(&self, planted: &Value) {
        let nodes = parse_nodes(planted);
        let config = json!({"name": "FIRST", "num_replicas": if nodes.len() < 3 { 1 } else { 3 }});
        let client = self.connect_to(&nodes[0]);
        let response: Value = wait_until("the servers respond", || {
            client.run(async |js| js.request("STREAM.CREATE.FIRST", &config).await.ok())
        });
        assert_eq!(response["error"], Value::Null);
        self.delete_streams(&["FIRST"]);
    }

    /// Plants a forest on ssh machines as the production guide does.
    fn plant_from_spec(&self, nodes: usize) {
        let machines = self.take_machines(nodes).join(", ");
        let engine = format!("engine: {{ binary: {}, env: [ANTHROPIC_API_KEY] }}", nats::server().display());
        let mut apply = self.apply_command(&format!("machines: [{machines}]\n{engine}"));
        run_command(apply.arg("--agent-binary").arg(self.agent_binary())).assert_exit_code(0);
    }

    /// Returns the agent that belongs to the operator's morpheus.
    fn agent_binary(&self) -> PathBuf {
        self.previous_programs.as_ref().map_or_else(stripped_agent_binary, |dir| dir.join("forest-agent"))
    }

    /// Returns the names of `count` ssh machines that no node has had. Other providers need none.
    pub(super) fn take_machines(&self, count: usize) -> Vec<String> {
        if !matches!(self.hosts, JourneyHosts::Ssh(_)) {
            return Vec::new();
        }
        let used = self.used_machines.replace(self.used_machines.get() + count);
        (used + 1..=used + count).map(|number| format!("m{number}")).collect()
    }

    /// Returns a `--machine` flag for each machine of [`Self::take_machines`].
    pub(super) fn take_machine_flags(&self, count: usize) -> String {
        let flags: Vec<_> =
            self.take_machines(count).iter().map(|name| format!("--machine {name}")).collect();
        flags.join(" ")
    }

    /// Returns the keys of a spec that keep the members and add `count` nodes.
    pub(super) fn member_keys(&self, count: usize) -> String {
        let members = self.nodes();
        if !matches!(self.hosts, JourneyHosts::Ssh(_)) {
            return format!("nodes: {}", members.len() + count);
        }
        let mut machines: Vec<_> = members.iter().map(|node| format!("m{}", self.machine_of(node))).collect();
        machines.extend(self.take_machines(count));
        format!("machines: [{}]", machines.join(", "))
    }

    /// Returns the number of the ssh machine of `node`.
    pub(super) fn machine_of(&self, node: &JourneyNode) -> usize {
        (1..=self.used_machines.get()).find(|number| self.network().address(number + 1) == node.ip).unwrap()
    }

    /// Makes the ssh machines of `nodes` ready for another tunnel, once theirs is gone. Other hosts need nothing.
    pub(super) fn renew_wireguard(&self, nodes: &[JourneyNode]) {
        let JourneyHosts::Ssh(machines) = &self.hosts else { return };
        for node in nodes {
            machines.renew_wireguard(self.machine_of(node));
        }
    }

    /// Returns the network of a forest on ssh machines or in the cloud, and panics for another one.
    #[track_caller]
    pub(super) fn network(&self) -> &SimulatedHostsBridgeNetwork {
        match &self.hosts {
            JourneyHosts::Ssh(machines) => &machines.network,
            JourneyHosts::Cloud { cloud, .. } => cloud.network(),
            JourneyHosts::Local(_) | JourneyHosts::HandMade(_) => panic!("this step needs remote machines"),
        }
    }

    /// Builds the command `morpheus LINE --json --yes`.
    pub(super) fn command(&self, line: &str) -> Command {
        let args: Vec<_> = line.split_whitespace().chain(["--json", "--yes"]).collect();
        let mut command = match &self.hosts {
            JourneyHosts::Local(cli) => cli.raw_command(&args),
            JourneyHosts::Ssh(machines) if let Some(dir) = &self.previous_programs => {
                let mut command = machines.command(&dir.join("morpheus").display().to_string());
                command.args(&args);
                command
            }
            JourneyHosts::Ssh(machines) => machines.morpheus(&args),
            JourneyHosts::Cloud { cloud, cli } => {
                cloud.grant_ssh_access(cli);
                cli.command(&args)
            }
            JourneyHosts::HandMade(hosts) => hosts.morpheus(&args),
        };
        command.envs(self.bucket.iter().flat_map(BackupBucket::variables));
        command.env("FAKE_NIMSFOREST_NATS_SERVER", nats::nimsforest_embedded());
        command.env("STAGING_PASSWORD", STAGING_PASSWORD);
        command.env("ANTHROPIC_API_KEY", "unused").current_dir(self.home());
        command
    }

    pub(super) fn run(&self, line: &str) -> CapturedCommandOutput {
        run_command(&mut self.command(line))
    }

    #[track_caller]
    pub(super) fn run_ok(&self, line: &str) -> Value {
        println!("{} morpheus {line}", jiff::Timestamp::now());
        self.run(line).assert_exit_code(0).json()
    }

    /// Builds the command that applies the spec of the planted forest, with the additional top-level `keys`.
    pub(super) fn apply_command(&self, keys: &str) -> Command {
        let ingress = if self.runs_nimsforest { "" } else { INGRESS_KEYS };
        let accounts = if self.has_accounts { example_accounts() } else { "" };
        let backup = self.bucket.as_ref().map(BackupBucket::spec_section).unwrap_or_default();
        let https = self.pebble.as_ref().map(shop::automatic_https_keys).unwrap_or_default();
        let keys = shop::with_copies(keys, self.nim_copies);
        let spec = format!("name: grove\n{ingress}\n{accounts}\n{backup}\n{https}\n{keys}\n");
        fs::write(self.home().join("spec.yaml"), spec).unwrap();
        self.command("apply -f spec.yaml --timeout 5m")
    }

    pub(super) fn apply(&self, keys: &str) -> CapturedCommandOutput {
        run_command(&mut self.apply_command(keys))
    }

    /// Applies the forest's current spec after `edit` has changed it.
    pub(super) fn apply_edited(&self, timeout: &str, edit: impl FnOnce(&mut Value)) -> CapturedCommandOutput {
        let mut spec = self.run_ok("export grove");
        edit(&mut spec);
        fs::write(self.home().join("edited.yaml"), spec.to_string()).unwrap();
        self.run(&format!("apply -f edited.yaml --prune --timeout {timeout}"))
    }

    /// Runs `morpheus backup create grove FLAGS` once no scheduled backup is in progress, and returns its output.
    #[track_caller]
    pub(super) fn create_backup(&self, flags: &str) -> Value {
        let create = || self.run(&format!("backup create grove {flags}"));
        let has_run = |output: &CapturedCommandOutput| output.json()["error"]["reason"] != "backup_running";
        wait_for_value("no other backup is in progress", create, has_run).assert_exit_code(0).json()
    }

    /// Returns the operator's home directory, in which morpheus runs.
    pub(super) fn home(&self) -> &Path {
        match &self.hosts {
            JourneyHosts::Local(cli) => cli.state.path(),
            JourneyHosts::Ssh(machines) => machines.home.path(),
            JourneyHosts::Cloud { cli, .. } => cli.home.path(),
            JourneyHosts::HandMade(hosts) => hosts.cli.state.path(),
        }
    }

    /// Makes `hostname` resolve to `addresses` for morpheus.
    pub(super) fn set_dns_records(&self, hostname: &str, addresses: &[IpAddr]) {
        let JourneyHosts::Cloud { cli, .. } = &self.hosts else { panic!("this step needs the cloud") };
        cli.set_dns_records(hostname, addresses);
    }

    /// Returns the directory of the registry and the signed document.
    pub(super) fn share_dir(&self) -> PathBuf {
        match &self.hosts {
            JourneyHosts::Local(cli) => cli.share_dir(),
            JourneyHosts::Ssh(machines) => {
                machines.find_built_in_share().map_or_else(|| machines.path("share"), |(_, dir)| dir)
            }
            JourneyHosts::Cloud { cloud, .. } => cloud.share_dir(),
            JourneyHosts::HandMade(hosts) => hosts.registry().with_file_name(""),
        }
    }

    pub(super) fn has_built_in_share(&self) -> bool {
        matches!(&self.hosts, JourneyHosts::Ssh(machines) if !machines.has_config())
    }

    /// Returns the member that hosts the built-in share, if there is one.
    pub(super) fn share_host(&self) -> Option<JourneyNode> {
        let JourneyHosts::Ssh(machines) = &self.hosts else { return None };
        let (number, _) = machines.find_built_in_share()?;
        self.nodes().into_iter().find(|node| self.machine_of(node) == number)
    }

    /// Returns the operator's XDG configuration directory.
    pub(super) fn config_dir(&self) -> PathBuf {
        self.home().join(if self.is_remote() { ".config" } else { "config" })
    }

    /// Returns whether the nodes run on other hosts than the operator's.
    pub(super) fn is_remote(&self) -> bool {
        matches!(self.hosts, JourneyHosts::Ssh(_) | JourneyHosts::Cloud { .. })
    }

    /// Returns `text` for a forest on ssh machines, and nothing for another one.
    pub(super) fn if_ssh<'a>(&self, text: &'a str) -> &'a str {
        if matches!(self.hosts, JourneyHosts::Ssh(_)) { text } else { "" }
    }

    /// Returns the fixture of a local forest, and panics for another one.
    #[track_caller]
    pub(super) fn local(&self) -> &LocalForestCliFixture {
        let JourneyHosts::Local(cli) = &self.hosts else { panic!("this step needs a local forest") };
        cli
    }

    /// Returns the simulated cloud, and panics for a forest on other hosts.
    #[track_caller]
    pub(super) fn cloud(&self) -> &SimulatedCloud {
        let JourneyHosts::Cloud { cloud, .. } = &self.hosts else { panic!("this step needs the cloud") };
        cloud
    }

    /// Returns the CA, and panics for a forest without automatic certificates.
    #[track_caller]
    pub(super) fn pebble(&self) -> &PebbleServer {
        self.pebble.as_ref().expect("this step needs automatic certificates")
    }

    pub(super) fn nodes(&self) -> Vec<JourneyNode> {
        parse_nodes(&self.run("status grove").json())
    }

    /// Runs `work` on the host of `node`, with the address at which programs there reach the node.
    pub(super) fn on_host<T: Send>(&self, node: &JourneyNode, work: impl FnOnce(IpAddr) -> T + Send) -> T {
        let host = match &self.hosts {
            JourneyHosts::Local(_) | JourneyHosts::HandMade(_) => return work(node.ip),
            JourneyHosts::Ssh(_) => self.machine_of(node) + 1,
            JourneyHosts::Cloud { cloud, .. } => {
                cloud.server_hosts().into_iter().find(|(_, ip)| *ip == node.ip).unwrap().0
            }
        };
        self.network().in_namespace(host, || work(Ipv4Addr::LOCALHOST.into()))
    }

    pub(super) fn connect_to(&self, node: &JourneyNode) -> BlockingJetStreamTestClient {
        self.on_host(node, |ip| BlockingJetStreamTestClient::connect(&[(ip, 4222).into()]))
    }

    /// Connects to the first node.
    pub(super) fn connect(&self) -> BlockingJetStreamTestClient {
        self.connect_to(&self.nodes()[0])
    }

    /// Returns the body of the agent's response to `GET path`, which is empty if the agent does not respond.
    pub(super) fn get(&self, node: &JourneyNode, path: &str) -> String {
        let response = self.on_host(node, |ip| http::get((ip, 8223).into(), path));
        response.map(|response| response.body).unwrap_or_default()
    }

    /// Returns whether the node's `/readyz` has the status 200.
    pub(super) fn is_ready(&self, node: &JourneyNode) -> bool {
        let response = self.on_host(node, |ip| http::get((ip, 8223).into(), "/readyz"));
        response.is_ok_and(|response| response.code == 200)
    }

    /// Returns the node's `/health`, or null.
    pub(super) fn health(&self, node: &JourneyNode) -> Value {
        serde_json::from_str(&self.get(node, "/health")).unwrap_or_default()
    }

    /// Waits until `stream` has a leader, and returns its response to `STREAM.INFO`.
    pub(super) fn stream_info(&self, stream: &str) -> Value {
        let client = self.connect();
        let request = || {
            client.run(async |js| {
                js.request(format!("STREAM.INFO.{stream}"), &json!({})).await.unwrap_or(Value::Null)
            })
        };
        wait_for_value("the stream has a leader", request, |info| info["cluster"]["leader"].is_string())
    }

    /// Deletes streams that would be in the way of later steps.
    pub(super) fn delete_streams(&self, names: &[impl AsRef<str>]) {
        let client = self.connect();
        for name in names {
            let subject = format!("$JS.API.STREAM.DELETE.{}", name.as_ref());
            let delete = || {
                let response = client.run(async |js| js.client().request(subject.clone(), "".into()).await);
                response.map_or(Value::Null, |response| serde_json::from_slice(&response.payload).unwrap())
            };
            // An earlier attempt can have deleted the stream although its response was late.
            wait_for_value(&subject, delete, |response| {
                response["success"] == true || response["error"]["code"] == 404
            });
        }
    }

    pub(super) fn leader_of(&self, stream: &str) -> JourneyNode {
        let info = self.stream_info(stream);
        self.nodes().into_iter().find(|node| info["cluster"]["leader"] == node.id).unwrap()
    }

    /// Waits until the first two nodes, which monitor the streams, have the last sequence of `stream` on disk.
    #[track_caller]
    pub(super) fn wait_until_sequence_is_recorded(&self, stream: &str) {
        let last = self.stream_info(stream)["state"]["last_seq"].take();
        for node in self.nodes().into_iter().take(2) {
            let path = self.state_dir(&node).join("stream-history.json");
            let read = || serde_json::from_slice(&fs::read(&path).unwrap_or_default()).unwrap_or(Value::Null);
            let description = format!("{} has recorded sequence {last} of {stream}", node.id);
            wait_for_value(&description, read, |history| history["streams"][stream]["last_seq"] == last);
        }
    }

    pub(super) fn state_dir(&self, node: &JourneyNode) -> PathBuf {
        self.node_dir(node, "state", "var-lib/forest-agent")
    }

    pub(super) fn runtime_dir(&self, node: &JourneyNode) -> PathBuf {
        self.node_dir(node, "run", "run/forest-agent")
    }

    pub(super) fn data_dir(&self, node: &JourneyNode) -> PathBuf {
        self.node_dir(node, "data", "var-lib/nimsforest/jetstream")
    }

    /// Returns the directory of the message blocks of the replica of `stream` on `node`.
    pub(super) fn blocks_dir(&self, node: &JourneyNode, stream: &str) -> PathBuf {
        let accounts = fs::read_dir(self.data_dir(node).join("jetstream")).unwrap();
        let mut dirs =
            accounts.map(|account| account.unwrap().path().join("streams").join(stream).join("msgs"));
        dirs.find(|dir| dir.is_dir()).unwrap()
    }

    fn node_dir(&self, node: &JourneyNode, local: &str, on_machine: &str) -> PathBuf {
        match &self.hosts {
            JourneyHosts::Local(_) => {
                self.home().join("morpheus/local/forests/grove").join(&node.id).join(local)
            }
            JourneyHosts::Ssh(machines) => machines.disk_path(self.machine_of(node), on_machine),
            JourneyHosts::Cloud { cloud, .. } => {
                let mut disks = HashMap::new();
                cloud.for_each_machine(|machine| {
                    disks.insert(machine.name.clone(), machine.disk_dir().to_owned());
                });
                disks[&node.id].join(on_machine)
            }
            JourneyHosts::HandMade(hosts) => {
                hosts.node(node).path(if local == "data" { "jetstream" } else { local })
            }
        }
    }

    /// Runs `work` while all processes of a local `node` are stopped.
    pub(super) fn while_frozen<T>(&self, node: &JourneyNode, work: impl FnOnce() -> T) -> T {
        let mut processes = self.local().processes();
        processes.retain(|(_, line)| line.contains(&format!("/{}/", node.id)));
        processes.iter().for_each(|(pid, _)| process::signal(*pid, Signal::STOP));
        let result = work();
        processes.iter().for_each(|(pid, _)| process::signal(*pid, Signal::CONT));
        result
    }

    /// Runs a shell command on the ssh machine of `node`, and returns its output.
    #[track_caller]
    pub(super) fn run_on(&self, node: &JourneyNode, line: &str) -> String {
        let JourneyHosts::Ssh(machines) = &self.hosts else { panic!("the forest has no ssh machines") };
        machines.run(self.machine_of(node), line).assert_exit_code(0).stdout
    }

    /// Kills all processes of `node`. A machine in the cloud never returns.
    pub(super) fn kill(&mut self, node: &JourneyNode) {
        let machine = matches!(self.hosts, JourneyHosts::Ssh(_)).then(|| self.machine_of(node));
        match &mut self.hosts {
            // NimsForest has the node's directory only in its environment, but it is the only node.
            JourneyHosts::Local(cli) if self.runs_nimsforest => kill_matching(cli, ""),
            JourneyHosts::Local(cli) => kill_matching(cli, &format!("/{}/", node.id)),
            JourneyHosts::Ssh(machines) => machines.kill(machine.unwrap()),
            JourneyHosts::Cloud { cloud, .. } => return cloud.crash_machine(&node.id),
            JourneyHosts::HandMade(hosts) => hosts.node_mut(node).kill(),
        }
        wait_until("the agent has exited", || self.health(node).is_null().then_some(()));
    }

    /// Kills `node`, and deletes its state and its store.
    pub(super) fn destroy(&mut self, node: &JourneyNode) {
        self.kill(node);
        fs::remove_dir_all(self.state_dir(node).parent().unwrap()).unwrap();
    }

    /// Boots the ssh machine of a killed node. A local node has none.
    pub(super) fn power_on(&mut self, node: &JourneyNode) {
        let machine = matches!(self.hosts, JourneyHosts::Ssh(_)).then(|| self.machine_of(node));
        if let (JourneyHosts::Ssh(machines), Some(machine)) = (&mut self.hosts, machine) {
            machines.power_on(machine);
            machines.wait_for_sshd(machine);
        }
    }

    /// Boots the machines of the `killed` nodes, if they have any, and runs `morpheus node repair`.
    #[track_caller]
    pub(super) fn repair(&mut self, killed: &[JourneyNode]) -> Value {
        killed.iter().for_each(|node| self.power_on(node));
        let result = self.run_ok("node repair grove --timeout 5m");
        let reports: Vec<Value> =
            self.nodes().iter().map(|node| self.health(node)).filter(Value::is_object).collect();
        assert!(
            reports.iter().any(|report| report["role"] != "standby" && report["status"] != "fail"),
            "the repair has ended before NimsForest was operational: {reports:#?}"
        );
        result
    }
}

/// Returns the nodes that the `output` of a command lists.
fn parse_nodes(output: &Value) -> Vec<JourneyNode> {
    let parse = |node: &Value| JourneyNode {
        id: node["node_id"].as_str().unwrap().to_owned(),
        ip: node["ip"].as_str().unwrap().parse().unwrap(),
    };
    output["nodes"].as_array().unwrap().iter().map(parse).collect()
}
