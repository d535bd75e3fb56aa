//! Test helpers for all crates: unique node registrations and ssh keys.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::Ipv6Addr;

use base64::Engine as _;
use forest_basics::address::NodeAddress;
use forest_basics::id::ForestId;
use jiff::Timestamp;
use sha2::Digest as _;

use crate::registry::{NodeLivenessResults, NodePorts, NodeRegistration};
use crate::spec::AuthorizedKey;

/// Returns a registration for the node `name`, with a unique address and instance derived from the name.
///
/// # Panics
/// Panics if `name` is not a valid node id.
#[must_use]
pub fn unique_registration(forest: &ForestId, name: &str, now: Timestamp) -> NodeRegistration {
    let mut hasher = DefaultHasher::new();
    name.hash(&mut hasher);
    let ip = Ipv6Addr::from((0xfd00 << 112) | u128::from(hasher.finish()));
    let address: NodeAddress = ip.to_string().parse().expect("a unique-local address");
    NodeRegistration {
        forest: forest.clone(),
        node: name.parse().expect("a valid node id"),
        address,
        source_addresses: Vec::new(),
        instance: name.to_owned(),
        ports: NodePorts::default(),
        engine_version: None,
        accepted_downgrade: None,
        now,
        probes: NodeLivenessResults::default(),
    }
}

/// Returns a public ssh key that follows from `owner`, which is also its comment. Nobody has the private key.
///
/// # Panics
/// Panics if `owner` has a control character.
#[must_use]
pub fn ssh_key_of(owner: &str) -> AuthorizedKey {
    let mut blob = b"\0\0\0\x0bssh-ed25519\0\0\0\x20".to_vec();
    blob.extend(sha2::Sha256::digest(owner));
    let base64 = base64::engine::general_purpose::STANDARD.encode(blob);
    format!("ssh-ed25519 {base64} {owner}").parse().expect("the owner is not a valid comment")
}
