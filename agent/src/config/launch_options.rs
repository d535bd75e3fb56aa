//! Validates the launch options in the `engine` section: environment variables and arguments. Errors never show
//! a value.

use forest_core::env_var;
use forest_core::secret::Secret;
use forest_core::yaml::{ConfigField, ConfigProblem};

use super::EngineLaunchSettings;

/// The arguments allowed for nats-server. Everything else is set in the configuration file that the agent writes.
const ALLOWED_NATS_SERVER_ARGS: [&str; 7] = ["-D", "-V", "-VV", "-DV", "-DVV", "--debug", "--trace"];

/// Validates the engine's launch options in agent.yaml: `env`, `env_file`, `secrets` and `args`.
pub(super) fn parse_launch_options(table: &ConfigField<'_>) -> Result<EngineLaunchSettings, ConfigProblem> {
    let env = table.at("env").pairs()?;
    Ok(EngineLaunchSettings {
        env: env.iter().map(|(name, value)| parse_variable(name, value)).collect::<Result<_, _>>()?,
        env_file: table.at("env_file").decode()?,
        secrets: table.check("secrets", |item| parse_variable_name(item, item.text()?))?,
        args: table.at("args").decode()?,
    })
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

/// Rejects the launch options that would bypass the configuration that the agent generates for a nats-server.
pub(super) fn check_nats_server_options(table: &ConfigField<'_>) -> Result<(), ConfigProblem> {
    if let Some(field) = table.get("args")
        && !field.decode::<Vec<String>>()?.iter().all(|arg| ALLOWED_NATS_SERVER_ARGS.contains(&arg.as_str()))
    {
        return Err(field.problem(
            "nats-server accepts only debug flags here, because the agent generates its configuration",
            format!("use only {}", ALLOWED_NATS_SERVER_ARGS.join(", ")),
        ));
    }
    Ok(())
}
