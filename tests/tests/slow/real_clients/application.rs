//! Runs the programs of `morpheus user show --code`, in all four languages. They reach the forest by a DNS name, which
//! exists only in their own mount namespaces.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::command::run_with_timeout;
use forest_tests::executables::built_binary;
use forest_tests::wait::wait_for_value;
use serde_json::json;

use super::programs::{RunningClient, test_file};
use crate::common::cli_host::LocalForestCliFixture;

/// The user `shop` has the values of the examples, so the Rust example works as Cargo has built it.
const SPEC: &str = "name: grove
nodes: 3
clients: { hostnames: [nats.example.org] }
streams:
  ORDERS:
    subjects: ['orders.>']
    consumers:
      billing: { ack_wait: 5s }
      python: { ack_wait: 5s, filter_subject: 'orders.*' }
      javascript: { ack_wait: 5s, filter_subject: 'orders.*' }
      go: { ack_wait: 5s, filter_subject: 'orders.*' }
users:
  shop: { publish: ['orders.>'], consume: [ORDERS/billing] }
  till: { publish: ['orders.>'], password: '${TILL_PASSWORD}' }
  python: { consume: [ORDERS/python] }
  javascript: { consume: [ORDERS/javascript] }
  go: { consume: [ORDERS/go] }
  monitor: { system: true }
";
const PASSWORD: &str = "a-long-password-of-the-till";
/// The languages whose printed text the test runs.
const LANGUAGES: [&str; 3] = ["python", "javascript", "go"];

/// An address whose client port drops connection attempts, like that of a machine without power.
struct SilentAddress {
    ip: IpAddr,
    _full_queue: (TcpListener, TcpStream),
}

impl SilentAddress {
    fn new() -> Self {
        // The resolver puts the address first that is closest to 127.0.0.1.
        let ip = IpAddr::V4(Ipv4Addr::new(127, 0, 0, rand::random_range(100..=254)));
        let listener = TcpListener::bind((ip, 4224)).unwrap();
        rustix::net::listen(&listener, 0).unwrap();
        Self { ip, _full_queue: (listener, TcpStream::connect((ip, 4224)).unwrap()) }
    }
}

/// A program that is ready to run.
struct Application {
    /// The working directory, which also has the files of the resolver.
    dir: PathBuf,
    command_line: Vec<PathBuf>,
}

impl Application {
    /// Saves the program of `user`, and compiles it if necessary. The forest's name leads to `addresses`.
    fn install(cli: &LocalForestCliFixture, user: &str, language: &str, addresses: &[IpAddr]) -> Self {
        let dir = cli.state.path().join(format!("{user}-{language}"));
        fs::create_dir(&dir).unwrap();
        let printed =
            run_with_timeout(&mut cli.raw_command(&["user", "show", "grove", user, "--code", language]));
        assert!(printed.status.success(), "{printed:?}");
        let code = String::from_utf8(printed.stdout).unwrap();

        let command_line = match language {
            "python" => {
                fs::write(dir.join("app.py"), code).unwrap();
                vec!["/usr/bin/python3".into(), "app.py".into()]
            }
            "javascript" => {
                fs::write(dir.join("app.mjs"), code).unwrap();
                symlink(test_file("../.tools/nats-js/node_modules"), dir.join("node_modules")).unwrap();
                vec!["node".into(), "app.mjs".into()]
            }
            "go" => vec![compile_go(&dir, &code)],
            _ => vec![install_rust_example(cli, &dir, &code)],
        };

        let hosts: Vec<_> = addresses.iter().map(|ip| format!("{ip} nats.example.org\n")).collect();
        fs::write(dir.join("hosts"), hosts.concat()).unwrap();
        fs::write(dir.join("resolv.conf"), "nameserver 127.0.0.99\n").unwrap();
        Self { dir, command_line }
    }

    fn start(&self, args: &[&str]) -> RunningClient {
        let script =
            r#"mount --bind hosts /etc/hosts && mount --bind resolv.conf /etc/resolv.conf && exec "$@""#;
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", script, "sh"]).args(&self.command_line).args(args);
        command.current_dir(&self.dir).env("PYTHONPATH", test_file("../.tools/nats-py"));
        RunningClient::start(command.env("RESOLV_MULTI", "on").env("TILL_PASSWORD", PASSWORD))
    }
}

/// Compiles `code` with Debian's package of nats.go, and returns the executable.
fn compile_go(dir: &Path, code: &str) -> PathBuf {
    fs::write(dir.join("main.go"), code).unwrap();
    let mut command = Command::new("go");
    command.args(["build", "-o", "app", "main.go"]).current_dir(dir);
    command.env("GO111MODULE", "off").env("GOPATH", "/usr/share/gocode");
    command.env("GOCACHE", test_file("../target/go-cache"));

    let output = run_with_timeout(&mut command);
    assert!(output.status.success(), "{output:?}");
    dir.join("app")
}

/// Returns the built example, after checking that only its comments, attributes and paths differ from `code`.
fn install_rust_example(cli: &LocalForestCliFixture, dir: &Path, code: &str) -> PathBuf {
    let mut source = fs::read_to_string(test_file("../cli/examples/application/main.rs")).unwrap();
    let login = cli.run_ok(&["user", "show", "grove", "shop"]);
    for (key, name) in [("key_file", "shop.nk"), ("ca_file", "ca.pem")] {
        let path = login[key].as_str().unwrap();
        symlink(path, dir.join(name)).unwrap();
        source = source.replace(name, path);
    }

    let is_code = |line: &&str| !line.trim_start().starts_with("//") && !line.starts_with("#![");
    assert_eq!(Vec::from_iter(code.lines().filter(is_code)), Vec::from_iter(source.lines().filter(is_code)));
    built_binary("examples/application")
}

#[test]
#[ignore = "slow: make test-slow"]
fn printed_programs_skip_a_silent_address_store_a_retried_message_once_and_work_through_a_restart() {
    let cli = LocalForestCliFixture::new();
    let applied = run_with_timeout(cli.apply_command(SPEC, &[]).env("TILL_PASSWORD", PASSWORD));
    assert!(applied.status.success(), "{applied:?}");
    let nodes = cli.addresses("grove", 4222);
    let silent = SilentAddress::new();
    let addresses = [silent.ip, nodes[0].ip(), nodes[1].ip(), nodes[2].ip()];

    let install = |user, language| Application::install(&cli, user, language, &addresses);
    let mut publishers = vec![install("shop", "rust")];
    let mut workers = vec![publishers[0].start(&["work"])];
    for language in LANGUAGES {
        install("monitor", language).start(&[]).wait_for_output(&["connected\n"]);
        publishers.push(install("till", language));
        workers.push(install(language, language).start(&["work"]));
    }
    assert_delivered("first", &start_publishers(&publishers, "first"), &workers);

    // The stream stores each attempt that has a new ID, and the publishers miss its acknowledgements.
    let client = BlockingJetStreamTestClient::connect(&nodes);
    set_no_ack(&client, true);
    let retrying = start_publishers(&publishers, "retried");
    for publisher in &retrying {
        publisher.wait_for_output(&["retrying message"]);
    }
    set_no_ack(&client, false);
    assert_delivered("retried", &retrying, &workers);

    cli.wait_until_healthy("grove", 3);
    let restarted = cli.run_ok(&["node", "restart", "grove"]);
    assert_eq!(restarted["result"], "applied");
    assert_delivered("last", &start_publishers(&publishers, "last"), &workers);

    let published = 3 * publishers.len();
    assert_eq!(client.request("STREAM.INFO.ORDERS", &json!({}))["state"]["messages"], published);
    for consumer in LANGUAGES.into_iter().chain(["billing"]) {
        wait_for_value(
            "the worker has acknowledged every message",
            || client.request(&format!("CONSUMER.INFO.ORDERS.{consumer}"), &json!({})),
            |info| info["ack_floor"]["stream_seq"] == published,
        );
    }
}

fn set_no_ack(client: &BlockingJetStreamTestClient, no_ack: bool) {
    let mut config = client.request("STREAM.INFO.ORDERS", &json!({}))["config"].take();
    config["no_ack"] = no_ack.into();
    client.request("STREAM.UPDATE.ORDERS", &config);
}

/// Lets each program publish `text`, followed by its index.
fn start_publishers(programs: &[Application], text: &str) -> Vec<RunningClient> {
    let numbered = programs.iter().enumerate();
    numbered.map(|(index, program)| program.start(&["publish", &format!("{text} {index}")])).collect()
}

#[track_caller]
fn assert_delivered(text: &str, publishers: &[RunningClient], workers: &[RunningClient]) {
    for (index, publisher) in publishers.iter().enumerate() {
        publisher.wait_for_output(&["stored in ORDERS"]);
        for worker in workers {
            worker.wait_for_output(&[&format!("received {text} {index}")]);
        }
    }
}
