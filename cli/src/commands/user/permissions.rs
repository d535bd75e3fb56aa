//! The flags of `user add` that describe a user, and the text that describes its permissions. This module does no I/O.

use std::collections::BTreeMap;
use std::fmt::Display;

use clap::Args;
use forest_core::nats::account::DEFAULT_ACCOUNT;
use forest_core::nats::names::{InboxPrefix, NatsSubject, PublicNkey};
use forest_core::signed_document::ExternalNatsUser;
use forest_core::spec::{
    BucketAccess, BucketName, ConsumerGrant, ForestSpec, SubjectRules, SubscriptionSubject, UserProtocol,
    UserSpec,
};

use crate::error::CliError;
use crate::transport::shell_quote;

/// Requested changes to a user. Each flag has the meaning and the default of its key in a spec.
#[derive(Debug, Args)]
pub(super) struct UserSpecArgs {
    /// Log in with this existing public NKey instead of a generated one; repeatable; replaces the current keys
    #[arg(long, value_name = "KEY")]
    key: Vec<PublicNkey>,
    /// Log in with the password in this environment variable instead of a generated key
    #[arg(long, value_name = "NAME")]
    pub(super) password_env: Option<String>,
    /// Allow only this protocol: nats, websocket, mqtt or leafnodes; repeatable; replaces the current list
    #[arg(long, value_name = "PROTOCOL")]
    protocol: Vec<UserProtocol>,
    #[command(flatten)]
    grants: GrantArgs,
    /// Remove all of the user's limits: allow every subject of its account, including the JetStream API
    #[arg(long, conflicts_with = "GrantArgs")]
    unrestricted: bool,
    /// Create a monitoring login to the system account, for `nats server report`; it cannot use your subjects
    #[arg(long, conflicts_with_all = ["GrantArgs", "unrestricted"])]
    system: bool,
}

/// The flags for the permissions of a limited user. Each replaces its own list.
#[derive(Debug, Default, PartialEq, Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag of the command line")]
struct GrantArgs {
    /// Allow publishing to this subject, such as `orders.>`; repeatable
    #[arg(long, value_name = "SUBJECT")]
    publish: Vec<NatsSubject>,
    /// Allow subscribing to this subject, or with `jobs.* workers` only in a queue group; repeatable
    #[arg(long, value_name = "SUBJECT")]
    subscribe: Vec<SubscriptionSubject>,
    /// Deny publishing to this subject, although --publish covers it; repeatable
    #[arg(long, value_name = "SUBJECT", requires = "publish")]
    deny_publish: Vec<NatsSubject>,
    /// Deny subscribing to this subject, although --subscribe covers it; repeatable
    #[arg(long, value_name = "SUBJECT", requires = "subscribe")]
    deny_subscribe: Vec<SubscriptionSubject>,
    /// Allow replies to inboxes with this prefix: `_INBOX` by default, or `_INBOX_NAME` for requests from the limited user
    /// NAME; repeatable
    #[arg(long, value_name = "PREFIX", num_args = 0..=1, require_equals = true, default_missing_value = "_INBOX")]
    respond: Vec<InboxPrefix>,
    /// Allow fetching and acknowledging the messages of this pull consumer; repeatable
    #[arg(long, value_name = "STREAM/CONSUMER")]
    consume: Vec<ConsumerGrant>,
    /// Allow using a key-value bucket, as in `config=read` or `config=write`; repeatable
    #[arg(long, value_name = "BUCKET=ACCESS", value_parser = parse_bucket_grant)]
    kv: Vec<(String, BucketAccess)>,
    /// Allow using an object store, as in `uploads=read` or `uploads=write`; repeatable
    #[arg(long, value_name = "STORE=ACCESS", value_parser = parse_bucket_grant)]
    objects: Vec<(String, BucketAccess)>,
    /// Clear the subjects that the user may publish to
    #[arg(long, conflicts_with_all = ["publish", "deny_publish"])]
    no_publish: bool,
    /// Clear the subjects that the user may subscribe to
    #[arg(long, conflicts_with_all = ["subscribe", "deny_subscribe"])]
    no_subscribe: bool,
    /// Clear the inbox prefixes that the user may reply to
    #[arg(long, conflicts_with = "respond")]
    no_respond: bool,
    /// Clear the user's consumers
    #[arg(long, conflicts_with = "consume")]
    no_consume: bool,
    /// Clear the user's key-value buckets
    #[arg(long, conflicts_with = "kv")]
    no_kv: bool,
    /// Clear the user's object stores
    #[arg(long, conflicts_with = "objects")]
    no_objects: bool,
}

fn parse_bucket_grant(text: &str) -> Result<(String, BucketAccess), CliError> {
    let (name, access) =
        text.split_once('=').ok_or_else(|| CliError::usage("expected NAME=read or NAME=write"))?;
    Ok((
        name.parse::<BucketName>().map_err(|err| CliError::usage(err.to_string()))?.to_string(),
        access.parse::<BucketAccess>().map_err(|err| CliError::usage(err.to_string()))?,
    ))
}

impl UserSpecArgs {
    /// Returns whether any flag sets or clears a permission of a limited user.
    pub(super) fn has_grants(&self) -> bool {
        self.grants != GrantArgs::default()
    }

    /// Returns the user that results from applying the flags to `current`, which is `None` for a new user.
    ///
    /// # Errors
    /// A usage error if the flags limit an unrestricted user without naming both directions, or would move an existing user
    /// into or out of the system account.
    pub(super) fn apply(&self, current: Option<&UserSpec>) -> Result<UserSpec, CliError> {
        let has_grants = self.has_grants();
        let changes_account =
            |user: &UserSpec| if user.system { self.unrestricted || has_grants } else { self.system };
        if current.is_some_and(changes_account) {
            let message = "an existing user cannot be moved into or out of the system account, because its clients \
                would stop working";
            let next = "choose another name, or run `morpheus user remove FOREST NAME` first";
            return Err(CliError::usage(message).with_next(next));
        }

        let mut user = current.cloned().unwrap_or_default();
        user.system |= self.system;
        replace_if(!self.key.is_empty(), &mut user.keys, self.key.clone());
        replace_if(!self.protocol.is_empty(), &mut user.protocols, self.protocol.clone());
        user.password = self.password_env.as_ref().map(|name| format!("${{{name}}}")).or(user.password);

        if self.unrestricted {
            let UserSpec { password, keys, protocols, .. } = user;
            return Ok(UserSpec { password, keys, protocols, unrestricted: true, ..UserSpec::default() });
        }
        if has_grants {
            self.grants.apply(&mut user)?;
        }
        Ok(user)
    }
}

impl GrantArgs {
    fn apply(&self, user: &mut UserSpec) -> Result<(), CliError> {
        let changes_publish = self.no_publish || !self.publish.is_empty();
        let changes_subscribe = self.no_subscribe || !self.subscribe.is_empty();
        if user.unrestricted {
            // An open direction would defeat the limit, and a closed one would cut the user's clients off.
            if !changes_publish || !changes_subscribe {
                let message = "limiting an unrestricted user needs both what it may publish and what it may subscribe \
                    to; nothing was changed";
                let next =
                    "pass --publish SUBJECT or --no-publish, and also --subscribe SUBJECT or --no-subscribe";
                return Err(CliError::usage(message).with_next(next));
            }
            user.unrestricted = false;
        }

        let buckets = |grants: &[(String, BucketAccess)]| grants.iter().cloned().collect();
        replace_if(changes_publish, &mut user.publish, subject_rules(&self.publish, &self.deny_publish));
        replace_if(
            changes_subscribe,
            &mut user.subscribe,
            subject_rules(&self.subscribe, &self.deny_subscribe),
        );
        replace_if(self.no_respond || !self.respond.is_empty(), &mut user.respond, self.respond.clone());
        replace_if(self.no_consume || !self.consume.is_empty(), &mut user.consume, self.consume.clone());
        replace_if(self.no_kv || !self.kv.is_empty(), &mut user.kv, buckets(&self.kv));
        replace_if(self.no_objects || !self.objects.is_empty(), &mut user.objects, buckets(&self.objects));
        Ok(())
    }
}

fn replace_if<T>(is_given: bool, value: &mut T, given: T) {
    if is_given {
        *value = given;
    }
}

fn subject_rules<S: Display>(allow: &[S], deny: &[S]) -> SubjectRules {
    SubjectRules { allow: to_texts(allow), deny: to_texts(deny) }
}

fn to_texts(items: &[impl Display]) -> Vec<String> {
    items.iter().map(ToString::to_string).collect()
}

/// Returns the grants of `user`, each as the name of its flag and the flag's values.
fn list_grants(user: &UserSpec) -> impl Iterator<Item = (&'static str, Vec<String>)> {
    let buckets = |grants: &BTreeMap<String, BucketAccess>| {
        grants.iter().map(|(name, access)| format!("{name}={access}")).collect()
    };
    let grants = [
        ("publish", user.publish.allow.clone()),
        ("deny-publish", user.publish.deny.clone()),
        ("subscribe", user.subscribe.allow.clone()),
        ("deny-subscribe", user.subscribe.deny.clone()),
        ("respond", to_texts(&user.respond)),
        ("consume", to_texts(&user.consume)),
        ("kv", buckets(&user.kv)),
        ("objects", buckets(&user.objects)),
    ];
    grants.into_iter().filter(|(_, values)| !values.is_empty())
}

/// Describes the permissions of `user` in one line, such as `publish orders.>; kv config=read`.
pub(super) fn summary(user: &UserSpec) -> String {
    let grants: Vec<_> =
        list_grants(user).map(|(name, values)| format!("{name} {}", values.join(", "))).collect();
    if user.system {
        "system account (monitoring only)".to_owned()
    } else if user.unrestricted {
        "unrestricted (every subject, including the JetStream API)".to_owned()
    } else if grants.is_empty() {
        "nothing".to_owned()
    } else {
        grants.join("; ")
    }
}

/// Returns what `user` lacks in order to be of any use.
pub(super) fn hint(user: &UserSpec) -> Option<&'static str> {
    if user.may_do_nothing() {
        Some(
            "this user may only log in; add --publish, --subscribe, --consume, --kv, --objects or --unrestricted",
        )
    } else if !user.respond.is_empty() && user.subscribe.allow.is_empty() {
        Some("this user may respond but cannot receive a request; add --subscribe SUBJECT")
    } else {
        None
    }
}

/// Returns the shell command that creates `user` as it is in `forest`.
pub(in crate::commands) fn add_command(forest: &ForestSpec, user: &ExternalNatsUser) -> String {
    let spec = &user.spec;
    // Beside named accounts, the default one must be named too once its last user has been removed.
    let is_account_implied = spec.system || user.account == DEFAULT_ACCOUNT && forest.accounts.is_empty();
    let options = [
        ("account", if is_account_implied { Vec::new() } else { vec![user.account.clone()] }),
        ("key", to_texts(&spec.keys)),
        ("password-env", Vec::from_iter(spec.password_variable().map(str::to_owned))),
        ("protocol", to_texts(&spec.protocols)),
    ];
    let mut args = vec![format!("morpheus user add {} {}", forest.name, user.name)];
    for (name, values) in options.into_iter().chain(list_grants(spec)) {
        args.extend(values.iter().map(|value| format!("--{name}={}", shell_quote::quote(value))));
    }
    args.extend(spec.system.then(|| "--system".to_owned()));
    args.extend(spec.unrestricted.then(|| "--unrestricted".to_owned()));
    args.join(" ")
}
