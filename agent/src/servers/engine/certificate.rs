//! The TLS certificate that all servers of a node present. The node issues it with the key of its own intermediate CA, so
//! it needs no operator. A renewal keeps the route key, so no other node has to learn of it.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use forest_basics::binary::Sha256;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::time::rfc3339;
use forest_core::health::CertificateReport;
use forest_core::keys::ca::{RootCa, ValidityPeriod, common_server_name};
use forest_core::keys::{NodeKey, NodePublicKey};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::config::AgentSettings;
use crate::host::state_file::{AgentStateFileContents, StateFileKind};

/// The names under which peers and clients may reach the node.
#[derive(Clone, Serialize, Deserialize)]
pub struct CertificateNames {
    pub addresses: BTreeSet<IpAddr>,
    /// The DNS names and addresses of the spec, which all nodes have in common.
    pub hostnames: Vec<String>,
}

/// The node's certificate with its metadata. It holds no secret.
#[derive(Clone, Serialize, Deserialize)]
pub struct NodeCertificate {
    key: NodePublicKey,
    names: CertificateNames,
    validity: ValidityPeriod,
    /// The certificate as PEM, without its intermediate.
    pub certificate: String,
}

impl AgentStateFileContents for NodeCertificate {
    const KIND: StateFileKind = StateFileKind::Certificate;
}

impl NodeCertificate {
    /// Returns the `previous` certificate if it is still suitable, and otherwise issues one.
    ///
    /// # Errors
    /// Fails with `secrets_missing` if a name is invalid.
    pub fn reuse_or_issue(
        previous: Option<Self>,
        settings: &AgentSettings,
        key: &NodeKey,
        names: CertificateNames,
        now: Timestamp,
    ) -> Result<Self, Fault> {
        let lifetime = settings.certificate_lifetime;
        // An address that the node has lost is no reason for a new certificate, but a name that the operator has removed is.
        if let Some(previous) = previous
            && previous.key == *key.public_key()
            && previous.names.addresses.is_superset(&names.addresses)
            && previous.names.hostnames == names.hostnames
            && previous.validity.duration().unsigned_abs() <= lifetime
            && !previous.validity.needs_renewal(now)
        {
            return Ok(previous);
        }

        // The servers on one node connect to each other over loopback.
        let loopback: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        let mut hosts: Vec<_> = names.addresses.iter().chain(&loopback).map(IpAddr::to_string).collect();
        // The official Node.js clients verify the name `localhost` if the URL has an IP address (measured with `nats`
        // 2.29.3 and `@nats-io/transport-node` 3.4.0). The root signs only this forest's nodes, so any name proves as much.
        hosts.extend([common_server_name(&settings.forest), "localhost".to_owned()]);
        hosts.extend_from_slice(&names.hostnames);

        let issued = key
            .issue_server_certificate(&settings.node, &hosts, now, lifetime)
            .map_err(|err| Fault::new(Reason::SecretsMissing, err.to_string()))?;
        Ok(Self {
            key: key.public_key().clone(),
            names,
            validity: issued.validity,
            certificate: issued.certificate,
        })
    }

    /// Returns the details for `/health`, given the `root` of the node's intermediate.
    pub fn report(&self, root: &RootCa) -> CertificateReport {
        CertificateReport {
            fingerprint: Sha256::digest(&self.certificate).hex_prefix(8),
            ca_fingerprint: root.fingerprint(),
            not_after: rfc3339(self.validity.not_after.min(root.validity.not_after)),
        }
    }
}

#[cfg(test)]
mod tests {
    use jiff::SignedDuration;

    use super::*;

    #[test]
    fn certificate_is_reused_until_renewal_is_due_or_the_key_or_a_name_changes() {
        let settings = crate::host::state_file::tests::settings("/nowhere".as_ref());
        let key = NodeKey::generate().unwrap();
        let names = |addresses: &[&str], hostname: &str| CertificateNames {
            addresses: addresses.iter().map(|ip| ip.parse().unwrap()).collect(),
            hostnames: vec![hostname.to_owned()],
        };
        let issue = |previous, key: &NodeKey, names, days: i64| {
            let now = Timestamp::now() + SignedDuration::from_hours(24 * days);
            NodeCertificate::reuse_or_issue(previous, &settings, key, names, now).unwrap()
        };
        let first = issue(None, &key, names(&["fd00::1", "fd00::2"], "a.test"), 0);
        let is_reused = |key: &NodeKey, address, hostname, days| {
            issue(Some(first.clone()), key, names(&[address], hostname), days).certificate
                == first.certificate
        };
        assert!(is_reused(&key, "fd00::1", "a.test", 59));
        assert!(!is_reused(&key, "fd00::1", "a.test", 61));
        assert!(!is_reused(&key, "fd00::3", "a.test", 0));
        assert!(!is_reused(&key, "fd00::1", "b.test", 0));
        assert!(!is_reused(&NodeKey::generate().unwrap(), "fd00::1", "a.test", 0));
    }
}
