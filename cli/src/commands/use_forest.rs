//! `morpheus config use`: selects the default forest for commands that do not name one.

use clap::Args;
use forest_core::reason::Reason;
use schemars::JsonSchema;
use serde::Serialize;

use crate::error::CliError;
use crate::host::atomic_file;
use crate::host::environment::EnvironmentVariables;
use crate::machines::context::CliCommandContext;
use crate::machines::dispatch;
use crate::ui::CliCommandResult;

/// Arguments of `morpheus config use`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus config use grove
  morpheus config use")]
pub struct SetDefaultForestArgs {
    /// Forest to make the default; omit it to print the current default
    pub forest: Option<String>,
}

/// The environment variable that overrides the saved default forest, for example in one shell or project directory.
const FOREST_VARIABLE: &str = "MORPHEUS_FOREST";
/// The file that stores the default forest, relative to the XDG state directory.
const DEFAULT_FOREST_FILE: &str = "morpheus/forest";

/// Returns the default forest from the environment or the saved file.
fn selected_forest(env: &EnvironmentVariables) -> Option<String> {
    if let Some(forest) = env.get(FOREST_VARIABLE) {
        return Some(forest.to_owned());
    }
    let saved =
        std::fs::read_to_string(env.xdg_dir("XDG_STATE_HOME", ".local/state")?.join(DEFAULT_FOREST_FILE))
            .ok()?;
    Some(saved.trim().to_owned()).filter(|forest| !forest.is_empty())
}

/// Returns the forest for a command that names none: the selected default, or else the only forest that can exist.
pub(crate) fn default_forest(env: &EnvironmentVariables) -> Option<String> {
    selected_forest(env).or_else(|| dispatch::sole_forest(env))
}

/// The default forest for commands that do not name one.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct UseOutput<'a> {
    /// The forest, or `null` if there is no default.
    forest_id: Option<&'a str>,
}

pub(super) fn run(
    args: &SetDefaultForestArgs,
    cx: &CliCommandContext<'_>,
) -> Result<CliCommandResult, CliError> {
    let Some(forest) = &args.forest else {
        let current = selected_forest(cx.env);
        let text = current
            .clone()
            .unwrap_or_else(|| "no default forest; set one with `morpheus config use FOREST`".to_owned());
        return Ok(CliCommandResult::new(&UseOutput { forest_id: current.as_deref() }, text));
    };
    let (forests, problem) = dispatch::list_forests(cx)?;
    let forests: Vec<String> = forests.into_iter().map(|listing| listing.forest_id).collect();
    if !forests.contains(forest) {
        // If a registry could not be read, the forest may be in it, so report that error instead.
        return Err(problem.unwrap_or_else(|| CliError::not_found(Reason::ForestUnknown, forest, &forests)));
    }
    let dir = cx.env.xdg_dir("XDG_STATE_HOME", ".local/state").ok_or_else(|| {
        CliError::new(
            Reason::LocalState,
            format!(
                "cannot save the default forest because neither HOME nor XDG_STATE_HOME is set; run \
                 `export {FOREST_VARIABLE}={forest}` instead"
            ),
        )
    })?;
    let path = dir.join(DEFAULT_FOREST_FILE);
    atomic_file::create_private_dir(path.parent().unwrap_or(&dir))?;
    atomic_file::replace(&path, &format!("{forest}\n"))?;
    let mut text = format!("the default forest is now {forest}");
    if let Some(overriding) = cx.env.get(FOREST_VARIABLE).filter(|overriding| overriding != forest) {
        text.push_str(&format!(", but {FOREST_VARIABLE}={overriding} overrides it in this shell"));
    }
    Ok(CliCommandResult::new(&UseOutput { forest_id: Some(forest) }, text))
}
