//! `forest-agent pin`: shows or replaces the `operator` section of agent.yaml. It needs root on the node and no signature,
//! which is why root access is enough to recover from a lost operator key. The command is safe to run again.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use forest_basics::reason::Reason;
use forest_basics::yaml::{self, edit};
use forest_core::output::PinOutput;
use forest_core::signed_document::OperatorPins;
use forest_host::atomic_file;

use super::output::{print, print_json};
use super::{AgentCliCommandError, CommandResult, call_daemon, try_block_on, upgrade};
use crate::cli::{CommonArgs, PinArgs};
use crate::config::AgentSettings;
use crate::control::ControlRequest;
use crate::share;

/// Maximum wait for another command that edits agent.yaml.
const LOCK_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) fn run(settings: &AgentSettings, common: &CommonArgs, args: &PinArgs) -> CommandResult {
    if !args.key.is_empty() && share::stored_document(settings).is_some_and(|accepted| accepted.is_open()) {
        let error =
            format!("forest {} is hand-made, so a pinned key would cut this node off", settings.forest);
        return Err(AgentCliCommandError::new(Reason::NotSupported, error).with_next(
            "to get a forest with operators, list the machines under `machines:` in a spec \
             (docs/guides/hand-made.md)",
        ));
    }

    let pins = OperatorPins {
        keys: args.key.clone(),
        instance: args.instance.clone(),
        min_counter: args.min_counter,
    };
    let output = perform(settings, &common.config, &pins)?;

    let PinOutput { node_id: node, keys, .. } = &output;
    if common.json {
        print_json(&output);
    } else if keys.is_empty() {
        print(&format!("{node} pins no operator key, so it can only be a node of a hand-made forest"));
    } else {
        print(&format!("{node} pins these operator keys:\n{}", keys.join("\n")));
    }
    Ok(ExitCode::SUCCESS)
}

/// Replaces the pins if `new` has a key, and returns those that apply.
pub(super) fn perform(
    settings: &AgentSettings,
    config: &Path,
    new: &OperatorPins,
) -> CommandResult<PinOutput> {
    let mut pins = settings.operator.clone();
    if !new.keys.is_empty() {
        pins = OperatorPins { min_counter: new.min_counter.max(1), ..new.clone() };
        try_block_on(apply(settings, config, &pins))?;
    }
    let keys = pins.to_section().keys;
    Ok(PinOutput {
        node_id: settings.node.clone(),
        keys,
        instance: pins.instance,
        min_counter: pins.min_counter,
    })
}

/// Writes `pins` to agent.yaml, and makes a running agent read it.
async fn apply(settings: &AgentSettings, config: &Path, pins: &OperatorPins) -> CommandResult<()> {
    // The lock is in this directory, which does not exist before the agent's first start.
    atomic_file::create_trusted_dir(&settings.state_dir)?;
    let _lock = upgrade::acquire_upgrade_lock(settings, LOCK_TIMEOUT).await?;

    let text = yaml::load(config).map_err(|err| AgentCliCommandError::new(err.reason(), err))?;
    let edited = with_pins(&text, config, pins).ok_or_else(|| {
        let error =
            format!("failed to edit {}, because its top level is not in block style", config.display());
        AgentCliCommandError::new(Reason::NotSupported, error)
            .with_next("set `operator` there by hand, and reload the agent")
    })?;
    upgrade::rewrite_config(config, &edited)?;

    match call_daemon::<()>(settings, ControlRequest::Reload).await {
        // A stopped agent reads the file when it starts.
        Err(fault) if fault.reason != Reason::NoAgent => Err(fault.into()),
        _ => Ok(()),
    }
}

/// Returns the text of agent.yaml with another `operator` section. Returns `None` unless all other settings stay the
/// same.
fn with_pins(text: &str, path: &Path, pins: &OperatorPins) -> Option<String> {
    let edited = edit::remove_section(text, "operator")? + pins.to_section().to_yaml_line().ok()?.as_str();

    let expected = AgentSettings { operator: pins.clone(), ..AgentSettings::parse(text, path).ok()? };
    if AgentSettings::parse(&edited, path).ok()? != expected {
        return None;
    }
    Some(edited)
}

#[cfg(test)]
mod tests {
    use forest_core::keys::OperatorKey;

    use super::*;

    fn pins(instance: &str) -> OperatorPins {
        let keys = [1, 2].map(|_| OperatorKey::generate().unwrap().public_key().clone()).into();
        OperatorPins { keys, instance: Some(instance.to_owned()), min_counter: 7 }
    }

    #[test]
    fn pinning_replaces_only_the_operator_section_of_agent_yaml() {
        let path = Path::new("agent.yaml");
        let old = pins("old").keys[0].to_string();
        let text = format!("forest_id: grove\noperator:\n  keys:\n  - {old}\n# mine\nnode_id: n1\n");
        // An instance is random hexadecimal text, so it can look like a number.
        for instance in ["0123456789012345", "12345678e9012345", "abcdef0123456789"] {
            let edited = with_pins(&text, path, &pins(instance)).unwrap();
            assert!(edited.starts_with("forest_id: grove\n# mine\nnode_id: n1\noperator: {"), "{edited}");
            assert_eq!(with_pins(&edited, path, &pins("new")).unwrap().lines().count(), 4);
        }
        assert_eq!(with_pins("{forest_id: grove, node_id: n1}", path, &pins("new")), None);
    }

    #[test]
    fn seed_that_was_pinned_by_mistake_is_rejected_without_being_printed() {
        let key = OperatorKey::generate().unwrap();
        let text =
            format!("{{forest_id: grove, node_id: n1, operator: {{keys: [{}]}}}}", key.seed().expose());
        let error = AgentSettings::parse(&text, Path::new("agent.yaml")).unwrap_err().to_string();
        assert!(error.contains("operator.keys") && !error.contains(key.seed().expose()), "{error}");
    }
}
