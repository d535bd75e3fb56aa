//! Collects the results of a provider's checks of the operator's setup, and reports them in a common format.

use std::path::{Path, PathBuf};

use clap::ValueEnum;
use forest_core::reason::Reason;
use serde::Serialize;
use serde_json::json;

use crate::config::find;
use crate::environment::Environment;
use crate::failure::Failure;
use crate::ui::table::table;
use crate::ui::{Done, counted};

/// The area that `morpheus check` examines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// The configuration file
    Config,
    /// IPv6 connectivity, the provider's API and the API token
    Network,
    /// The ssh client and the SSH key for new machines
    Ssh,
    /// The share that holds the registry
    Storage,
}

/// Result of one check.
#[derive(Debug, Serialize)]
struct Item {
    part: &'static str,
    name: &'static str,
    status: &'static str,
    detail: String,
    reason: Option<&'static str>,
}

/// Collector of check results.
pub(super) struct Checks<'a> {
    items: Vec<Item>,
    pub(super) named: Option<&'a Path>,
    pub(super) env: &'a Environment,
}

impl<'a> Checks<'a> {
    /// Creates an empty collector. `config_path` is the configuration file given on the command line.
    pub(super) fn new(named: Option<&'a Path>, env: &'a Environment) -> Self {
        Self { items: Vec::new(), named, env }
    }

    pub(super) fn note(&mut self, part: &'static str, name: &'static str, found: Result<String, Failure>) {
        self.items.push(match found {
            Ok(detail) => Item { part, name, status: "pass", detail, reason: None },
            Err(err) => {
                Item { part, name, status: "fail", detail: err.message, reason: Some(err.reason.code()) }
            }
        });
    }

    pub(super) fn warn(&mut self, part: &'static str, name: &'static str, detail: String) {
        self.items.push(Item { part, name, status: "warn", detail, reason: None });
    }

    pub(super) fn path(&self) -> Result<PathBuf, Failure> {
        find(self.named, self.env).file()
    }

    /// Warns if other users can access the file, because it may contain secrets.
    pub(super) fn private(&mut self, path: &Path) {
        use std::os::unix::fs::PermissionsExt as _;
        let open = path.metadata().is_ok_and(|meta| meta.permissions().mode() & 0o077 != 0);
        if open {
            let path = path.display();
            self.warn(
                "config",
                "permissions",
                format!("{path} is accessible to other users; if it contains a secret, run: chmod 600 {path}"),
            );
        }
    }

    pub(super) fn done(self) -> Done {
        let failed = self.items.iter().find(|item| item.status == "fail");
        let warned = self.items.iter().any(|item| item.status == "warn");
        let status = if failed.is_some() {
            "fail"
        } else if warned {
            "warn"
        } else {
            "pass"
        };
        let problem = failed.map(|item| {
            let count = self.items.iter().filter(|item| item.status == "fail").count();
            let first = format!("{} {}", item.part, item.name);
            Failure::new(
                Reason::CheckFailed,
                format!("{} failed, starting with: {first}", counted(count, "check")),
            )
        });
        let rows = self.items.iter().map(|item| {
            vec![item.part.to_owned(), item.name.to_owned(), item.status.to_owned(), item.detail.clone()]
        });
        let text = table(&["part", "check", "status", ""], rows);
        Done::new(json!({"status": status, "checks": self.items}), text).with_problem(problem)
    }
}
