//! Keeps a new configuration in `NAME.conf.next` until the server loads it.
//!
//! ```text
//!   step ──stage──► NAME.conf.next ──start, or confirmed reload──► NAME.conf
//! ```
//!
//! A server rejects a whole reload if one option needs a restart. `NAME.conf` always holds what the running server has
//! accepted, so the server can reload its pins at any time. The staged file also tells a later agent what is left to do.

use std::fs;
use std::path::Path;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::spec::server_config::ConfiguredServer;
use forest_host::engine_dir::if_exists;
use forest_host::supervisor::PreStartHook;

use super::config_files::{config_path, staged_path};
use crate::config::AgentSettings;
use crate::servers::engine::server_options::LoadedServerOptionsFile;
use crate::servers::engine::tls_files::ServerTlsFiles;

/// Moves any staged configuration to `config_path`, and records its options as loaded.
///
/// # Errors
/// Fails with `state_dir` if a file cannot be written.
pub fn commit(settings: &AgentSettings, config_path: &Path) -> Result<(), Fault> {
    if_exists(fs::rename(staged_path(config_path), config_path)).map_err(|err| {
        Fault::new(Reason::StateDir, format!("failed to replace {}: {err}", config_path.display()))
    })?;
    // The server itself reports a configuration that cannot be read.
    LoadedServerOptionsFile::new(settings, config_path)
        .record(&fs::read_to_string(config_path).unwrap_or_default())
}

/// Returns the hook that gives `server` its staged configuration, and records what it is about to load.
pub fn pre_start_hook(settings: &AgentSettings, server: ConfiguredServer) -> PreStartHook {
    let settings = settings.clone();
    PreStartHook::new(move |command| {
        let path = config_path(&settings, server);
        if !command.args.iter().any(|arg| *arg == *path) {
            return Ok(());
        }
        commit(&settings, &path)?;
        ServerTlsFiles::of(&settings, server).map_or(Ok(()), |tls| tls.record_loaded(&tls.digest_on_disk()))
    })
}

#[cfg(test)]
mod tests {
    use forest_host::supervisor::ChildCommand;

    use super::*;
    use crate::servers::engine::launch_spec::ServerLaunchSpec;

    #[test]
    fn staged_config_leaves_the_loaded_one_in_place_and_can_be_rolled_back() {
        let dir = tempfile::tempdir().unwrap();
        let settings = crate::host::state_file::tests::settings(dir.path());
        let path = config_path(&settings, ConfiguredServer::Engine);
        let [old, new] = ["old", "new"].map(|text| ServerLaunchSpec {
            command: ChildCommand::new("nats-server"),
            config_path: path.clone(),
            config: text.to_owned().into(),
            extra_files: Vec::new(),
        });
        old.stage().unwrap();
        commit(&settings, &path).unwrap();
        old.stage().unwrap();
        assert!(old.is_loaded());

        new.stage().unwrap();
        assert!(new.is_written() && !new.is_loaded() && !old.is_written());
        assert_eq!(fs::read_to_string(&path).unwrap(), "old");

        old.stage().unwrap();
        commit(&settings, &path).unwrap();
        assert!(old.is_loaded() && !new.is_written());
    }
}
