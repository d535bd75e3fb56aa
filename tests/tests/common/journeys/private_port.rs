//! The steps in which applications without TLS, and some without a login, use the port of `clients.private`.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use forest_tests::command::{RunningCommand, run_with_timeout};
use forest_tests::wait::{wait_for_value, wait_until};
use serde_json::{Value, json};

use super::accounts::STAGING_PASSWORD;
use super::agreement::Journey;
use super::forest::{JourneyForest, JourneyNode, OPERATOR_HOST};

const PORT: u16 = 4225;
/// The hosts with the lower half of the private addresses are admitted. The operator's is one of them.
const ADMITTED_NETWORK: &str = "10.9.0.0/25";
/// A machine that no node has, and its address in the other half.
const UNLISTED_HOST: usize = 9;
const UNLISTED_ADDRESS: &str = "10.9.0.200";
const LANGUAGES: [&str; 3] = ["python", "javascript", "go"];
const TIMEOUT: Duration = Duration::from_secs(3);

/// A client that speaks the protocol by hand.
struct PlainClient {
    stream: BufReader<TcpStream>,
    info: Value,
}

impl PlainClient {
    /// Returns `None` unless a server greets it and accepts the `login`.
    fn connect(address: impl Into<SocketAddr>, login: &Value) -> Option<Self> {
        let stream = TcpStream::connect_timeout(&address.into(), TIMEOUT).ok()?;
        stream.set_read_timeout(Some(TIMEOUT)).ok()?;
        let mut client = Self { stream: BufReader::new(stream), info: Value::Null };
        client.info = serde_json::from_str(client.read_line()?.strip_prefix("INFO ")?).ok()?;

        write!(client.stream.get_mut(), "CONNECT {login}\r\n").ok()?;
        client.is_connected().then_some(client)
    }

    fn anonymous(address: impl Into<SocketAddr>) -> Option<Self> {
        Self::connect(address, &json!({}))
    }

    fn read_line(&mut self) -> Option<String> {
        let mut line = String::new();
        self.stream.read_line(&mut line).ok().filter(|length| *length > 0).map(|_| line)
    }

    fn is_connected(&mut self) -> bool {
        self.stream.get_mut().write_all(b"PING\r\n").is_ok()
            && std::iter::from_fn(|| self.read_line()).any(|line| line == "PONG\r\n")
    }
}

pub(super) fn client_without_a_login_is_admitted_only_while_its_network_is_listed(journey: &mut Journey) {
    let forest = &journey.forest;
    let nodes = forest.nodes();
    let apply = |private: Value| {
        forest.apply_edited("2m", |spec| spec["clients"]["private"] = private).assert_exit_code(0).json()
    };

    let applied = apply(json!({"from": ["127.0.0.0/8"], "no_auth_user": "probe"}));

    let urls = Vec::from_iter(nodes.iter().map(|node| format!("nats://{}:{PORT}", node.ip)));
    assert_eq!(applied["details"]["private_port_urls"], json!(urls));
    let mut client = wait_until("the greeting names every node", || {
        let client = PlainClient::anonymous((nodes[0].ip, PORT)).expect("the client was refused");
        Some(client).filter(|it| it.info["connect_urls"].as_array().unwrap().len() == nodes.len())
    });
    assert!(PlainClient::connect((nodes[0].ip, PORT), &json!({"user": "probe", "pass": "wrong"})).is_none());
    let removal = forest.run("user remove grove probe").assert_exit_code(2);
    assert!(removal.stdout.contains("no_auth_user"), "{removal:?}");
    assert!(client.is_connected());

    apply(json!({"from": ["10.0.0.0/8"], "no_auth_user": "probe"}));

    assert!(!client.is_connected() && PlainClient::anonymous((nodes[0].ip, PORT)).is_none());
    forest.apply("").assert_exit_code(0);
    assert!(TcpStream::connect((nodes[0].ip, PORT)).is_err());
}

pub(super) fn applications_with_only_a_url_outlast_a_restart_and_a_death(journey: &mut Journey) {
    let forest = &mut journey.forest;
    let nodes = forest.nodes();
    let mut users = vec!["legacy", "limited"];
    if !forest.runs_nimsforest {
        users.push("tenant");
    }
    open_port(forest, &users);
    let first = SocketAddr::from((private_address(forest, &nodes[0]), PORT));
    wait_until("the greeting names every node", || {
        let client = forest.network().in_namespace(OPERATOR_HOST, || PlainClient::anonymous(first))?;
        client.info["connect_urls"].get(nodes.len() - 1).map(drop)
    });

    let mut applications = Vec::new();
    for user in users {
        let login = if user == "legacy" { String::new() } else { format!("{user}:{STAGING_PASSWORD}@") };
        for language in LANGUAGES {
            let name = format!("{language}-{user}");
            let mut command = application_command(forest, language);
            command.args([&format!("nats://{login}{first}"), &name]);
            let running = forest.network().in_namespace(OPERATOR_HOST, || RunningCommand::new(&mut command));
            applications.push((name, running));
        }
    }
    assert_all_work(&applications);

    forest.run_ok("node restart grove --timeout 5m");
    assert_all_work(&applications);

    forest.kill(&nodes[0]);
    assert_all_work(&applications);
    drop(applications);
    forest.repair(&nodes[..1]);
}

pub(super) fn client_without_a_login_is_refused_everywhere_else(journey: &mut Journey) {
    let forest = &journey.forest;
    let network = forest.network();
    let nodes = forest.nodes();
    let host = forest.machine_of(&nodes[0]) + 1;
    let public_address = |host| Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, u16::try_from(host).unwrap());
    for host in [OPERATOR_HOST, host] {
        network.add_address(host, public_address(host), 64).unwrap();
    }
    for line in ["link add docker0 up type bridge", "address add 172.17.0.1/16 dev docker0"] {
        network.run(host, &Vec::from_iter(["ip"].into_iter().chain(line.split(' ')))).unwrap();
    }
    open_port(forest, &["legacy"]);
    network.add_private_ipv4_interface(UNLISTED_HOST, UNLISTED_ADDRESS).unwrap();
    let private = private_address(forest, &nodes[0]);
    let is_admitted =
        |from, to: SocketAddr| network.in_namespace(from, || PlainClient::anonymous(to)).is_some();

    assert!(is_admitted(OPERATOR_HOST, (private, PORT).into()));
    wait_until("the containers' bridge is served", || {
        is_admitted(host, ([172, 17, 0, 1], PORT).into()).then_some(())
    });
    // The firewall admits the other nodes at any of their addresses, so only the agent can refuse this one.
    assert!(!is_admitted(forest.machine_of(&nodes[1]) + 1, (nodes[0].ip, PORT).into()));
    for is_flushed in [false, true] {
        for (from, to) in [
            (UNLISTED_HOST, SocketAddr::from((private, PORT))),
            (OPERATOR_HOST, (public_address(host), PORT).into()),
            (OPERATOR_HOST, (private, 4224).into()),
        ] {
            if is_flushed {
                network.run(host, &["nft", "flush", "ruleset"]).unwrap();
            }
            assert!(!is_admitted(from, to), "host {from} was admitted at {to}");
        }
    }

    let login = forest.run_ok("user show grove legacy");
    let ca_file = login["ca_file"].as_str().unwrap().into();
    let options = async_nats::ConnectOptions::new().add_root_certificates(ca_file);
    let url = login["servers"].as_str().unwrap().split(',').next().unwrap();
    let refusal = network.in_namespace(OPERATOR_HOST, || {
        tokio::runtime::Runtime::new().unwrap().block_on(options.connect(url)).unwrap_err()
    });
    assert_eq!(refusal.kind(), async_nats::ConnectErrorKind::AuthorizationViolation);
}

fn private_address(forest: &JourneyForest, node: &JourneyNode) -> IpAddr {
    Ipv4Addr::new(10, 9, 0, u8::try_from(forest.machine_of(node) + 1).unwrap()).into()
}

/// Attaches the nodes to a private network, and applies a spec in which each of the `users` has a consumer for each language.
/// `legacy` needs no login, `limited` has only grants, and `tenant` has an account of its own.
fn open_port(forest: &JourneyForest, users: &[&str]) {
    let hosts = forest.nodes().into_iter().map(|node| forest.machine_of(&node) + 1);
    for host in hosts.chain([OPERATOR_HOST]) {
        forest.network().add_private_ipv4_interface(host, &format!("10.9.0.{host}")).unwrap();
    }

    let edit = |spec: &mut Value| {
        spec["clients"]["private"] =
            json!({"from": [ADMITTED_NETWORK, "172.17.0.0/16"], "no_auth_user": "legacy"});
        for &user in users {
            let account = if user == "tenant" { &mut spec["accounts"]["tenants"] } else { &mut *spec };
            account["kv"]["settings"] = json!({});
            account["streams"]["MOVED"]["subjects"] = json!(["moved.*"]);
            let names = LANGUAGES.map(|language| format!("{language}-{user}"));
            for name in &names {
                account["streams"]["MOVED"]["consumers"][name] =
                    json!({"filter_subject": format!("moved.{name}")});
            }

            account["users"][user] = match user {
                "limited" => json!({
                    "publish": ["moved.*"], "subscribe": ["_INBOX.>"], "kv": {"settings": "write"},
                    "consume": names.map(|name| format!("MOVED/{name}")),
                }),
                _ => json!({"unrestricted": true}),
            };
            if user != "legacy" {
                account["users"][user]["password"] = json!("${STAGING_PASSWORD}");
            }
        }
    };
    forest.apply_edited("5m", edit).assert_exit_code(0);
}

/// Returns the command of the application in `language`, which is compiled if necessary.
fn application_command(forest: &JourneyForest, language: &str) -> Command {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    let source = |name| tests.join("clients/unchanged").join(name);
    let mut command;
    match language {
        "python" => {
            command = Command::new("/usr/bin/python3");
            command.arg(source("app.py")).env("PYTHONPATH", tests.join("../.tools/nats-py"));
        }
        "javascript" => {
            command = Command::new("node");
            command.arg(source("app.cjs")).env("NODE_PATH", tests.join("../.tools/nats-js/node_modules"));
        }
        _ => {
            let program = forest.home().join("app");
            let mut build = Command::new("go");
            build.args(["build", "-o"]).arg(&program).arg(source("app.go"));
            build.env("GO111MODULE", "off").env("GOPATH", "/usr/share/gocode");
            let output = run_with_timeout(build.env("GOCACHE", tests.join("../target/go-cache")));
            assert!(output.status.success(), "{output:?}");
            command = Command::new(program);
        }
    }
    command
}

/// Waits until each of the `applications` has finished a round that it began after this call.
#[track_caller]
fn assert_all_work(applications: &[(String, RunningCommand)]) {
    let count_rounds = |application: &RunningCommand| application.stdout_so_far().lines().count();
    let goals = Vec::from_iter(applications.iter().map(|(_, application)| count_rounds(application) + 2));

    for ((name, application), goal) in applications.iter().zip(goals) {
        let read = || {
            (count_rounds(application), String::from_utf8_lossy(&application.stderr_so_far()).into_owned())
        };
        wait_for_value(&format!("{name} works"), read, |(rounds, _)| *rounds >= goal);
    }
}
