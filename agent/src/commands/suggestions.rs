//! Adapts the commands that messages suggest to the way in which forest-agent was run, so that they work when they are
//! pasted.

use std::net::SocketAddr;
use std::path::Path;

use forest_basics::build::link_docs;
use forest_core::diagnosis::ForestReach;
use forest_core::diagnosis::suggested_command::{
    adapt_commands, equivalent_for_unmanaged_forest, fill_placeholder, with_config_option,
};
use forest_core::registry::Registry;

use crate::cli::DEFAULT_CONFIG_PATH;

/// The user who has run forest-agent.
#[derive(Debug, Clone, Copy)]
pub(super) enum InvokingUser {
    Root,
    RootThroughSudo,
    Unprivileged,
}

/// What a suggested command needs in order to work for this user.
#[derive(Debug)]
pub(super) struct AgentSuggestionContext {
    forest: String,
    /// The path of agent.yaml, unless it is the default.
    config: Option<String>,
    needs_sudo: bool,
    /// Whether the forest is known to have been set up without morpheus.
    is_unmanaged: bool,
    /// The address at which this node's server accepts local clients.
    client_address: Option<SocketAddr>,
}

impl AgentSuggestionContext {
    pub(super) fn new(forest: &str, config: &Path, user: InvokingUser) -> Self {
        let is_system_node = config == Path::new(DEFAULT_CONFIG_PATH);
        Self {
            forest: forest.to_owned(),
            config: if is_system_node { None } else { Some(config.display().to_string()) },
            needs_sudo: match user {
                InvokingUser::Root => false,
                InvokingUser::RootThroughSudo => true,
                InvokingUser::Unprivileged => is_system_node,
            },
            is_unmanaged: false,
            client_address: None,
        }
    }

    /// Ties `nats` commands to this node's server at `address`, whichever context is selected.
    pub(super) fn with_client_address(self, address: SocketAddr) -> Self {
        Self { client_address: Some(address), ..self }
    }

    /// Learns from the cached `registry` whether morpheus planted the forest. Only morpheus records a list of members.
    pub(super) fn with_registry(mut self, registry: Option<&Registry>) -> Self {
        if let (Some(registry), Ok(forest)) = (registry, self.forest.parse()) {
            self.is_unmanaged = registry.forest(&forest).is_none_or(|record| !record.contains_key("members"));
        }
        self
    }

    /// Returns `text` with its commands adapted, and with links to the documentation that it cites.
    pub(super) fn adapt(&self, text: &str) -> String {
        let adapted = adapt_commands(&fill_placeholder(text, "FOREST", &self.forest), |command| {
            if self.is_unmanaged && command.line.starts_with("morpheus ") {
                return equivalent_for_unmanaged_forest(command.line, &self.forest);
            }
            if !command.line.starts_with("forest-agent ") {
                return ForestReach::Local(self.client_address)
                    .adapt_nats_command(command.line, &self.forest);
            }
            let line = format!("{}{}", if self.needs_sudo { "sudo " } else { "" }, command.line);
            Some(match &self.config {
                Some(path) => with_config_option(&line, path).into(),
                None => line.into(),
            })
        });
        link_docs(&adapted)
    }
}

#[cfg(test)]
mod tests {
    use forest_shared_file::SharedFile as _;

    use super::*;

    #[test]
    fn suggestion_needs_no_morpheus_if_it_did_not_plant_the_forest() {
        let message = "run `morpheus shrink grove n2`";
        let adapt = |registry: &str| {
            let registry = Registry::parse(registry.as_bytes()).unwrap();
            let context = AgentSuggestionContext::new(
                "grove",
                DEFAULT_CONFIG_PATH.as_ref(),
                InvokingUser::RootThroughSudo,
            );
            context.with_registry(Some(&registry)).adapt(message)
        };
        assert_eq!(adapt(r#"{"forests": {"grove": {"members": ["n2"]}}}"#), message);
        assert_eq!(adapt(r#"{"forests": {"grove": {}}}"#), "run `sudo forest-agent leave` on n2");
    }

    #[test]
    fn nats_command_reaches_this_node_whichever_context_is_selected() {
        let context =
            AgentSuggestionContext::new("grove", DEFAULT_CONFIG_PATH.as_ref(), InvokingUser::RootThroughSudo);
        let adapted =
            context.with_client_address(([127, 1, 1, 1], 4222).into()).adapt("run `nats stream purge A`");
        assert_eq!(adapted, "run `nats stream purge A --no-context --server 127.1.1.1:4222`");
    }

    #[test]
    fn suggestion_has_sudo_and_the_config_option_only_if_the_user_needs_them() {
        for (config, user, expected) in [
            (DEFAULT_CONFIG_PATH, InvokingUser::Root, "forest-agent restart"),
            (DEFAULT_CONFIG_PATH, InvokingUser::RootThroughSudo, "sudo forest-agent restart"),
            (DEFAULT_CONFIG_PATH, InvokingUser::Unprivileged, "sudo forest-agent restart"),
            ("a.yaml", InvokingUser::Unprivileged, "forest-agent restart --config a.yaml"),
        ] {
            let context = AgentSuggestionContext::new("grove", config.as_ref(), user);
            assert_eq!(
                context.adapt("run `forest-agent restart` or `morpheus node restart FOREST`"),
                format!("run `{expected}` or `morpheus node restart grove`")
            );
        }
    }
}
