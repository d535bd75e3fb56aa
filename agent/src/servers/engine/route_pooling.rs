//! Chooses the number of route connections between two servers.
//!
//! By default, each pair of servers has three pooled connections and one for the system account. With TLS, 15 servers
//! of version 2.15.1 used 5.9 s of CPU time to form a cluster that way, and 2.7 s with one connection for each pair.
//! Small forests keep the pool, because it separates Raft from the clients' messages.
//!
//! A reload that changes the pooling closes every route and loses the messages in flight. A server therefore keeps its
//! pooling for as long as its agent runs or its configuration file exists. Servers need not agree: two of them share
//! one connection if either has no pool.

/// Smallest forest whose new servers have no pool.
const MIN_NODES_WITHOUT_POOL: usize = 8;
/// The line of the `cluster` block that disables pooling.
pub const NO_POOL_OPTION: &str = "pool_size: -1";

/// The route connections that a server has to each other server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RoutePooling {
    /// nats-server's default, in which Raft traffic has a connection of its own.
    #[default]
    Pooled,
    /// One connection for all traffic.
    SingleConnection,
}

impl RoutePooling {
    /// Returns the pooling of a new server in a forest of `nodes` nodes.
    pub fn for_forest_size(nodes: usize) -> Self {
        if nodes >= MIN_NODES_WITHOUT_POOL { Self::SingleConnection } else { Self::Pooled }
    }

    /// Returns the pooling in the text of a configuration, or `None` if it has no cluster.
    pub fn from_config(config: &str) -> Option<Self> {
        let (_, cluster) = config.split_once("\ncluster {\n")?;
        let has_no_pool = cluster.lines().any(|line| line.trim() == NO_POOL_OPTION);
        Some(if has_no_pool { Self::SingleConnection } else { Self::Pooled })
    }
}
