//! The load balancer that a provider can put in front of a forest.

use std::net::IpAddr;

use async_trait::async_trait;
use forest_basics::id::NodeId;
use forest_core::signed_document::ForestDocument;

use crate::error::CliError;
use crate::record::ForestRecord;

/// The differences between a load balancer and a forest's spec.
#[derive(Default)]
pub(crate) struct LoadBalancerReview {
    /// The balancer's addresses. There are none if it does not exist.
    pub(crate) addresses: Vec<IpAddr>,
    /// The type and the price of what an update orders, if the load balancer is missing or too small.
    pub(crate) order: Option<String>,
    /// The changes to an existing one, such as `forwards port 443`.
    pub(crate) changes: Vec<String>,
}

/// A provider's load balancers. `ordered_in` is the location of the servers that the running command orders.
#[async_trait(?Send)]
pub(crate) trait LoadBalancers {
    /// Compares the forest's load balancer with `document`. Fails if none could serve that forest.
    async fn review(
        &self,
        record: &ForestRecord,
        document: &ForestDocument,
        ordered_in: Option<&str>,
    ) -> Result<LoadBalancerReview, CliError>;

    /// Creates or changes it to match `document`, and returns its addresses.
    async fn update(
        &self,
        record: &ForestRecord,
        document: &ForestDocument,
        ordered_in: Option<&str>,
    ) -> Result<Vec<IpAddr>, CliError>;

    /// Returns each of its ports with each located node that gets connections to that port.
    async fn healthy_nodes(&self, record: &ForestRecord) -> Result<Vec<(u16, NodeId)>, CliError>;

    /// Deletes it, if it exists. It needs no signed document.
    async fn delete(&self, record: &ForestRecord) -> Result<(), CliError>;
}
