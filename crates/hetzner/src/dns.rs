//! The endpoints for DNS zones, which the Cloud API serves with the same token.

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::types::{HetznerAction, or_default};
use crate::{HetznerApiError, HetznerClient};

/// A registered domain.
#[derive(Debug, Clone, Deserialize)]
pub struct DnsZone {
    /// The ID that Hetzner has assigned.
    pub id: u64,
    /// The domain, such as `example.org`.
    pub name: String,
    /// The TTL in seconds of the record sets that have none.
    pub ttl: u64,
    #[serde(default)]
    mode: String,
}

/// All records with one name and type.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct DnsRecordSet {
    /// The name within the zone, or `@` for the zone itself.
    pub name: String,
    /// The record type, such as `A` or `AAAA`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The TTL in seconds.
    pub ttl: Option<u64>,
    /// The records of the set.
    #[serde(default, deserialize_with = "or_default")]
    pub records: Vec<DnsRecord>,
}

/// One record of a [`DnsRecordSet`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsRecord {
    /// The record's data, such as an IP address.
    pub value: String,
    /// A note that the API stores with the record. It is empty if there is none.
    #[serde(default, deserialize_with = "or_default")]
    pub comment: String,
}

/// A change to the listed records of a set. It leaves the other records alone.
#[derive(Debug, PartialEq, Eq)]
pub enum DnsChange {
    /// Also creates a missing set. The TTL must be `None` for one that exists.
    Add(DnsRecordSet),
    /// Also deletes the set if it becomes empty.
    Remove(DnsRecordSet),
}

impl HetznerClient {
    /// Lists the zones whose records can be changed.
    pub async fn primary_zones(&self) -> Result<Vec<DnsZone>, HetznerApiError> {
        let mut zones: Vec<DnsZone> = self.list_all_pages("zones", &[]).await?;
        zones.retain(|zone| zone.mode == "primary");
        Ok(zones)
    }

    /// Lists the record sets of a zone.
    pub async fn record_sets(&self, zone: &DnsZone) -> Result<Vec<DnsRecordSet>, HetznerApiError> {
        self.list_all_pages(&format!("zones/{}/rrsets", zone.id), &[]).await
    }

    /// Starts a change to the records of a zone.
    pub async fn change_records(
        &self,
        zone: &DnsZone,
        change: &DnsChange,
    ) -> Result<HetznerAction, HetznerApiError> {
        let (action, set) = match change {
            DnsChange::Add(set) => ("add_records", set),
            DnsChange::Remove(set) => ("remove_records", set),
        };
        let mut body = json!({"records": set.records});
        if let Some(ttl) = set.ttl {
            body["ttl"] = ttl.into();
        }
        let path = format!("/zones/{}/rrsets/{}/{}/actions/{action}", zone.id, set.name, set.kind);
        self.start_action(&path, body).await
    }
}
