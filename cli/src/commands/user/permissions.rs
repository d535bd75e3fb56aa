//! The permission flags of `user add`, and the text that describes a user's permissions. This module does no I/O.

use std::fmt::Display;

use clap::Args;
use forest_core::cluster_record::{
    ExternalNatsUser, InboxPrefix, NatsSubject, SubjectAllowLists, UserPermissions,
};
use forest_core::id::ForestId;

use crate::error::CliError;
use crate::shell_quote;

/// Requested changes to a user's permissions.
#[derive(Debug, Args)]
pub(super) struct UserPermissionArgs {
    /// Allow publishing to this subject, such as `orders.>`; repeatable; replaces the publish list
    #[arg(long, value_name = "SUBJECT")]
    publish: Vec<NatsSubject>,
    /// Allow subscribing to this subject; repeatable; replaces the subscribe list
    #[arg(long, value_name = "SUBJECT")]
    subscribe: Vec<NatsSubject>,
    /// Allow replies to inboxes with this prefix: `_INBOX` by default, or `_INBOX_NAME` for requests from the permission-restricted user
    /// NAME; repeatable; replaces the current prefixes
    #[arg(long, value_name = "PREFIX", num_args = 0..=1, require_equals = true, default_missing_value = "_INBOX")]
    respond: Vec<InboxPrefix>,
    /// Clear the subjects that the user may publish to
    #[arg(long, conflicts_with = "publish")]
    no_publish: bool,
    /// Clear the subjects that the user may subscribe to
    #[arg(long, conflicts_with = "subscribe")]
    no_subscribe: bool,
    /// Clear the inbox prefixes that the user may reply to
    #[arg(long, conflicts_with = "respond")]
    no_respond: bool,
    /// Remove all of the user's limits: allow every subject, including the JetStream API
    #[arg(long, conflicts_with_all = ["publish", "subscribe", "respond", "no_publish", "no_subscribe", "no_respond"])]
    unrestricted: bool,
    /// Create a monitoring login to the system account, for `nats server report`; it cannot use your subjects
    #[arg(long, conflicts_with_all = ["publish", "subscribe", "respond", "no_publish", "no_subscribe", "no_respond", "unrestricted"])]
    system: bool,
}

impl UserPermissionArgs {
    /// Returns whether any flag replaces or empties a user's publish, subscribe or respond list.
    pub(super) fn changes_any_list(&self) -> bool {
        self.changes_publish() || self.changes_subscribe() || self.changes_respond()
    }

    fn changes_publish(&self) -> bool {
        self.no_publish || !self.publish.is_empty()
    }

    fn changes_subscribe(&self) -> bool {
        self.no_subscribe || !self.subscribe.is_empty()
    }

    fn changes_respond(&self) -> bool {
        self.no_respond || !self.respond.is_empty()
    }

    /// Returns the warnings about the user permissions in `result`, the outcome of [`Self::apply`], and about
    /// permission flags that had no effect.
    pub(super) fn warnings(&self, result: &UserPermissions) -> Vec<String> {
        let mut messages = warnings(result);
        if !self.respond.is_empty() && result.allow_lists().is_none() {
            messages.push("--respond has no effect on an unrestricted user; to limit it, add --publish SUBJECT or --no-publish".to_owned());
        }
        messages
    }

    /// Returns the user permissions that result from applying the command-line flags to `current`, which is `None` for
    /// a new user.
    ///
    /// # Errors
    /// A usage error if `--no-respond` would have no effect because an unrestricted user keeps its publish permission,
    /// or if the flags would move an existing user into or out of the system account.
    pub(super) fn apply(&self, current: Option<&UserPermissions>) -> Result<UserPermissions, CliError> {
        let changes_account = match current {
            Some(UserPermissions::System) => self.unrestricted || self.changes_any_list(),
            Some(_) => self.system,
            None => false,
        };
        if changes_account {
            let message = "an existing user cannot be moved into or out of the system account, because its clients would \
                           stop working; choose another name, or run `morpheus user remove FOREST NAME` first";
            return Err(CliError::usage(message));
        }
        if self.unrestricted {
            return Ok(UserPermissions::Unrestricted);
        }
        let mut lists = match current {
            None if self.system => return Ok(UserPermissions::System),
            Some(UserPermissions::System) => return Ok(UserPermissions::System),
            None if !self.changes_any_list() => return Ok(UserPermissions::Unrestricted),
            None => SubjectAllowLists::default(),
            Some(UserPermissions::Limited(lists)) => lists.clone(),
            Some(UserPermissions::Unrestricted) if self.no_respond && !self.changes_publish() => {
                let message = "--no-respond has no effect on an unrestricted user, which may publish to every subject; \
                               add --publish SUBJECT or --no-publish";
                return Err(CliError::usage(message));
            }
            Some(UserPermissions::Unrestricted) if !self.changes_publish() && !self.changes_subscribe() => {
                return Ok(UserPermissions::Unrestricted);
            }
            Some(UserPermissions::Unrestricted) => SubjectAllowLists {
                publish: vec![NatsSubject::all()],
                subscribe: vec![NatsSubject::all()],
                respond: Vec::new(),
            },
        };
        if self.changes_publish() {
            lists.publish.clone_from(&self.publish);
        }
        if self.changes_subscribe() {
            lists.subscribe.clone_from(&self.subscribe);
        }
        if self.changes_respond() {
            lists.respond.clone_from(&self.respond);
        }
        Ok(UserPermissions::Limited(lists))
    }
}

/// Describes `permissions` in one line, such as `publish orders.>; subscribe (none); respond _INBOX.>`.
pub(super) fn summary(permissions: &UserPermissions) -> String {
    if permissions.is_system() {
        return "system account (monitoring only)".to_owned();
    }
    let Some(lists) = permissions.allow_lists() else {
        return "unrestricted (every subject, including the JetStream API)".to_owned();
    };
    format!(
        "publish {}; subscribe {}; respond {}",
        join_or_none(lists.publish.iter()),
        join_or_none(lists.subscribe.iter()),
        join_or_none(lists.respond.iter().map(InboxPrefix::wildcard))
    )
}

fn join_or_none(items: impl Iterator<Item = impl Display>) -> String {
    let items: Vec<String> = items.map(|item| item.to_string()).collect();
    if items.is_empty() { "(none)".to_owned() } else { items.join(" ") }
}

/// Returns a warning for each permission list of a limited user that allows more or less than it appears to.
///
/// The reasons are in docs/security.md, "Limits of user permissions".
pub(super) fn warnings(permissions: &UserPermissions) -> Vec<String> {
    let Some(lists) = permissions.allow_lists() else { return Vec::new() };
    let mut warnings = Vec::new();
    if let Some(subject) = find_by_first_token(&lists.publish, &["$JS", "*", ">"]) {
        warnings.push(format!(
            "publishing to `{subject}` may reach the JetStream API, through which this user could purge or delete any stream"
        ));
    }
    if let Some(subject) = find_by_first_token(&lists.subscribe, &["_INBOX", "*", ">"]) {
        warnings
            .push(format!("subscribing to `{subject}` may let this user read the replies to other clients"));
    }
    if !lists.respond.is_empty() && lists.subscribe.is_empty() {
        warnings
            .push("this user may respond but cannot receive a request; add --subscribe SUBJECT".to_owned());
    }
    warnings
}

fn find_by_first_token<'a>(subjects: &'a [NatsSubject], tokens: &[&str]) -> Option<&'a NatsSubject> {
    subjects
        .iter()
        .find(|subject| subject.as_str().split('.').next().is_some_and(|first| tokens.contains(&first)))
}

/// Returns the shell command that creates `user` with its current permissions.
pub(in crate::commands) fn add_command(forest: &ForestId, user: &ExternalNatsUser) -> String {
    let mut args = vec![format!("morpheus user add {forest} {}", user.name)];
    // Subjects come from the share, which nodes can write, so they are quoted before an operator pastes them.
    let flag = |name: &str, value: &str| format!("--{name}={}", shell_quote::quote(value));
    match &user.permissions {
        UserPermissions::System => args.push("--system".to_owned()),
        UserPermissions::Unrestricted => args.push("--unrestricted".to_owned()),
        UserPermissions::Limited(lists) if *lists == SubjectAllowLists::default() => {
            args.push("--no-publish".to_owned());
        }
        UserPermissions::Limited(lists) => {
            args.extend(lists.publish.iter().map(|subject| flag("publish", subject.as_str())));
            args.extend(lists.subscribe.iter().map(|subject| flag("subscribe", subject.as_str())));
            args.extend(lists.respond.iter().map(|prefix| flag("respond", prefix.as_str())));
        }
    }
    args.join(" ")
}
