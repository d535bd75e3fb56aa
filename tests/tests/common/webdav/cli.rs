//! Runs morpheus against the registry of a WebDAV server.

use std::process::Command;

use forest_tests::apache::{ApacheServer, PASSWORD, USER};
use forest_tests::command;
use forest_tests::node::built_binary;
use serde_json::Value;
use tempfile::TempDir;

/// A fixture for the morpheus CLI whose config points to a registry on a WebDAV server.
pub(crate) struct WebDavCliFixture {
    pub(crate) home: TempDir,
    pub(crate) certificate: Option<std::path::PathBuf>,
}

impl WebDavCliFixture {
    pub(crate) fn new(apache: &ApacheServer, path: &str) -> Self {
        Self::for_url(&apache.url(path))
    }

    pub(crate) fn for_url(url: &str) -> Self {
        let home = tempfile::tempdir().unwrap();
        let config = format!(
            "registry:\n  type: storagebox\n  url: {url}\n  username: {USER}\n  password: \"${{STORAGEBOX_PASSWORD}}\"\n"
        );
        std::fs::write(home.path().join("config.yaml"), config).unwrap();
        Self { home, certificate: None }
    }

    pub(crate) fn run_json(&self, password: &str, args: &[&str]) -> (Option<i32>, Value) {
        let mut command = Command::new(built_binary("morpheus"));
        command.args(args).arg("--json").env_clear().current_dir(self.home.path());
        command.env("HOME", self.home.path()).env("MORPHEUS_CONFIG", "config.yaml");
        command.env("STORAGEBOX_PASSWORD", password);
        command.envs(self.certificate.as_ref().map(|file| ("SSL_CERT_FILE", file)));
        let output = command::run_with_timeout(&mut command);
        let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        assert!(!stdout.contains(PASSWORD) && !stderr.contains(PASSWORD), "{stdout}{stderr}");
        let json = serde_json::from_str(&stdout).unwrap_or_else(|_| panic!("{stdout}{stderr}"));
        (output.status.code(), json)
    }

    /// Runs `morpheus list`, asserts that it fails, and returns the reason code.
    pub(crate) fn list_failure_reason(&self, password: &str) -> String {
        let (code, json) = self.run_json(password, &["list"]);
        assert_eq!(code, Some(1), "{json}");
        json["error"]["reason"].as_str().expect("the error has no reason code").to_owned()
    }
}
