//! Launch options of the engine: the location of its files, and environment variables from
//! `agent.yaml`, the env file and the forest's secrets.

use std::collections::BTreeMap;
use std::sync::Once;

use forest_basics::env_var;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_core::signed_document::EngineVariable;
use forest_core::spec::engine_files::EngineFiles;
use forest_host::atomic_file::read_secret_file;
use forest_host::supervisor::ChildCommand;

use crate::config::AgentSettings;
use crate::host::state_file::StateFileKind;
use crate::servers::engine::EngineProperties;

/// Maximum size of the engine's environment variable file, in bytes.
const MAX_ENV_FILE_BYTES: usize = 64 << 10;

/// Adds the configured environment variables and the path of forest.yaml to `command`.
///
/// # Errors
/// Fails with `engine_env` if a variable cannot be resolved.
pub fn apply_launch_options(
    mut command: ChildCommand,
    settings: &AgentSettings,
    secrets: Option<&BTreeMap<String, EngineVariable>>,
    signed_files: &EngineFiles,
) -> Result<ChildCommand, Fault> {
    command.operator_env = resolve_env(settings, secrets)?.into_boxed_slice();
    Ok(match signed_files.forest_yaml() {
        Some(path) => command.env("FOREST_CONFIG", StateFileKind::EngineFiles.path(settings).join(path)),
        None => command,
    })
}

/// Returns the engine's environment variables without duplicates. `agent.yaml` overrides the env file, which overrides
/// the forest's secrets.
///
/// # Errors
/// Fails with `engine_env` if a named secret is missing, or the env file is unreadable, invalid or accessible to
/// others.
pub fn resolve_env(
    settings: &AgentSettings,
    secrets: Option<&BTreeMap<String, EngineVariable>>,
) -> Result<Vec<(String, Secret)>, Fault> {
    let options = &settings.engine.launch_options;
    let mut env: Vec<(String, Secret)> = Vec::new();
    let mut set = |name: &str, value: Secret| {
        env.retain(|(existing, _)| existing != name);
        env.push((name.to_owned(), value));
    };

    // An application runs the operator's scripts, so a list of the variables that it may get would protect nothing.
    let is_application = EngineProperties::of(settings).has_standby_server;
    let signed_names: Vec<&String> = match secrets {
        Some(secrets) if is_application => secrets.keys().collect(),
        _ => Vec::new(),
    };
    for name in options.secrets.iter().chain(signed_names) {
        match secrets.and_then(|secrets| secrets.get(name)) {
            Some(EngineVariable::Set(value)) => set(name, value.clone()),
            Some(EngineVariable::Unset) => {}
            None => return Err(missing_secret_fault(settings, name)),
        }
    }

    if let Some(path) = &options.env_file {
        let fault = |problem: String| {
            Fault::new(Reason::EngineEnv, format!("engine.env_file {} {problem}", path.display()))
        };
        let text = read_secret_file(path, MAX_ENV_FILE_BYTES).map_err(|err| fault(err.to_string()))?;
        let parsed = env_var::parse_env_file(text.expose());
        for line in parsed.map_err(|(line, cause)| fault(format!("line {line}: {cause}")))? {
            // A refusal would stop an engine that has been running with this value.
            if let Some(ambiguity) = line.ambiguity() {
                static WARNING: Once = Once::new();
                WARNING.call_once(|| {
                    tracing::warn!(
                        "engine.env_file: the value of {} {ambiguity}; all of it is used",
                        line.name
                    );
                });
            }
            set(line.name, line.value().into());
        }
    }

    for (name, value) in &options.env {
        set(name, value.clone());
    }
    Ok(env)
}

fn missing_secret_fault(settings: &AgentSettings, name: &str) -> Fault {
    let message = format!("{name} is listed in engine.secrets but is not set in the forest's secrets");
    let remedy = if settings.operator.keys.is_empty() {
        format!(
            "a hand-made forest has no secrets, so remove {name} from engine.secrets, and set it in engine.env_file"
        )
    } else {
        format!(
            "on the machine with the CLI, export {name} and run `morpheus env {} {name}`",
            settings.forest
        )
    };
    Fault::new(Reason::EngineEnv, message).with_remedy(remedy)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::path::Path;

    use super::*;

    fn settings(dir: &Path, engine: &str) -> AgentSettings {
        let text = format!(
            "forest_id: grove\nnode_id: n\nstate_dir: {}/state\nengine: {{ kind: nimsforest, {engine} }}\n",
            dir.display()
        );
        AgentSettings::parse(&text, Path::new("agent.yaml")).unwrap()
    }

    #[test]
    fn configured_env_vars_override_the_env_file_and_shared_secrets_and_errors_hide_values() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("env");
        let shared = [("A", "shared-a"), ("B", "shared-b"), ("C", "shared-c")];
        let secrets =
            BTreeMap::from(shared.map(|(name, value)| (name.to_owned(), EngineVariable::from(value))));
        let settings = settings(
            dir.path(),
            &format!("secrets: [A, B], env_file: {}, env: {{ A: own-a }}", file.display()),
        );
        let resolve = || resolve_env(&settings, Some(&secrets));
        assert!(resolve().unwrap_err().message.ends_with("is missing"));
        std::fs::write(&file, "A=file-a\nB='file-b'\nD=file-d\n").unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert!(resolve().unwrap_err().message.contains("chmod 600"));
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
        let env: Vec<_> = resolve().unwrap();
        let env: Vec<_> = env.iter().map(|(name, value)| (name.as_str(), value.expose())).collect();
        assert_eq!(env, [("C", "shared-c"), ("B", "file-b"), ("D", "file-d"), ("A", "own-a")]);
        std::fs::write(&file, "A=1\ns3cret\n").unwrap();
        let fault = resolve().unwrap_err();
        assert!(fault.message.ends_with("line 2: is not NAME=value"), "{fault}");
        let fault = resolve_env(&settings, None).unwrap_err();
        assert!(fault.remedy().contains("remove A from engine.secrets"), "{}", fault.remedy());
    }

    #[test]
    fn path_of_forest_yaml_is_part_of_the_server_launch_command() {
        let dir = tempfile::tempdir().unwrap();
        let files = serde_json::from_str(r#"{"a.lua": "", "config/forest.yaml": ""}"#).unwrap();
        let settings = settings(dir.path(), "secrets: []");
        let command = apply_launch_options(ChildCommand::new("/x"), &settings, None, &files).unwrap();
        let config = dir.path().join("state/files/config/forest.yaml");
        assert_eq!(command.env, [("FOREST_CONFIG".into(), config.into())]);
    }
}
