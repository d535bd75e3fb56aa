//! `morpheus use`: selects the default forest for commands that do not name one.

use clap::Args;
use forest_core::reason::Reason;
use serde_json::json;

use crate::environment::Environment;
use crate::failure::Failure;
use crate::files;
use crate::provider::{self, Context};
use crate::ui::Done;

/// Arguments of `morpheus use`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus use grove
  morpheus use")]
pub struct Use {
    /// Forest to make the default; omit it to print the current default
    pub forest: Option<String>,
}

/// The environment variable that overrides the saved default, for example in one shell or project directory.
const VARIABLE: &str = "MORPHEUS_FOREST";
/// The file that stores the default forest, relative to the XDG state directory.
const FILE: &str = "morpheus/forest";

/// Returns the default forest from the environment or the saved file.
fn usual(env: &Environment) -> Option<String> {
    if let Some(forest) = env.get(VARIABLE) {
        return Some(forest.to_owned());
    }
    let kept = std::fs::read_to_string(env.xdg("XDG_STATE_HOME", ".local/state")?.join(FILE)).ok()?;
    Some(kept.trim().to_owned()).filter(|forest| !forest.is_empty())
}

/// Returns the forest for a command that names none: the selected default, or else the only forest that can exist.
pub(crate) fn meant(env: &Environment) -> Option<String> {
    usual(env).or_else(|| provider::only_one(env))
}

pub(super) fn run(args: &Use, cx: &Context<'_>) -> Result<Done, Failure> {
    let Some(forest) = &args.forest else {
        let now = usual(cx.env);
        let text = now.clone().unwrap_or_else(|| "no default forest; set one with `morpheus use FOREST`".to_owned());
        return Ok(Done::new(json!({"forest_id": now}), text));
    };
    let (known, problem) = provider::list(cx)?;
    let known: Vec<String> = known.into_iter().map(|known| known.forest_id).collect();
    if !known.contains(forest) {
        // If a registry could not be read, the forest may be in it, so report that error instead.
        return Err(problem.unwrap_or_else(|| Failure::unknown(Reason::ForestUnknown, forest, &known)));
    }
    let dir = cx.env.xdg("XDG_STATE_HOME", ".local/state").ok_or_else(|| {
        Failure::new(
            Reason::LocalState,
            format!("cannot save the default forest because neither HOME nor XDG_STATE_HOME is set; run \
                 `export {VARIABLE}={forest}` instead"),
        )
    })?;
    let path = dir.join(FILE);
    files::make_dir(path.parent().unwrap_or(&dir))?;
    files::replace(&path, &format!("{forest}\n"))?;
    let mut text = format!("the default forest is now {forest}");
    if let Some(other) = cx.env.get(VARIABLE).filter(|other| other != forest) {
        text.push_str(&format!(", but {VARIABLE}={other} overrides it in this shell"));
    }
    Ok(Done::new(json!({"forest_id": forest}), text))
}
