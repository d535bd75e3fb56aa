//! `morpheus config schema`: lists and prints the JSON schemas of morpheus and forest-agent.
//!
//! The schemas are generated from the types that the programs read and write, so they always describe this version.
//!
//! `cli/tests/golden/json-contract.txt` records every key and its type, so that a change shows up in review. To update that
//! file, delete it and run `cargo test -p morpheus --lib schema`.

use clap::Args;
use forest_basics::suggest::closest_match;
use forest_basics::yaml::ConfigFile;
use forest_core::health::HealthReport;
use forest_core::node_files::agent_yaml::AgentYaml;
use forest_core::output::{self as agent, CompletionsOutput, ErrorOutput};
use forest_core::spec::ForestSpec;
use forest_core::streams::verification::VerificationReport;
use forest_core::streams::{BalancePlan, DataSafetyPlan, StreamInventory};
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{JsonSchema, Schema};
use serde::Serialize;

use super::change::{ApplyOutput, ChangeReport};
use super::user::output::{UserAddOutput, UserFromOutput, UserListOutput, UserShowOutput};
use super::{
    VersionOutput, backup, config, connect, doctor, env, events, list, notify, open, operator, revoke,
    streams, verify,
};
use crate::commands::grow::report::GrowCommandReport;
use crate::commands::status::report::StatusReport;
use crate::config::ConfigYaml;
use crate::error::CliError;
use crate::execute::rotation::ClientCaBundleReport;
use crate::machines::checks::SetupCheckOutput;
use crate::transport::logs::LogLine;
use crate::ui::table::Table;
use crate::ui::{CliCommandResult, CommandResult};

/// Arguments of `morpheus config schema`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus config schema
  morpheus config schema status > status.schema.json")]
pub struct SchemaArgs {
    /// Name of the schema to print (default: list the names)
    pub name: Option<String>,
}

const CONFIG_FILE_SCHEMAS: &[NamedSchema] = &[
    NamedSchema { name: "spec", title: "a forest spec, morpheus export", generate: ForestSpec::file_schema },
    NamedSchema { name: "config", title: "config.yaml", generate: ConfigYaml::file_schema },
    NamedSchema { name: "agent-config", title: "agent.yaml", generate: AgentYaml::file_schema },
];

/// The outputs of morpheus, then those of forest-agent's commands, then the bodies of its endpoints.
const OUTPUT_SCHEMAS: &[NamedSchema] = &[
    output::<ChangeReport>("change", "every morpheus command that changes a forest"),
    output::<ApplyOutput>("apply", "details of morpheus apply, if the forest has a TLS port"),
    output::<backup::create::BackupCreateOutput<'_>>("backup-create", "morpheus backup create"),
    output::<backup::key::BackupKeyOutput>("backup-key", "morpheus backup key"),
    output::<backup::list::BackupListOutput<'_>>("backup-list", "morpheus backup list"),
    output::<backup::restore::BackupRestoreOutput<'_>>(
        "backup-restore",
        "details of morpheus backup restore",
    ),
    output::<backup::verify::BackupVerifyOutput<'_>>("backup-verify", "morpheus backup verify"),
    output::<CompletionsOutput>("completions", "morpheus config completions, forest-agent completions"),
    output::<config::ConfigValueOutput<'_>>("config-get", "morpheus config get"),
    output::<config::ConfigListOutput<'_>>("config-list", "morpheus config list"),
    output::<config::ConfigPathOutput>("config-path", "morpheus config path, morpheus config init"),
    output::<config::ConfigSetOutput<'_>>("config-set", "morpheus config set"),
    output::<connect::ConnectOutput<'_>>("connect", "morpheus connect"),
    output::<DataSafetyPlan>(
        "data-plan",
        "--dry-run of the forest-agent commands that stop or remove a server",
    ),
    output::<doctor::DoctorOutput<'_>>("doctor", "morpheus doctor"),
    output::<env::EnvOutput<'_>>("env", "morpheus env, details of its changes"),
    output::<ErrorOutput>("error", "any command or request that fails without a result"),
    output::<events::ForestEventsOutput<'_>>("forest-events", "morpheus events"),
    output::<GrowCommandReport>("grow", "morpheus grow without --nodes"),
    output::<list::ListOutput>("list", "morpheus list"),
    output::<LogLine>("logs", "one line of morpheus logs"),
    output::<open::OpenOutput<'_>>("open", "morpheus open"),
    output::<operator::OperatorListOutput>(
        "operator",
        "morpheus auth operator list, details of the changing operator commands",
    ),
    output::<operator::OperatorKeyOutput>("operator-key", "morpheus auth operator key"),
    output::<revoke::RevokeOutput>("revoke", "details of morpheus auth revoke"),
    output::<ClientCaBundleReport>("rotate", "details of morpheus auth rotate"),
    output::<SchemaListOutput>("schema", "morpheus config schema"),
    output::<SetupCheckOutput>("setup-check", "morpheus config check"),
    output::<StatusReport>("status", "morpheus status"),
    output::<agent::StreamReadOutput>("stream-read", "morpheus stream read, forest-agent read"),
    output::<agent::JobReplayOutput>("stream-replay", "morpheus stream replay, forest-agent replay"),
    output::<streams::StreamsOutput<'_>>("streams", "morpheus stream list"),
    output::<UserAddOutput<'_>>("user-add", "details of morpheus user add"),
    output::<UserFromOutput<'_>>("user-from", "details of morpheus user from"),
    output::<UserListOutput<'_>>("user-list", "morpheus user list"),
    output::<UserShowOutput<'_>>("user-show", "morpheus user show"),
    output::<notify::NotifyOutput>("notify", "morpheus notify"),
    output::<agent::QueueOutput>("queue", "morpheus queue, forest-agent queue"),
    output::<verify::VerifyOutput<'_>>("verify", "morpheus stream verify"),
    output::<VersionOutput>("version", "morpheus version"),
    output::<BalancePlan>("balance-plan", "forest-agent rebalance, details of morpheus stream rebalance"),
    output::<agent::CheckOutput>("check", "forest-agent check"),
    output::<agent::CheckStateOutput>("check-state", "forest-agent check-state"),
    output::<agent::ForgetOutput>("forget", "forest-agent forget"),
    output::<agent::InstallOutput>("install", "forest-agent install"),
    output::<agent::LeaveOutput>("leave", "forest-agent leave"),
    output::<agent::NodeBackupOutput>("node-backup", "forest-agent backup create"),
    output::<agent::PinOutput>("pin", "forest-agent pin"),
    output::<agent::PromoteOutput>("promote", "forest-agent promote, details of morpheus node promote"),
    output::<agent::RegisterOutput>("register", "forest-agent register"),
    output::<agent::RejoinOutput>("rejoin", "forest-agent rejoin"),
    output::<agent::RemountOutput>("remount", "forest-agent remount"),
    output::<agent::RestartOutput>("restart", "forest-agent restart"),
    output::<agent::UninstallOutput>("uninstall", "forest-agent uninstall"),
    output::<agent::UpgradeOutput>("upgrade", "forest-agent upgrade"),
    output::<VerificationReport>(
        "verification-report",
        "forest-agent verify, details of morpheus stream verify --repair",
    ),
    output::<agent::AgentEventsResponse>("events", "GET /events"),
    output::<agent::ForestHealthResponse>("forest", "GET /forest"),
    output::<HealthReport>("health", "GET /health, forest-agent status"),
    output::<agent::LivenessResponse>("livez", "GET /livez"),
    output::<agent::ReadinessResponse>("readyz", "GET /readyz"),
    output::<StreamInventory>("stream-inventory", "GET /streams, forest-agent streams"),
];

/// The schemas that `morpheus config schema` can print.
#[derive(Debug, Serialize, JsonSchema)]
struct SchemaListOutput {
    schemas: Vec<&'static NamedSchema>,
}

/// A JSON schema and its name.
#[derive(Debug, Serialize, JsonSchema)]
struct NamedSchema {
    /// The argument for `morpheus config schema`.
    name: &'static str,
    /// What the schema describes.
    title: &'static str,
    #[serde(skip)]
    generate: fn() -> Schema,
}

fn all_schemas() -> impl Iterator<Item = &'static NamedSchema> {
    CONFIG_FILE_SCHEMAS.iter().chain(OUTPUT_SCHEMAS)
}

/// Declares that the commands or endpoints in `title` print a `T`.
const fn output<T: Serialize + JsonSchema>(name: &'static str, title: &'static str) -> NamedSchema {
    NamedSchema { name, title, generate: output_schema::<T> }
}

/// Returns the schema of a serialized `T`, in which a key is required unless serialization may skip it.
fn output_schema<T: JsonSchema>() -> Schema {
    let settings = SchemaSettings::draft2020_12().for_serialize();
    settings
        .with_transform(RecursiveTransform(forbid_unknown_keys))
        .into_generator()
        .into_root_schema_for::<T>()
}

/// Makes an object's schema reject the keys that it does not list, unless it explicitly allows them. The types cannot
/// say this with `deny_unknown_fields`, because they must still parse the output of a newer agent.
fn forbid_unknown_keys(schema: &mut Schema) {
    if schema.get("type").is_some_and(|kind| kind == "object") && schema.get("properties").is_some() {
        schema.ensure_object().entry("additionalProperties").or_insert(false.into());
    }
}

/// Returns the schema called `name`.
///
/// # Errors
/// `usage` if there is none. The message suggests a similar name.
pub fn find_schema(name: &str) -> Result<Schema, CliError> {
    let Some(named) = all_schemas().find(|named| named.name == name) else {
        let suggestion = closest_match(name, all_schemas().map(|named| named.name));
        let suggestion = suggestion.map(|name| format!(" (did you mean `{name}`?)")).unwrap_or_default();
        let message = format!("there is no schema `{}`{suggestion}", name.escape_default());
        let next = "to list the names, run `morpheus config schema`";
        return Err(CliError::usage(message).with_next(next));
    };
    let mut schema = (named.generate)();
    schema.insert("title".to_owned(), named.title.into());
    Ok(schema)
}

pub(super) fn run(args: &SchemaArgs) -> CommandResult {
    if let Some(name) = &args.name {
        return Ok(CliCommandResult::new(&find_schema(name)?, "").always_json());
    }
    let rows = all_schemas().map(|named| vec![named.name.to_owned(), named.title.to_owned()]);
    Ok(CliCommandResult::new(
        &SchemaListOutput { schemas: all_schemas().collect() },
        Table::new(&["name", "describes"], rows),
    ))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::Value;

    use super::*;
    use crate::golden::assert_text_matches_golden_file;

    /// Writes a schema in a notation like TypeScript's, such as `{name: string, tags?: [string]}`.
    fn summarize(schema: &Value) -> String {
        let list = |key: &str| schema[key].as_array().map(|items| items.iter());
        let alternatives = |items: Vec<String>| items.join(" | ");
        if let Some(values) = list("enum") {
            return alternatives(values.map(Value::to_string).collect());
        }
        if let Some(value) = schema.get("const") {
            return value.to_string();
        }
        if let Some(path) = schema["$ref"].as_str() {
            return path.trim_start_matches("#/$defs/").to_owned();
        }
        if let Some(variants) = list("oneOf").or_else(|| list("anyOf")) {
            return alternatives(variants.map(summarize).collect());
        }
        let summarize_type = |kind: &Value| match (kind.as_str(), schema["properties"].as_object()) {
            (Some("array"), _) => format!("[{}]", summarize(&schema["items"])),
            (Some("object"), Some(properties)) => {
                let keys = properties.iter().map(|(key, value)| {
                    let is_required = list("required").is_some_and(|mut keys| keys.any(|name| name == key));
                    format!("{key}{}: {}", if is_required { "" } else { "?" }, summarize(value))
                });
                format!("{{{}}}", keys.collect::<Vec<_>>().join(", "))
            }
            (kind, _) => kind.unwrap_or("any").to_owned(),
        };
        match list("type") {
            Some(kinds) => alternatives(kinds.map(summarize_type).collect()),
            None => summarize_type(&schema["type"]),
        }
    }

    /// The output and its schema come from the same type, so validating one against the other cannot detect a renamed
    /// key. Scripts depend on the keys: a change to the golden file other than an addition breaks them.
    #[test]
    fn keys_and_types_of_all_json_output_match_the_recorded_contract() {
        let mut outputs = String::new();
        let mut types = BTreeSet::new();
        for named in OUTPUT_SCHEMAS {
            let schema = (named.generate)().to_value();
            outputs.push_str(&format!("{} = {}\n", named.name, summarize(&schema)));
            let definitions = schema["$defs"].as_object().into_iter().flatten();
            types.extend(
                definitions.map(|(name, definition)| format!("{name} = {}\n", summarize(definition))),
            );
        }
        let types: String = types.into_iter().collect();
        assert_text_matches_golden_file("json-contract.txt", &format!("{outputs}\n{types}"));
    }
}
