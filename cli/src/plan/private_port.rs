//! Checks `clients.private`, and says who gains or loses access through it.

use forest_core::spec::{MachineProviderKind, PrivatePortSpec};

use crate::error::CliError;
use crate::plan::Planner;

/// The subjects on which client libraries receive replies by default.
const DEFAULT_INBOXES: &str = "_INBOX.>";

impl Planner<'_> {
    /// Refuses a command that removes or changes the user that `no_auth_user` names, so that no client could act as it.
    pub(super) fn check_private_port(&self) -> Result<(), CliError> {
        let Some(problem) = self.target.document.spec.find_anonymous_user_problem() else { return Ok(()) };
        let message =
            format!("clients.private.no_auth_user would be unusable, because {problem}; nothing was changed");
        Err(CliError::usage(message)
            .with_next("first remove that key from the spec, and run `morpheus apply -f FILE`"))
    }

    pub(super) fn describe_private_port(&mut self) {
        let Self { target, observed, .. } = *self;
        let spec = &target.document.spec;
        let before = observed.document.spec.clients.private.as_ref();
        let after = spec.clients.private.as_ref();
        if before == after {
            return;
        }

        if let Some(before) = before {
            let lost = lost_networks(before, after);
            if !lost.is_empty() {
                self.warn(format!(
                    "clients in {} lose their connections to port {}",
                    lost.join(", "),
                    before.port()
                ));
            }
        }
        let Some(private) = after else { return };

        let access = format!(
            "every program in {} may connect to port {} without TLS",
            private.from.join(", "),
            private.port()
        );
        let users = spec.users();
        match private.no_auth_user.as_ref().and_then(|name| users.get_key_value(name)) {
            None => self.note(format!("{access}, with a user's login")),
            Some((name, (account, user))) => {
                let rights = if user.is_limited() { "its permissions" } else { "all rights" };
                self.warn(format!(
                    "{access}, and without a login acts as {name}, with {rights} in the account {account}"
                ));
                if !user.may_use_default_inbox() {
                    self.note(format!(
                        "unless those clients set an inbox prefix, their requests time out; to let them read the \
                         account's replies, add \"{DEFAULT_INBOXES}\" to the `subscribe` of {name}"
                    ));
                }
            }
        }

        let admits_loopback = private.networks().any(|network| network.addr().is_loopback());
        if spec.provider == Some(MachineProviderKind::Local) && !admits_loopback {
            self.note(
                "the clients of a local forest connect from 127.0.0.0/8, which clients.private.from lacks",
            );
        }
    }
}

/// Returns the networks of the port `before` whose addresses can no longer all connect to it.
fn lost_networks(before: &PrivatePortSpec, after: Option<&PrivatePortSpec>) -> Vec<String> {
    let after = after.filter(|after| after.port() == before.port());
    let kept = Vec::from_iter(after.into_iter().flat_map(PrivatePortSpec::networks));
    let lost = before.networks().filter(|network| !kept.iter().any(|other| other.contains(network)));
    lost.map(|network| network.to_string()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::tests::model::{ModelForest, apply, plan_edit};

    #[test]
    fn plan_says_who_gains_access_and_that_a_limited_user_needs_the_default_inbox() {
        for (user, rights, needs_inbox) in [
            ("unrestricted: true", "all rights", false),
            ("publish: [a]", "its permissions", true),
            ("subscribe: ['_INBOX.>']", "its permissions", false),
        ] {
            let spec = format!(
                "clients: {{ private: {{ from: [10.0.0.0/24], no_auth_user: app }} }}\n\
                 users: {{ app: {{ password: '${{PASSWORD}}', {user} }} }}"
            );

            let summary = plan_edit(&ModelForest::of(1).observe(), &apply(&spec)).unwrap().summary;

            let expected = format!(
                "every program in 10.0.0.0/24 may connect to port 4225 without TLS, and without a login acts as app, \
                 with {rights} in the account default"
            );
            assert!(summary.warnings.contains(&expected), "{:?}", summary.warnings);
            assert_eq!(summary.notes.concat().contains("_INBOX.>"), needs_inbox, "{user}");
        }
    }

    #[test]
    fn network_is_lost_unless_the_same_port_still_admits_all_of_it() {
        let spec =
            |from: &str, port| PrivatePortSpec { from: vec![from.to_owned()], port, no_auth_user: None };
        let before = spec("10.0.0.0/16", None);

        assert!(lost_networks(&before, Some(&spec("10.0.0.0/8", Some(4225)))).is_empty());
        for after in [None, Some(spec("10.0.0.0/24", None)), Some(spec("10.0.0.0/16", Some(5000)))] {
            assert_eq!(lost_networks(&before, after.as_ref()), before.from);
        }
    }
}
