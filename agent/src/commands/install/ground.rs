//! Prerequisites of the units: the service user, the directories that it must reach, and those that the agent writes
//! to.

use std::path::{Path, PathBuf};

use anyhow::bail;

use super::ask;
use crate::account::{Account, SERVERS};
use crate::files;
use crate::settings::Settings;

/// Definition of the service user for `systemd-sysusers`.
const USER: &str = include_str!("../../../../systemd/nimsforest.conf");
pub(in super::super) const USER_PATH: &str = "/etc/sysusers.d/nimsforest.conf";
pub(in super::super) const HOMES: &str = "/var/lib/nimsforest";

/// Creates the user and the directories. Existing ones are kept, but their permissions may be adjusted.
pub(super) fn prepare(settings: &Settings) -> anyhow::Result<()> {
    let name = settings.engine.user.as_deref().unwrap_or(SERVERS);
    if name == SERVERS {
        files::parent_dir(Path::new(USER_PATH))?;
        files::put(Path::new(USER_PATH), USER.as_bytes(), 0o644)?;
        ask("systemd-sysusers", &[USER_PATH])?;
    }
    let engine = &settings.engine;
    files::parent_dir(&engine.binary)?;
    files::parent_dir(&settings.node_info)?;
    files::parent_dir(&engine.data_dir)?;
    for dir in written(settings) {
        files::private_dir(&dir)?;
    }
    let Some(account) = Account::of(Some(name))? else { return Ok(()) };
    let server = engine.server.as_ref().map(|server| &server.path);
    let ways = [Some(&engine.binary), settings.witness.binary.as_ref(), server, Some(&engine.data_dir)];
    for dir in ways.into_iter().flatten().flat_map(|path| account.closed(path)) {
        if super::unit::is_private(&dir) {
            let dir = dir.display();
            bail!(
                "the engine's user {name} cannot access {dir}; move the paths configured in agent.yaml out \
                 of that directory, or set `engine.user: root`"
            );
        }
        files::open_passage(&dir)?;
    }
    if account.home.starts_with(HOMES) {
        files::parent_dir(&account.home)?;
        files::private_dir(&account.home)?;
        account.give(&account.home)?;
    }
    Ok(())
}

/// Returns the directories that the agent writes to.
pub(super) fn written(settings: &Settings) -> Vec<PathBuf> {
    let above = |path: &Path| path.parent().unwrap_or(Path::new("/")).to_owned();
    let registry = match &settings.share {
        // Use the parent, never the mountpoint itself. The unit file explains why.
        Some(share) => above(&share.mountpoint),
        None => above(&settings.registry),
    };
    let server = settings.engine.server.as_ref().map(|server| &server.path);
    let programs = [Some(&settings.engine.binary), settings.witness.binary.as_ref(), server];
    let programs = programs.into_iter().flatten().map(|program| above(program));
    let own = [&settings.state_dir, &settings.runtime_dir, &settings.engine.data_dir].map(Clone::clone);
    own.into_iter().chain([above(&settings.node_info), registry]).chain(programs).collect()
}
