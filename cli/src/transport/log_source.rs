//! The place from which a node's log is read: its journal or its log files.

use tokio::process::Command;

use super::journal;
use super::log_files::NodeLogFiles;
use super::logs::LogQuery;

/// The place where a node's logs are read.
pub(crate) enum LogSource {
    /// An SSH destination, and the command that prints the journal there. The agent has redacted the journal.
    Journal(String, Box<Command>),
    /// The servers' own files on this machine, which nothing has redacted.
    Files(NodeLogFiles),
}

impl LogSource {
    /// Returns the journal of `destination`, where `root_command` runs a command line.
    pub(crate) fn journal(
        destination: String,
        query: &LogQuery,
        root_command: impl FnOnce(&[&str]) -> Command,
    ) -> Self {
        let args = journal::journalctl_args(query);
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        Self::Journal(destination, Box::new(root_command(&args)))
    }
}
