//! Decides which ssh keys a plan installs and removes.
//!
//! A key gives root, so the signed list is not enough to install one: any operator key can sign that list, and
//! the operation record too. See [`retain_trusted`].

use forest_core::spec::AuthorizedKey;

use crate::observe::state::ObservedForest;
use crate::plan::summary::{ChangeAction, PlanSummary};
use crate::plan::task::{SshKeyUpdate, Task};
use crate::plan::{Operation, Target, journal};

impl Target {
    /// Makes the existing servers follow the `listed` keys of a spec file. `missing` are those that were found to be missing
    /// somewhere. This machine's `own` key is never removed.
    pub(crate) fn set_ssh_keys(
        &mut self,
        listed: &[AuthorizedKey],
        missing: &[AuthorizedKey],
        own: Option<&AuthorizedKey>,
        observed: &ObservedForest,
    ) {
        let signed = &observed.document.spec.hetzner.ssh_keys;
        let mut keys = Vec::new();
        for key in listed {
            key.add_to(&mut keys);
        }
        if let Some(own) = own
            && own.is_in(signed)
            && !own.is_in(&keys)
        {
            keys.push(own.clone());
            self.summary.notes.push(format!(
                "hetzner.ssh_keys lacks this machine's key {}, which stays; to remove it, apply the spec on another computer",
                own.fingerprint()
            ));
        }

        let mut unfinished = SshKeyUpdate::default();
        for operation in journal::resumable(&observed.document) {
            if let Operation::Task(Task::UpdateSshKeys(earlier)) = operation {
                unfinished.added.extend(earlier.added);
                unfinished.removed.extend(earlier.removed);
            }
        }

        let mut update = SshKeyUpdate::default();
        for key in &keys {
            if !key.is_in(signed) || key.is_in(missing) || key.is_in(&unfinished.added) {
                update.added.push(key.clone());
            }
        }
        for key in signed.iter().chain(&unfinished.removed) {
            if !key.is_in(&keys) {
                key.add_to(&mut update.removed);
            }
        }

        self.document.spec.hetzner.ssh_keys = keys;
        if update != SshKeyUpdate::default() {
            self.tasks.insert(0, Task::UpdateSshKeys(update));
        }
    }
}

/// Returns those of `keys` that are `trusted`, and warns of the others. They are no error, because they must not prevent a
/// repair.
pub(crate) fn retain_trusted(
    keys: &[AuthorizedKey],
    trusted: &[AuthorizedKey],
    summary: &mut PlanSummary,
) -> Vec<AuthorizedKey> {
    let mut retained = Vec::new();
    for key in keys {
        if key.is_in(trusted) {
            key.add_to(&mut retained);
        } else {
            summary.warnings.push(format!(
                "the ssh key {} is not installed, because only the signed document has it, and the Hetzner project does not; \
                 list the keys that you know under hetzner.ssh_keys, and run `morpheus apply -f FILE`",
                key.fingerprint()
            ));
        }
    }
    retained
}

/// Adds a line with the fingerprint of each of `keys` to the plan.
pub(crate) fn describe_keys(
    action: ChangeAction,
    keys: &[AuthorizedKey],
    effect: &str,
    summary: &mut PlanSummary,
) {
    for key in keys {
        let name = format!("{} {}", key.fingerprint(), key.comment());
        summary.add(action, "ssh key", format!("{}: {effect}", name.trim_end()));
    }
}
