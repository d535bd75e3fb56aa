//! The connected clients, as a node lists them for morpheus.

use forest_basics::id::NodeId;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// The connections to the default account of a forest, without those of the agents.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientListOutput {
    /// Number of connections to the servers that responded, including those that are not listed.
    pub total: usize,
    /// Up to 10,000 connections of each server and account. Those that have published the most messages come first.
    pub clients: Vec<ConnectedClient>,
}

/// The connection of a client or a leaf node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectedClient {
    /// The name that the client has given itself, which may be empty.
    pub name: String,
    /// The node to which the client is connected.
    pub node_id: NodeId,
    /// The client's public nkey or user name, or `null` if it needed no login.
    pub user: Option<String>,
    /// The client's IP address.
    pub ip: String,
    /// One of `nats`, `websocket`, `mqtt` and `leafnode`.
    pub protocol: String,
    /// The language and version of the client's library, which may be empty.
    pub library: String,
    /// The time at which the client connected.
    pub connected_at: Timestamp,
    /// Number of the client's subscriptions.
    pub subscriptions: u64,
    /// Number of messages that the client has published on this connection.
    pub published_messages: u64,
    /// Number of messages that the server has sent on this connection.
    pub received_messages: u64,
}
