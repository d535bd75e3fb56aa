//! `forest-agent key`: shows the node's public key, and creates the key if there is none.

use std::process::ExitCode;

use forest_core::output::NodeKeyOutput;

use super::CommandResult;
use super::output::{print, print_json};
use crate::cli::CommonArgs;
use crate::config::AgentSettings;
use crate::host::node_key;
use crate::node::AcceptedDocument;
use crate::reconciler::steps;

pub(super) fn run(settings: &AgentSettings, common: &CommonArgs) -> CommandResult {
    let key = node_key::load_or_create(settings)?;
    let key = key.public_key();
    let fingerprint = key.fingerprint();
    let accepted = steps::stored_document(settings);
    let AgentSettings { node, forest, .. } = settings;
    if common.json {
        print_json(&NodeKeyOutput { node_id: node.clone(), key: key.to_string(), fingerprint });
    } else if accepted.as_ref().is_some_and(AcceptedDocument::is_admitted) {
        print(&format!("key: {key}\nfingerprint: {fingerprint}\n{node} is a member of forest {forest}"));
    } else if accepted
        .is_some_and(|accepted| accepted.former_membership().is_some_and(|former| former.is_revoked))
    {
        print(&format!(
            "fingerprint: {fingerprint}\nan operator has revoked this key; reinstall the machine before it joins a forest again"
        ));
    } else {
        let command = node_key::admit_command(settings, key);
        print(&format!(
            "fingerprint: {fingerprint}\nan operator admits this node to a closed forest with:\n{command}"
        ));
    }
    Ok(ExitCode::SUCCESS)
}
