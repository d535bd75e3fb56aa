//! Runs `morpheus open` and reads its page.

use std::net::SocketAddr;
use std::process::Command;

use forest_tests::command::RunningCommand;
use forest_tests::http;
use forest_tests::process::signal;
use forest_tests::wait::{wait_for_value, wait_until};
use rustix::process::Signal;
use serde_json::Value;

use super::schema::assert_matches_schema;

/// A running `morpheus open`, which is killed on drop.
pub(crate) struct OpenedStatusPage {
    command: RunningCommand,
    address: SocketAddr,
    path: String,
}

impl OpenedStatusPage {
    /// Starts `command`, which must be `morpheus open --json`, and waits for the address of the page.
    pub(crate) fn start(command: &mut Command) -> Self {
        let command = RunningCommand::new(command);
        let output: Value = wait_until("morpheus prints the address", || {
            serde_json::from_slice(&command.stdout_so_far()).ok()
        });
        assert_matches_schema("open", &output);
        let url = output["url"].as_str().unwrap();
        let (address, token) = url.trim_start_matches("http://").split_once('/').unwrap();
        Self { command, address: address.parse().unwrap(), path: format!("/{token}") }
    }

    /// Interrupts the command, and asserts that it exits successfully.
    pub(crate) fn stop(self) {
        signal(self.command.id(), Signal::INT);
        assert_eq!(self.command.wait_with_output().status.code(), Some(0));
    }

    /// Waits until the HTML of the page contains all of `parts`.
    pub(crate) fn wait_for(&self, parts: &[&str]) {
        wait_for_value(
            &format!("the status page shows {parts:?}"),
            || http::get(self.address, &self.path).unwrap().body,
            |page| parts.iter().all(|part| page.contains(part)),
        );
    }
}
