//! Checks the operator's setup for the SSH provider.

use super::SshProvider;
use crate::error::CliError;
use crate::machines::checks::{SetupCheckArea, SetupCheckCollector};
use crate::ui::pluralize;

/// Checks that the configuration is valid, each machine is reachable and the registry is readable.
pub(in crate::machines) async fn check_setup(
    checks: &mut SetupCheckCollector<'_>,
    is_selected: impl Fn(SetupCheckArea) -> bool,
) {
    let path = checks.find_config_file();
    let provider = match SshProvider::open(checks.config_path, checks.env) {
        Ok(provider) => provider,
        Err(err) => return checks.record("config", "registry", Err(err)),
    };
    if let Some(path) = path.ok().filter(|_| is_selected(SetupCheckArea::Config)) {
        checks.record("config", "file", Ok(path.display().to_string()));
        checks.check_file_permissions(&path);
    }
    if is_selected(SetupCheckArea::Ssh) {
        provider
            .probe_configured_machines()
            .await
            .into_iter()
            .for_each(|result| checks.record("ssh", "machine", result));
    }
    if is_selected(SetupCheckArea::Storage) {
        let share = &provider.registry_client;
        let forests = share.read_or_empty().map(|registry| registry.forest_names());
        let counted = forests.clone().map(|forests| pluralize(forests.len(), "forest"));
        checks.record("storage", "registry", counted);
        // The agents write these as root.
        let forests = forests.into_iter().flatten().filter_map(|name| name.parse().ok());
        let backups: Result<usize, CliError> =
            forests.map(|forest| Ok(share.backups(&forest).ids()?.len())).sum();
        checks.record("storage", "backups", backups.map(|count| pluralize(count, "backup")));
    }
}
