//! Validates the launch options in the `engine` section: environment variables, arguments and files. Errors never show
//! a value.

use std::path::{Component, PathBuf};

use forest_core::agent_yaml::FOREST_YAML;
use forest_core::env_var;
use forest_core::secret::Secret;
use forest_core::yaml::{ConfigField, ConfigProblem, KeyCheckedYamlMapping};

use super::value;
use super::{EngineFileEntry, EngineLaunchSettings};

/// The variable that gives NimsForest the path of forest.yaml.
const FOREST_CONFIG_VAR: &str = "FOREST_CONFIG";
/// The arguments allowed for nats-server. Everything else is set in the configuration file that the agent writes.
const ALLOWED_NATS_SERVER_ARGS: [&str; 7] = ["-D", "-V", "-VV", "-DV", "-DVV", "--debug", "--trace"];

/// Validates the engine's launch options in agent.yaml: `env`, `env_file`, `secrets`, `args` and `files`.
pub(super) fn parse_launch_options(
    table: &KeyCheckedYamlMapping<'_>,
) -> Result<EngineLaunchSettings, ConfigProblem> {
    let env = table.get_or_default("env").pairs()?;
    let options = EngineLaunchSettings {
        env: env.iter().map(|(name, value)| parse_variable(name, value)).collect::<Result<_, _>>()?,
        env_file: value::parse_optional_path(table, "env_file")?,
        secrets: table
            .get_or_default("secrets")
            .parse_list(|item| parse_variable_name(item, item.text()?))?,
        args: parse_args(&table.get_or_default("args"))?,
        files: table.get("files").map_or(Ok(Vec::new()), |field| parse_files(&field))?,
    };
    match env.iter().find(|(name, _)| *name == FOREST_CONFIG_VAR && !options.files.is_empty()) {
        None => Ok(options),
        Some((_, value)) => Err(value.problem(
            "conflicts with engine.files, for which the agent sets this variable to the path of forest.yaml",
            "remove the variable or engine.files",
        )),
    }
}

fn parse_variable(name: &str, value: &ConfigField<'_>) -> Result<(String, Secret), ConfigProblem> {
    Ok((parse_variable_name(value, name)?, value.text()?.into()))
}

fn parse_variable_name(field: &ConfigField<'_>, name: &str) -> Result<String, ConfigProblem> {
    match env_var::name_error(name) {
        None => Ok(name.to_owned()),
        Some(message) if env_var::is_valid_name(name) => {
            Err(field.problem(format!("{name} {message}"), "remove it"))
        }
        Some(message) => Err(field.problem(message, "use a name like ANTHROPIC_API_KEY")),
    }
}

fn parse_args(field: &ConfigField<'_>) -> Result<Vec<String>, ConfigProblem> {
    field.parse_list(|item| item.text().map(str::to_owned))
}

/// Rejects the launch options that would bypass the configuration that the agent generates for a nats-server.
pub(super) fn check_nats_server_options(table: &KeyCheckedYamlMapping<'_>) -> Result<(), ConfigProblem> {
    if let Some(field) = table.get("args")
        && !parse_args(&field)?.iter().all(|arg| ALLOWED_NATS_SERVER_ARGS.contains(&arg.as_str()))
    {
        return Err(field.problem(
            "nats-server accepts only debug flags here, because the agent generates its configuration",
            format!("use only {}", ALLOWED_NATS_SERVER_ARGS.join(", ")),
        ));
    }
    match table.get("files") {
        None => Ok(()),
        Some(field) => Err(field.problem(
            "extra files are not supported for nats-server, which reads only the configuration that the agent generates",
            "remove engine.files, or set engine.kind to nimsforest",
        )),
    }
}

fn parse_files(field: &ConfigField<'_>) -> Result<Vec<EngineFileEntry>, ConfigProblem> {
    let mut files: Vec<EngineFileEntry> = Vec::new();
    for item in field.list()? {
        let table = item.table()?;
        let path = table.require("path", FOREST_YAML)?;
        let source = table.require("source", "/mnt/forest/bin/…")?;
        let file = EngineFileEntry {
            path: parse_relative_path(&path)?,
            source: value::parse_absolute_path(&source)?,
            sha256: value::parse_sha256(&table.require("sha256", "…")?)?,
        };
        if files.iter().any(|other| other.path.starts_with(&file.path) || file.path.starts_with(&other.path))
        {
            return Err(path.problem(
                "the path conflicts with that of another engine file",
                "give each file a distinct path",
            ));
        }
        files.push(file);
    }
    match files.is_empty() || files.iter().any(EngineFileEntry::is_forest_yaml) {
        true => Ok(files),
        false => Err(field.problem(
            "the list does not include forest.yaml, which NimsForest needs to find the other files",
            "add a file with `path: forest.yaml`; paths inside it are relative to its directory",
        )),
    }
}

/// Parses a relative path that stays inside the directory of the engine's files.
fn parse_relative_path(field: &ConfigField<'_>) -> Result<PathBuf, ConfigProblem> {
    let path = PathBuf::from(field.text()?);
    let is_normal = |part: Component<'_>| matches!(part, Component::Normal(_));
    match path.components().all(is_normal) && path.components().next().is_some() {
        true => Ok(path),
        false => {
            Err(field.problem("must be a relative path without `..`", "use a path like scripts/parser.lua"))
        }
    }
}
