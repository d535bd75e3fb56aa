//! Checks the operator's setup for the SSH provider.

use super::Machines;
use crate::forest::provider::Ledger as _;
use crate::provider::checks::{Checks, Part};
use crate::ui::counted;

/// Checks that the configuration is valid, each machine is reachable and the registry is readable.
pub(in crate::provider) async fn check(checks: &mut Checks<'_>, wants: impl Fn(Part) -> bool) {
    let path = checks.path();
    let machines = match Machines::open(checks.named, checks.env) {
        Ok(machines) => machines,
        Err(err) => return checks.note("config", "registry", Err(err)),
    };
    if let Some(path) = path.ok().filter(|_| wants(Part::Config)) {
        checks.note("config", "file", Ok(path.display().to_string()));
        checks.private(&path);
    }
    if wants(Part::Ssh) {
        machines.look_at_all().await.into_iter().for_each(|found| checks.note("ssh", "machine", found));
    }
    if wants(Part::Storage) {
        let forests = machines.read().map(|registry| counted(registry.forest_names().len(), "forest"));
        checks.note("storage", "registry", forests);
    }
}
