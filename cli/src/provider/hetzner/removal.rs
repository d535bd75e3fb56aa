//! Plans the deletion of a forest's cloud resources. The module is pure, like [`super::plan`]. An empty plan means that
//! everything is gone.

use super::api::wire::{ServerStatus, SshKey};
use super::labels::{MANAGED, Mark};
use super::seen::Seen;

/// One deletion step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Removal {
    Server(u64),
    /// Detach the firewall from its label selector.
    Detach(u64),
    Firewall(u64),
    Group(u64),
    /// Wait and plan again, because a server is being deleted.
    Wait,
}

/// Returns the next steps, which can run concurrently. Servers are deleted first because the firewall and placement
/// groups are in use until then.
pub fn steps(mark: &Mark, seen: &Seen) -> Vec<Removal> {
    let ours = seen.of(mark);
    if !ours.servers.is_empty() {
        let step =
            |status, id| if status == ServerStatus::Deleting { Removal::Wait } else { Removal::Server(id) };
        return ours.servers.iter().map(|server| step(server.status, server.id)).collect();
    }
    let firewalls = ours.firewalls.iter().map(|firewall| match firewall.applied_to.is_empty() {
        true => Removal::Firewall(firewall.id),
        false => Removal::Detach(firewall.id),
    });
    firewalls.chain(ours.groups.iter().map(|group| Removal::Group(group.id))).collect()
}

/// Returns the IDs of the SSH keys that morpheus uploaded. They are deleted with its last server.
pub fn our_keys(keys: &[SshKey]) -> Vec<u64> {
    let ours = |key: &&SshKey| key.labels.get(MANAGED.0).map(String::as_str) == Some(MANAGED.1);
    keys.iter().filter(ours).map(|key| key.id).collect()
}
