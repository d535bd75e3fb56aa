//! Starts the Node.js client, nats-py, the mosquitto clients and a leaf nats-server.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use forest_tests::wait::wait_for_value;
use forest_tests::{command, nats};
use serde_json::Value;
use tempfile::NamedTempFile;

use crate::common::cli_host::LocalForestCliFixture;
use crate::common::schema;

/// A client process whose output can be read while it runs. Dropping it kills the process.
pub(super) struct RunningClient {
    child: Child,
    output: NamedTempFile,
}

impl RunningClient {
    pub(super) fn start(command: &mut Command) -> Self {
        let output = NamedTempFile::new().unwrap();
        let file = || output.as_file().try_clone().unwrap();
        let child = command.stdin(Stdio::null()).stdout(file()).stderr(file()).spawn();
        Self { child: child.expect("`make test-full` should have installed the client"), output }
    }

    /// Waits until the client has printed one of `texts`, and returns its output.
    #[track_caller]
    pub(super) fn wait_for_output(&self, texts: &[&str]) -> String {
        wait_for_value(
            &format!("the client prints one of {texts:?}"),
            || fs::read_to_string(self.output.path()).unwrap(),
            |output| texts.iter().any(|text| output.contains(text)),
        )
    }

    /// Returns the address at which a leaf node accepts clients, once it is connected to the forest.
    pub(super) fn leaf_address(&self) -> SocketAddr {
        self.wait_for_output(&["Leafnode connection created"]);
        let log = self.wait_for_output(&["Server is ready"]);
        let (_, rest) = log.split_once("Listening for client connections on ").unwrap();
        rest.lines().next().unwrap().parse().unwrap()
    }
}

impl Drop for RunningClient {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub(super) fn test_file(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

/// The output of `morpheus user add` for a user of the forest `grove`.
pub(super) struct PrintedLogin(Value);

impl PrintedLogin {
    pub(super) fn of(cli: &LocalForestCliFixture, user: &str) -> Self {
        let output = cli.run_ok(&["user", "add", "grove", user])["details"].take();
        schema::assert_matches_schema("user-add", &output);
        let login = Self(output);
        let servers: Value = login.text("servers").split(',').collect();
        assert_eq!(login.0["tested_servers"], servers, "{}", login.0["warnings"]);
        login
    }

    pub(super) fn text(&self, key: &str) -> &str {
        self.0[key].as_str().unwrap_or_else(|| panic!("{key} is missing: {}", self.0))
    }

    /// Starts a Node.js publisher for the comma-separated `urls`.
    pub(super) fn start_node_js(&self, urls: &str, subject: &str) -> RunningClient {
        let mut command = Command::new("node");
        command.arg(test_file("clients/publish.cjs"));
        command.env("NODE_PATH", test_file("../.tools/nats-js/node_modules"));
        RunningClient::start(command.args([urls, self.text("key_file"), self.text("ca_file"), subject]))
    }

    /// Starts a nats-py publisher, with the interpreter that has Debian's PyNaCl.
    pub(super) fn start_python(&self, subject: &str) -> RunningClient {
        let mut command = Command::new("/usr/bin/python3");
        command.arg(test_file("clients/publish.py")).env("PYTHONPATH", test_file("../.tools/nats-py"));
        command.args([self.text("servers"), self.text("key_file"), self.text("ca_file"), subject]);
        RunningClient::start(&mut command)
    }

    /// Starts a leaf node with the printed configuration, after `edit` has changed a copy of it.
    pub(super) fn start_leaf(&self, edit: impl FnOnce(String) -> String) -> RunningClient {
        let config = NamedTempFile::new().unwrap();
        fs::write(config.path(), edit(fs::read_to_string(self.text("leaf_config_file")).unwrap())).unwrap();
        let leaf =
            RunningClient::start(Command::new(nats::server()).args(["-p", "-1", "-c"]).arg(config.path()));
        leaf.wait_for_output(&["Server is ready"]);
        leaf
    }

    /// Builds the mosquitto command `line`, for the printed server with the index `server`.
    fn mosquitto_command(&self, server: usize, line: &str) -> Command {
        let url = url::Url::parse(self.text("mqtt_servers").split(',').nth(server).unwrap()).unwrap();
        let password = fs::read_to_string(self.text("mqtt_password_file")).unwrap();
        let (program, args) = line.split_once(' ').unwrap();
        // The programs buffer their log messages unless they write to a terminal.
        let mut command = Command::new("stdbuf");
        command.args(["-oL", program, "-h", url.host_str().unwrap(), "-p", &url.port().unwrap().to_string()]);
        command.args(["--cafile", self.text("ca_file"), "-u", self.text("user"), "-P", password.trim()]);
        command.args(args.split(' '));
        command
    }

    /// Starts the mosquitto command `line` in the background.
    pub(super) fn start_mosquitto(&self, server: usize, line: &str) -> RunningClient {
        RunningClient::start(&mut self.mosquitto_command(server, line))
    }

    /// Runs the mosquitto command `line` once, and returns all that it prints.
    pub(super) fn run_mosquitto(&self, server: usize, line: &str) -> String {
        let output = command::run_with_timeout(&mut self.mosquitto_command(server, line));
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    }

    /// Repeats the mosquitto command `line` until it prints `expected`, because a login fails during an election.
    #[track_caller]
    pub(super) fn expect_mosquitto(&self, server: usize, line: &str, expected: &str) {
        let description = format!("`{line}` prints {expected:?}");
        wait_for_value(&description, || self.run_mosquitto(server, line), |output| output.contains(expected));
    }
}
