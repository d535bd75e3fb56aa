//! Checks the operator's setup for the SSH provider.

use forest_core::diagnosis::suggested_command::fill_placeholder;

use super::share;
use crate::config::CliConfig;
use crate::error::CliError;
use crate::machines::checks::{SetupCheckArea, SetupCheckCollector};
use crate::machines::context::{CliCommandContext, open_configured_registry};
use crate::ui::pluralize;

/// Checks that the configuration is valid, and that the configured share is reachable.
pub(in crate::machines) fn check_setup(
    checks: &mut SetupCheckCollector<'_>,
    is_selected: impl Fn(SetupCheckArea) -> bool,
    cx: &CliCommandContext<'_>,
) {
    let path = checks.find_config_file().ok();
    if let Some(path) = &path
        && let Err(err) = CliConfig::load(path, cx.env)
    {
        return checks.record("config", "file", Err(err.into()));
    }
    let configured = match open_configured_registry(cx) {
        Ok(share) => share,
        Err(err) => return checks.record("config", "registry", Err(err)),
    };
    if is_selected(SetupCheckArea::Config) {
        let none = "there is none, and only cloud forests need one".to_owned();
        checks.record("config", "file", Ok(path.as_ref().map_or(none, |path| path.display().to_string())));
        if let Some(path) = &path {
            checks.check_file_permissions(path);
        }
    }

    if let Some(share) = configured
        && is_selected(SetupCheckArea::Storage)
    {
        match share.storage.directory_exists() {
            Ok(true) => checks.check_write_access(&share),
            Ok(false) => {
                let detail = "this cannot be tested until the share's directory exists";
                checks.warn("storage", "write access", detail.to_owned());
            }
            Err(err) => return checks.record("storage", "directory", Err(err)),
        }
        let forests = share.read_or_empty().map(|registry| registry.forest_names());
        let counted = forests.clone().map(|forests| pluralize(forests.len(), "forest"));
        checks.record("storage", "registry", counted);
        // The agents write these as root.
        let forests = forests.into_iter().flatten().filter_map(|name| name.parse().ok());
        let backups: Result<usize, CliError> =
            forests.map(|forest| Ok(share.storage.backups(&forest).ids()?.len())).sum();
        checks.record("storage", "backups", backups.map(|count| pluralize(count, "backup")));
    }
}

/// Checks that the host of each built-in share responds.
pub(in crate::machines) fn check_built_in_shares(
    checks: &mut SetupCheckCollector<'_>,
    cx: &CliCommandContext<'_>,
) {
    for forest in share::built_in_forests(cx.env) {
        let result = share::open(&forest, cx)
            .and_then(|share| share.storage.outage().map_or(Ok(format!("that of {forest} responds")), Err));
        let result =
            result.map_err(|error| error.map_text(|text| fill_placeholder(text, "FOREST", forest.as_str())));
        checks.record("storage", "built-in share", result);
    }
}
