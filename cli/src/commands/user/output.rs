//! The machine-readable output of the `user` subcommands.

use forest_core::cluster_record::UserPermissionsListing;
use schemars::JsonSchema;
use serde::Serialize;

use super::connection::ConnectionDetails;

/// What a client needs in order to connect as a user.
#[derive(Debug, Serialize, JsonSchema)]
pub struct UserAddOutput<'a> {
    pub forest_id: &'a str,
    pub user: &'a str,
    /// How to connect. These keys are absent if the user's seed is on another machine.
    #[serde(flatten)]
    pub connection: Option<ConnectionDetails>,
    /// The URLs of `servers` at which morpheus has logged in as the user.
    pub tested_servers: Vec<String>,
    /// Name of the `nats` CLI context, or `null` if a context with that name already existed.
    pub context: Option<String>,
    /// Prefix of the subjects on which the user receives replies.
    pub inbox_prefix: String,
    pub permissions: UserPermissionsListing,
    /// Warnings about permissions that allow more than they appear to, and about URLs at which the login failed.
    pub warnings: Vec<String>,
}

/// A user's public key and permissions.
#[derive(Debug, Serialize, JsonSchema)]
pub struct UserShowOutput<'a> {
    pub forest_id: &'a str,
    pub user: &'a str,
    /// The user's public key.
    #[schemars(pattern("^U"))]
    pub nkey: &'a str,
    pub permissions: UserPermissionsListing,
    /// Prefix of the subjects on which the user receives replies.
    pub inbox_prefix: String,
    /// Networks from which users may connect, or `null` for any address.
    pub from: Option<Vec<String>>,
    /// Warnings about permissions that allow more than they appear to.
    pub warnings: Vec<String>,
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
    pub permissions: UserPermissionsListing,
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
