//! Writes the signed files of NimsForest to `files/` in the state directory.
//!
//! They are written only directly before a start, and NimsForest starts only if all were written. It therefore never sees
//! a mix of two versions, and the directory shows which version the running process has loaded.

use std::path::Path;
use std::{fs, io};

use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::spec::engine_files::EngineFiles;
use forest_host::atomic_file::allow_traversal;
use forest_host::engine_dir::if_exists;

use crate::config::AgentSettings;
use crate::host::state_file::StateFileKind;
use crate::servers::engine::config_files::{is_written_for_user, write_for_user};

/// Returns whether the directory holds exactly `files`, and the engine's user can read them. Blocks.
pub fn are_installed(settings: &AgentSettings, files: &EngineFiles) -> bool {
    let Ok(files) = files.as_installed() else { return false };
    let dir = StateFileKind::EngineFiles.path(settings);
    let user = settings.engine.user.as_deref();
    count_files(&dir).is_ok_and(|count| count == files.iter().count())
        && files.iter().all(|(path, text)| is_written_for_user(user, &dir.join(path), text))
}

/// Makes the directory hold exactly `files`. NimsForest must not be running on this node. Blocks.
///
/// # Errors
/// Fails with `engine_files` if the directory cannot be written.
pub fn install(settings: &AgentSettings, files: &EngineFiles) -> Result<(), Fault> {
    let dir = StateFileKind::EngineFiles.path(settings);
    let user = settings.engine.user.as_deref();
    let fault = |cause: String| {
        Fault::new(
            Reason::EngineFiles,
            format!("failed to install NimsForest's files in {}: {cause}", dir.display()),
        )
    };

    let files = &files.as_installed().map_err(|err| fault(err.to_string()))?;
    if !are_installed(settings, files) {
        if_exists(fs::remove_dir_all(&dir)).map_err(|err| fault(err.to_string()))?;
        for (path, text) in files.iter() {
            write_for_user(user, &dir.join(path), text).map_err(|cause| fault(cause.message))?;
        }
    }

    // This is done for installed files too, because the agent may have been killed after writing the last one.
    if user.is_some() {
        for (path, _) in files.iter() {
            for parent in Path::new(path).ancestors().skip(1) {
                allow_traversal(&dir.join(parent)).map_err(|err| fault(format_chain(&err)))?;
            }
        }
    }
    Ok(())
}

/// Returns the number of files below `dir`, which need not exist.
fn count_files(dir: &Path) -> io::Result<usize> {
    let mut count = 0;
    for entry in if_exists(fs::read_dir(dir))?.into_iter().flatten() {
        let entry = entry?;
        count += if entry.file_type()?.is_dir() { count_files(&entry.path())? } else { 1 };
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use serde_json::json;

    use super::*;

    #[test]
    fn mix_of_two_versions_counts_as_neither_and_is_replaced_as_a_whole() {
        let state = tempfile::tempdir().unwrap();
        let text = format!("forest_id: f\nnode_id: n\nstate_dir: {}\n", state.path().display());
        let settings = AgentSettings::parse(&text, Path::new("agent.yaml")).unwrap();
        let [old, new] = [json!({"forest.yaml": "old", "scripts/a.lua": ""}), json!({"forest.yaml": "new"})]
            .map(|files| serde_json::from_value::<EngineFiles>(files).unwrap());
        let forest_yaml = StateFileKind::EngineFiles.path(&settings).join("forest.yaml");
        assert!(are_installed(&settings, &EngineFiles::default()));
        install(&settings, &old).unwrap();
        assert!(are_installed(&settings, &old));

        fs::write(&forest_yaml, "new").unwrap();
        assert!(!are_installed(&settings, &old) && !are_installed(&settings, &new));

        install(&settings, &new).unwrap();
        assert!(
            are_installed(&settings, &new)
                && !StateFileKind::EngineFiles.path(&settings).join("scripts").exists()
        );
        assert_eq!(fs::metadata(forest_yaml).unwrap().permissions().mode() & 0o777, 0o600);
    }
}
