//! The simulated load balancer, and the DNS records of [`HOSTNAME`].

use std::cell::Cell;
use std::net::IpAddr;
use std::time::Duration;

use async_trait::async_trait;
use forest_basics::id::NodeId;
use forest_core::signed_document::ForestDocument;
use tokio::time::Instant;

use super::SimulatedForest;
use super::device::Connection;
use crate::error::CliError;
use crate::machines::load_balancer::{LoadBalancerReview, LoadBalancers};
use crate::machines::services::{DnsRecords, ManagedHostnames};
use crate::plan::tests::model::Power;
use crate::record::ForestRecord;

/// The only name in the provider's zone.
pub(crate) const HOSTNAME: &str = "grove.example.org";
const TTL: Duration = Duration::from_secs(60);

/// The way of a client to the forest.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Entrance {
    /// The address of the load balancer, if it exists.
    pub(crate) load_balancer: Option<IpAddr>,
    /// The number of load balancers that were ever created. Each gets another address.
    pub(crate) created: u8,
    /// The load balancer to which the name leads. Otherwise it leads to the nodes.
    published: Option<IpAddr>,
    /// Whether the records have ever led to the existing load balancer, so that a resolver may still have it.
    may_be_cached: bool,
}

impl SimulatedForest {
    /// Asserts that the load balancer exists, is signed and is published exactly if the spec has one.
    pub(crate) fn assert_entrance_matches_document(&self) {
        let Entrance { load_balancer, published, .. } = self.entrance;
        assert_eq!(load_balancer.is_some(), self.document().spec.hetzner.load_balancer);
        assert_eq!(self.document().load_balancer().addresses, Vec::from_iter(load_balancer));
        assert_eq!(published, load_balancer);
    }

    /// Asserts that the name leads to no load balancer that is gone, or for which the agents would order no certificate.
    pub(super) fn assert_name_works(&self) {
        let Some(published) = self.entrance.published else { return };
        assert_eq!(self.entrance.load_balancer, Some(published), "the name leads to a deleted load balancer");
        assert_eq!(self.document().load_balancer().addresses, [published], "the address is not signed");
    }
}

/// The access of one command to the load balancer and the records.
pub(super) struct SimulatedEntrance {
    pub(super) connection: Connection,
    /// The time at which this command first published. It cannot know when an earlier command did.
    pub(super) published_at: Cell<Option<Instant>>,
}

#[async_trait(?Send)]
impl LoadBalancers for SimulatedEntrance {
    async fn review(
        &self,
        _: &ForestRecord,
        _: &ForestDocument,
        _: Option<&str>,
    ) -> Result<LoadBalancerReview, CliError> {
        let address = self.connection.forest().entrance.load_balancer;
        let order = address.is_none().then(|| "lb11".to_owned());
        Ok(LoadBalancerReview { addresses: Vec::from_iter(address), order, changes: Vec::new() })
    }

    async fn update(
        &self,
        _: &ForestRecord,
        _: &ForestDocument,
        _: Option<&str>,
    ) -> Result<Vec<IpAddr>, CliError> {
        if self.connection.forest().entrance.load_balancer.is_none() {
            self.connection.apply(|SimulatedForest { entrance, .. }| {
                entrance.created += 1;
                entrance.load_balancer = Some([192, 0, 2, entrance.created].into());
            });
        }
        Ok(Vec::from_iter(self.connection.forest().entrance.load_balancer))
    }

    async fn healthy_nodes(&self, _: &ForestRecord) -> Result<Vec<(u16, NodeId)>, CliError> {
        let mut forest = self.connection.forest();
        let mut healthy = Vec::new();
        if forest.entrance.load_balancer.is_none() {
            return Ok(healthy);
        }

        for id in forest.nodes_with(Power::Running) {
            forest.reconcile(&id);
            let document = forest.documents[&id].content();
            if !document.is_drained(&id) {
                healthy.extend(document.spec.balanced_ports().into_iter().map(|port| (port, id.clone())));
            }
        }
        Ok(healthy)
    }

    async fn delete(&self, _: &ForestRecord) -> Result<(), CliError> {
        let entrance = self.connection.forest().entrance.clone();
        if entrance.load_balancer.is_none() {
            return Ok(());
        }

        let has_waited = self.published_at.get().is_some_and(|time| time.elapsed() >= TTL);
        assert!(has_waited || !entrance.may_be_cached, "a resolver may still have the deleted address");
        self.connection.apply(|forest| {
            forest.entrance = Entrance { load_balancer: None, may_be_cached: false, ..entrance };
        });
        Ok(())
    }
}

#[async_trait(?Send)]
impl DnsRecords for SimulatedEntrance {
    async fn find_managed(
        &self,
        _: &ForestRecord,
        hostnames: &[String],
    ) -> Result<ManagedHostnames, CliError> {
        let names = hostnames.iter().filter(|name| *name == HOSTNAME).cloned().collect();
        Ok(ManagedHostnames { names, ..ManagedHostnames::default() })
    }

    async fn publish(&self, _: &ForestRecord, _: &[NodeId]) -> Result<Duration, CliError> {
        let address = self.connection.forest().document().balanced_addresses().pop();
        let has_changed = self.connection.forest().entrance.published != address;
        if has_changed {
            self.connection.apply(|SimulatedForest { entrance, .. }| {
                entrance.published = address;
                entrance.may_be_cached |= address.is_some();
            });
        }
        if has_changed || self.published_at.get().is_none() {
            self.published_at.set(Some(Instant::now()));
        }
        Ok(TTL)
    }

    async fn publish_planned(&self, _: &ForestRecord, _: &ForestDocument) -> Result<(), CliError> {
        Ok(())
    }
}
