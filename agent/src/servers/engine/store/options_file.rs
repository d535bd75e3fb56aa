//! The file with the engine's [`JetStreamStoreOptions`], which its configuration includes.
//!
//! nats-server refuses a whole reload, including new routes and credentials, if `sync_interval` has changed or a limit
//! is lower. Before 2.12.7 it also refuses a higher limit. While a server runs, the file therefore holds the values that
//! the server reports, or higher limits that it can reload. It gets any other value only before a start.

use std::path::{Path, PathBuf};

use forest_basics::fault::Fault;

use crate::config::AgentSettings;
use crate::host::state_file::StateFileKind;
use crate::servers::engine::config_files::{is_written_for_user, write_for_user};
use crate::servers::engine::lame_duck;
use crate::servers::engine::store::options::JetStreamStoreOptions;

/// Name of the file with the engine's sync policy and store limits, next to its configuration file.
pub const STORE_OPTIONS_FILE_NAME: &str = StateFileKind::StoreOptions.name();

const HEADER: &str = "# written by forest-agent before each start; changes are overwritten\n";
/// The last line, whose absence shows that the file is damaged.
const FOOTER: &str = "# end\n";

/// The include file with the engine's sync policy and store limits.
pub struct StoreOptionsFile<'a> {
    settings: &'a AgentSettings,
    path: PathBuf,
}

impl<'a> StoreOptionsFile<'a> {
    pub fn new(settings: &'a AgentSettings) -> Self {
        Self { settings, path: settings.runtime_dir.join(STORE_OPTIONS_FILE_NAME) }
    }

    /// Writes the options for a server that is about to start.
    ///
    /// # Errors
    /// Fails with `data_dir` if the store cannot be inspected, and with `state_dir` if the file cannot be written.
    pub fn write_for_next_start(&self) -> Result<(), Fault> {
        let configured = JetStreamStoreOptions::configured(self.settings)?;
        let options = configured.raised_to_demand(self.settings)?;
        let text = render(options);
        if is_written_for_user(self.user(), &self.path, &text) {
            return Ok(());
        }
        if options != configured {
            tracing::warn!(
                max_file_store = options.max_file,
                max_memory_store = options.max_memory,
                "raised a JetStream store limit, because the existing streams need more than is configured"
            );
        }
        write_for_user(self.user(), &self.path, &text)
    }

    /// Makes the file hold `options`, which the running server `pid` has reported or can reload.
    ///
    /// # Errors
    /// Fails with `state_dir` if the file cannot be written.
    pub fn restore(&self, pid: u32, options: JetStreamStoreOptions) -> Result<(), Fault> {
        let text = render(options);
        // The report may be outdated. If the file has been written for the next server, this one has exited before, so
        // the order of these checks matters.
        if is_written_for_user(self.user(), &self.path, &text) || !lame_duck::is_alive(pid) {
            return Ok(());
        }
        write_for_user(self.user(), &self.path, &text)
    }

    /// Writes the file if it is missing or damaged, so that the configuration can be validated. An intact file keeps
    /// its values, and is made readable for the current `engine.user`.
    ///
    /// # Errors
    /// Fails like [`Self::write_for_next_start`].
    pub fn ensure_exists(&self) -> Result<(), Fault> {
        match read_if_complete(&self.path) {
            Some(text) if is_written_for_user(self.user(), &self.path, &text) => Ok(()),
            Some(text) => write_for_user(self.user(), &self.path, &text),
            None => self.write_for_next_start(),
        }
    }

    fn user(&self) -> Option<&str> {
        self.settings.engine.user.as_deref()
    }
}

fn render(options: JetStreamStoreOptions) -> String {
    format!("{HEADER}{}\n{FOOTER}", store_option_lines(options).join("\n"))
}

fn read_if_complete(path: &Path) -> Option<String> {
    std::fs::read_to_string(path).ok().filter(|text| text.starts_with(HEADER) && text.ends_with(FOOTER))
}

/// Returns the lines of the `jetstream` block that set `options`.
pub fn store_option_lines(options: JetStreamStoreOptions) -> [String; 3] {
    [
        format!("sync_interval: \"{}\"", options.sync),
        format!("max_memory_store: {}", options.max_memory),
        format!("max_file_store: {}", options.max_file),
    ]
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::host::state_file::tests::settings;

    #[test]
    fn options_file_keeps_the_values_of_a_running_server_until_the_next_start() {
        let dir = tempfile::tempdir().unwrap();
        let settings = settings(dir.path());
        let file = StoreOptionsFile::new(&settings);
        let contents = || fs::read_to_string(&file.path).unwrap();
        let running = JetStreamStoreOptions { sync: "2m".parse().unwrap(), max_memory: 5, max_file: 7 };

        file.restore(std::process::id(), running).unwrap();
        file.ensure_exists().unwrap();
        assert!(contents().contains("sync_interval: \"2m\"\nmax_memory_store: 5\nmax_file_store: 7\n"));

        file.write_for_next_start().unwrap();
        let mut exited = std::process::Command::new("true").spawn().unwrap();
        exited.wait().unwrap();
        file.restore(exited.id(), running).unwrap();
        assert!(contents().contains("sync_interval: \"always\""), "an outdated report was applied");

        fs::write(&file.path, HEADER).unwrap();
        file.ensure_exists().unwrap();
        assert!(contents().contains("sync_interval: \"always\""), "the damaged file was kept");
    }
}
