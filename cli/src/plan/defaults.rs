//! The protections that a forest has although its spec leaves them out. The module is pure.
//!
//! A forest stores these defaults when it is planted, so that a later release changes them only for new forests.

use forest_core::spec::{ANY_NETWORK, BackupSpec, ForestSpec, Interval, MachineProviderKind, SpecDifference};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::record::deployment::DeploymentSection;

/// Number of daily backups that a new forest keeps.
const KEPT_BACKUPS: usize = 7;

/// The keys that protect data or keep others out, so that an outdated file must not remove them unnoticed.
const PROTECTION_KEYS: [&str; 8] = [
    "backup.every",
    "backup.keep",
    "backup.recipients",
    "backup.to",
    "clients.local_users",
    "hetzner.load_balancer",
    "notify.heartbeat_url",
    "notify.url",
];

/// The values that a forest gives to omitted keys. A local forest has none, and neither has one of release 0.1.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ForestDefaults {
    pub(crate) backup: Option<DefaultSchedule>,
    local_users: Option<Vec<String>>,
}

/// The values of `backup.every` and `backup.keep`, which apply only together.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct DefaultSchedule {
    every: Interval,
    keep: usize,
}

impl DeploymentSection for ForestDefaults {
    const KEY: &'static str = "defaults";
}

impl ForestDefaults {
    pub(crate) fn for_new_forest(provider: Option<MachineProviderKind>) -> Self {
        match provider {
            Some(MachineProviderKind::Hetzner | MachineProviderKind::Ssh) => Self {
                backup: Some(DefaultSchedule { every: Interval::DAY, keep: KEPT_BACKUPS }),
                local_users: Some(Vec::new()),
            },
            // It has no firewall, and its share is on the same disk as its streams.
            Some(MachineProviderKind::Local) | None => Self::default(),
        }
    }

    /// Gives the keys that `spec` omits their values.
    pub(crate) fn fill(&self, spec: &mut ForestSpec) {
        if let Some(DefaultSchedule { every, keep }) = self.backup {
            let backup = spec.backup.get_or_insert_default();
            if backup.every.is_none() {
                backup.every = Some(every);
                backup.keep = Some(keep);
            }
        }

        let clients = &mut spec.clients;
        if clients.local_users.is_none() {
            clients.local_users.clone_from(&self.local_users);
        } else if self.local_users.is_none() && clients.local_user_limit().is_none() {
            // That is this forest's default, so writing it changes nothing.
            clients.local_users = None;
        }
    }

    /// Removes the values that [`Self::fill`] would add again.
    pub(crate) fn remove_from(&self, spec: &mut ForestSpec) {
        if let Some(DefaultSchedule { every, keep }) = self.backup
            && let Some(backup) = &mut spec.backup
            && (backup.every, backup.keep) == (Some(every), Some(keep))
        {
            (backup.every, backup.keep) = (None, None);
        }
        spec.backup.take_if(|backup| *backup == BackupSpec::default());
        spec.clients.local_users.take_if(|users| Some(&*users) == self.local_users.as_ref());
    }

    /// Returns the keys of the protections that an operator has set in the `stored` spec, and that the `next` one omits or
    /// turns off.
    pub(super) fn dropped_protections(&self, stored: &ForestSpec, next: &ForestSpec) -> Vec<String> {
        let mut chosen = stored.clone();
        self.remove_from(&mut chosen);

        let mut keys = Vec::new();
        for SpecDifference { key, before, after, .. } in chosen.differences(next) {
            if PROTECTION_KEYS.contains(&key.as_str()) && is_on(before.as_ref()) && !is_on(after.as_ref()) {
                keys.push(key);
            }
        }
        // The default schedule may have the same interval, but keep fewer backups.
        if keys.iter().any(|key| key == "backup.every") {
            keys.push("backup.keep".to_owned());
        }
        keys
    }
}

fn is_on(value: Option<&Value>) -> bool {
    value.is_some_and(|value| *value != "never" && *value != json!([ANY_NETWORK]))
}
