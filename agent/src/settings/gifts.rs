//! Validates the launch options in the `engine` section: environment variables, arguments and files. Errors never show
//! a value.

use std::path::{Component, Path, PathBuf};

use forest_core::secret::Secret;
use forest_core::variable;
use forest_core::yaml::{Field, Problem, Table};

use super::value;
use super::{EngineKind, File, Gifts};

/// NimsForest's main configuration file, which references all its other files.
pub(super) const FOREST_YAML: &str = "forest.yaml";
/// The variable that gives NimsForest the path of forest.yaml.
const CONFIG: &str = "FOREST_CONFIG";
/// The arguments allowed for nats-server. Everything else is set in the configuration file that the agent writes.
const OF_NATS_SERVER: [&str; 7] = ["-D", "-V", "-VV", "-DV", "-DVV", "--debug", "--trace"];

/// Validates `env`, `env_file`, `secrets`, `args` and `files`.
pub(super) fn gifts(table: &Table<'_>, kind: EngineKind) -> Result<Gifts, Problem> {
    let gifts = Gifts {
        env: table.get("env").map_or(Ok(Vec::new()), |field| env(&field))?,
        env_file: table.get("env_file").map(|field| value::path(&field)).transpose()?,
        secrets: table.get("secrets").map_or(Ok(Vec::new()), |field| secrets(&field))?,
        args: table.get("args").map_or(Ok(Vec::new()), |field| args(&field, kind))?,
        files: table.get("files").map_or(Ok(Vec::new()), |field| files(&field, kind))?,
    };
    let pairs = table.get("env").map_or(Ok(Vec::new()), |field| field.pairs())?;
    match pairs.iter().find(|(name, _)| *name == CONFIG && !gifts.files.is_empty()) {
        None => Ok(gifts),
        Some((_, value)) => Err(value.problem(
            "conflicts with engine.files, for which the agent sets this variable to the path of forest.yaml",
            "remove the variable or engine.files",
        )),
    }
}

fn env(field: &Field<'_>) -> Result<Vec<(String, Secret)>, Problem> {
    let pairs = field.pairs()?;
    pairs.iter().map(|(name, value)| Ok((named(value, name)?, value.text()?.into()))).collect()
}

/// Parses a list of variable names. Their values are in the forest's secrets.
fn secrets(field: &Field<'_>) -> Result<Vec<String>, Problem> {
    field.list()?.iter().map(|item| named(item, item.text()?)).collect()
}

fn named(field: &Field<'_>, name: &str) -> Result<String, Problem> {
    match variable::objection(name) {
        None => Ok(name.to_owned()),
        Some(why) if variable::is_name(name) => Err(field.problem(format!("{name} {why}"), "remove it")),
        Some(why) => Err(field.problem(why, "use a name like ANTHROPIC_API_KEY")),
    }
}

fn args(field: &Field<'_>, kind: EngineKind) -> Result<Vec<String>, Problem> {
    let words: Vec<String> =
        field.list()?.iter().map(|item| item.text().map(str::to_owned)).collect::<Result<_, _>>()?;
    let fits = |word: &String| kind == EngineKind::Nimsforest || OF_NATS_SERVER.contains(&word.as_str());
    match words.iter().all(fits) {
        true => Ok(words),
        false => Err(field.problem(
            "nats-server accepts only debug flags here, because the agent generates its configuration",
            format!("use only {}", OF_NATS_SERVER.join(", ")),
        )),
    }
}

fn files(field: &Field<'_>, kind: EngineKind) -> Result<Vec<File>, Problem> {
    if kind == EngineKind::NatsServer {
        return Err(field.problem(
            "is not supported for nats-server, which reads only the configuration that the agent generates",
            "remove engine.files, or set engine.kind to nimsforest",
        ));
    }
    let mut files: Vec<File> = Vec::new();
    for item in field.list()? {
        let table = item.table()?;
        let (path, source) =
            (table.require("path", FOREST_YAML)?, table.require("source", "/mnt/forest/bin/…")?);
        let file = File {
            path: relative(&path)?,
            source: value::path(&source)?,
            sha256: value::sha256(&table.require("sha256", "…")?)?,
        };
        if files.iter().any(|other| other.path.starts_with(&file.path) || file.path.starts_with(&other.path))
        {
            return Err(
                path.problem("conflicts with the path of another file", "give each file a distinct path")
            );
        }
        files.push(file);
    }
    match files.is_empty() || files.iter().any(|file| file.path == Path::new(FOREST_YAML)) {
        true => Ok(files),
        false => Err(field.problem(
            "does not include forest.yaml, which NimsForest needs to find the other files",
            "add a file with `path: forest.yaml`; paths inside it are relative to its directory",
        )),
    }
}

/// Parses a relative path that stays inside the directory of the engine's files.
fn relative(field: &Field<'_>) -> Result<PathBuf, Problem> {
    let path = PathBuf::from(field.text()?);
    let is_plain = |part: Component<'_>| matches!(part, Component::Normal(_));
    match path.components().all(is_plain) && path.components().next().is_some() {
        true => Ok(path),
        false => Err(field.problem("must be a relative path without `..`", "use a path like scripts/parser.lua")),
    }
}
