//! Validates the environment variables in the `engine` section. Errors never show a value.

use forest_basics::env_var;
use forest_basics::secret::Secret;
use forest_basics::yaml::{ConfigField, ConfigProblem};

use super::EngineLaunchSettings;

/// Validates the engine's launch options in agent.yaml: `env`, `env_file` and `secrets`.
pub(super) fn parse_launch_options(table: &ConfigField<'_>) -> Result<EngineLaunchSettings, ConfigProblem> {
    let env = table.at("env").pairs()?;
    Ok(EngineLaunchSettings {
        env: env.iter().map(|(name, value)| parse_variable(name, value)).collect::<Result<_, _>>()?,
        env_file: table.at("env_file").decode()?,
        secrets: table.check("secrets", |item| parse_variable_name(item, item.text()?))?,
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
