//! The machine-readable output of the `user` subcommands.

use forest_core::nats::names::PublicNkey;
use forest_core::signed_document::ExternalNatsUser;
use forest_core::spec::{SubjectPermissions, UserSpec};
use schemars::JsonSchema;
use serde::Serialize;

use super::connection::ConnectionDetails;
use super::snippets::ConnectionSnippets;

/// A user, and what a client needs in order to connect as it.
#[derive(Debug, Serialize, JsonSchema)]
pub struct UserDetails<'a> {
    pub forest_id: &'a str,
    pub user: &'a str,
    /// The name of the user's account.
    pub account: &'a str,
    /// The public keys with which the user may log in.
    pub keys: Vec<&'a str>,
    /// How to connect. These keys are absent if no node accepts external clients.
    #[serde(flatten)]
    pub connection: Option<&'a ConnectionDetails>,
    /// Prefix of the subjects on which the user receives replies.
    pub inbox_prefix: String,
    /// The user's section of the spec.
    pub permissions: &'a UserSpec,
    /// The subjects that follow from it, or `null` for an unrestricted user or a system user.
    pub subjects: Option<SubjectPermissions>,
    /// Warnings about permissions that can destroy data, and about URLs at which the login failed.
    pub warnings: Vec<String>,
}

impl<'a> UserDetails<'a> {
    pub(super) fn new(
        forest_id: &'a str,
        user: &'a ExternalNatsUser,
        connection: Option<&'a ConnectionDetails>,
    ) -> Self {
        Self {
            forest_id,
            user: user.name.as_str(),
            account: &user.account,
            keys: user.keys().map(PublicNkey::as_str).collect(),
            connection,
            inbox_prefix: user.inbox().to_string(),
            permissions: &user.spec,
            subjects: user.subject_permissions(),
            warnings: Vec::from_iter(user.spec.destruction_warning()),
        }
    }
}

/// A user that has been added or changed.
#[derive(Debug, Serialize, JsonSchema)]
pub struct UserAddOutput<'a> {
    #[serde(flatten)]
    pub details: UserDetails<'a>,
    /// The URLs of `servers` at which morpheus has logged in as the user.
    pub tested_servers: Vec<String>,
    /// Name of the `nats` CLI context, or `null` if this machine has no seed or another context with that name.
    pub context: Option<String>,
}

/// A user, with everything that its application needs besides the secret.
#[derive(Debug, Serialize, JsonSchema)]
pub struct UserShowOutput<'a> {
    #[serde(flatten)]
    pub details: UserDetails<'a>,
    /// Networks from which users may connect, or `null` for any address.
    pub from: Option<&'a [String]>,
    /// The CA certificates with which clients verify the servers, as PEM, or `null` if operating systems trust them.
    pub ca: Option<String>,
    /// The code that connects as the user, or `null` if that cannot use NATS over TLS now.
    pub snippets: Option<ConnectionSnippets>,
}

/// The users of a forest.
#[derive(Debug, Serialize, JsonSchema)]
pub struct UserListOutput<'a> {
    pub forest_id: &'a str,
    pub users: Vec<UserListEntry<'a>>,
    /// Networks from which users may connect, or `null` for any address.
    pub from: Option<&'a [String]>,
}

/// A user and its permissions.
#[derive(Debug, Serialize, JsonSchema)]
pub struct UserListEntry<'a> {
    pub name: &'a str,
    /// The name of the user's account.
    pub account: &'a str,
    /// The user's section of the spec.
    pub permissions: &'a UserSpec,
}

/// Where the users of a forest may connect from.
#[derive(Debug, Serialize, JsonSchema)]
pub struct UserFromOutput<'a> {
    pub forest_id: &'a str,
    /// Networks from which users may connect, or `null` for any address.
    pub from: Option<Vec<String>>,
    /// Nodes on which the agent's firewall is not active.
    pub no_firewall: Vec<String>,
}
