//! Launch options of the engine: extra arguments, the location of its files, and environment variables from
//! `agent.yaml`, the env file and the forest's secrets.

use std::path::PathBuf;

use forest_core::reason::Reason;
use forest_core::secret::Secret;
use forest_core::secrets::Secrets;
use forest_core::variable;

use crate::child::{Command, Gifts};
use crate::fault::Fault;
use crate::files::private_text;
use crate::settings::Settings;

/// Maximum size of the env file, in bytes.
const MOST: usize = 64 << 10;
/// NimsForest's main config file, through which it finds its other files.
const FOREST_YAML: &str = "forest.yaml";

/// Returns the directory that holds the engine's files.
pub fn dir(settings: &Settings) -> PathBuf {
    settings.state_dir.join("files")
}

/// Adds the configured arguments, environment variables and files to `command`.
///
/// # Errors
/// Fails with `engine_env` if a variable cannot be resolved.
pub fn give(command: Command, settings: &Settings, secrets: Option<&Secrets>) -> Result<Command, Fault> {
    let given = &settings.engine.gifts;
    let reads = given.files.iter().map(|file| file.sha256).collect();
    let command = command.args(&given.args).given(Gifts { env: variables(settings, secrets)?, reads });
    Ok(match given.files.is_empty() {
        true => command,
        false => command.env("FOREST_CONFIG", dir(settings).join(FOREST_YAML)),
    })
}

/// Returns the engine's environment variables without duplicates. `agent.yaml` overrides the env file, which overrides
/// the forest's secrets.
///
/// # Errors
/// Fails with `engine_env` if a named secret is missing, or the env file is unreadable, invalid or accessible to
/// others.
pub fn variables(settings: &Settings, secrets: Option<&Secrets>) -> Result<Vec<(String, Secret)>, Fault> {
    let given = &settings.engine.gifts;
    let mut all: Vec<(String, Secret)> = Vec::new();
    let mut set = |name: &str, value: Secret| {
        all.retain(|(known, _)| known != name);
        all.push((name.to_owned(), value));
    };
    for name in &given.secrets {
        let value = secrets.and_then(|secrets| secrets.variable(name));
        set(name, value.ok_or_else(|| unknown(settings, name))?);
    }
    if let Some(path) = &given.env_file {
        let fault = |problem: String| {
            Fault::new(Reason::EngineEnv, format!("engine.env_file {} {problem}", path.display()))
        };
        let text = private_text(path, MOST).map_err(fault)?;
        let read = variable::read(text.expose());
        for (name, value) in read.map_err(|(line, why)| fault(format!("line {line}: {why}")))? {
            set(name, value.into());
        }
    }
    for (name, value) in &given.env {
        set(name, value.clone());
    }
    Ok(all)
}

fn unknown(settings: &Settings, name: &str) -> Fault {
    let message = format!("{name} is listed in engine.secrets but is not set in the forest's secrets");
    let advice = format!("on the machine with the CLI, export {name} and run: morpheus env {} {name}", settings.forest);
    Fault::new(Reason::EngineEnv, message).advise(advice)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::path::Path;

    use forest_core::registry::Document as _;

    use super::*;

    fn settings(dir: &Path, engine: &str) -> Settings {
        let text = format!(
            "forest_id: grove\nnode_id: n\nstate_dir: {}/state\nengine: {{ kind: nimsforest, {engine} }}\n",
            dir.display()
        );
        Settings::parse(&text, Path::new("agent.yaml")).unwrap()
    }

    #[test]
    fn env_overrides_env_file_and_secrets_and_errors_hide_values() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("env");
        let shared = [("A", "shared-a"), ("B", "shared-b"), ("C", "shared-c")];
        let shared = shared.map(|(name, value)| (name.to_owned(), Some(value.into())));
        let secrets = Secrets::empty().with_variables(&shared).unwrap();
        let settings = settings(
            dir.path(),
            &format!("secrets: [A, B], env_file: {}, env: {{ A: own-a }}", file.display()),
        );
        let told = || variables(&settings, Some(&secrets));
        assert!(told().unwrap_err().message.ends_with("is missing"));
        std::fs::write(&file, "A=file-a\nB='file-b'\nD=file-d\n").unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert!(told().unwrap_err().message.contains("chmod 600"));
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
        let all: Vec<_> = told().unwrap();
        let all: Vec<_> = all.iter().map(|(name, value)| (name.as_str(), value.expose())).collect();
        assert_eq!(all, [("B", "file-b"), ("D", "file-d"), ("A", "own-a")]);
        std::fs::write(&file, "A=1\ns3cret\n").unwrap();
        let fault = told().unwrap_err();
        assert!(fault.message.ends_with("line 2: is not NAME=value"), "{fault}");
        let fault = variables(&settings, None).unwrap_err();
        assert!(fault.remedy().ends_with("morpheus env grove A"), "{}", fault.remedy());
    }

    #[test]
    fn files_and_arguments_are_part_of_the_command() {
        let dir = tempfile::tempdir().unwrap();
        let given = |digit: &str| {
            let files = format!(
                "args: [--quiet], files: [{{ path: forest.yaml, source: /x, sha256: '{}' }}]",
                digit.repeat(64)
            );
            give(Command::new("/x").args(["run"]), &settings(dir.path(), &files), None).unwrap()
        };
        let command = given("1");
        assert_eq!(command.args, ["run", "--quiet"]);
        let config = dir.path().join("state/files/forest.yaml");
        assert_eq!(command.env, [("FOREST_CONFIG".into(), config.into())]);
        assert_ne!(command.gifts.digest(), given("2").gifts.digest());
    }
}
