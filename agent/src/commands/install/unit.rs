//! Renders the embedded systemd units for this machine's executable, its `agent.yaml` and the paths configured there.

use std::path::Path;

use anyhow::{Context, bail};

use super::prerequisites::{is_hidden_by_protect_home, writable_dirs};
use crate::config::AgentSettings;

/// The systemd unit files from the repository.
const AGENT_UNIT: &str = include_str!("../../../../systemd/forest-agent.service");
const MOUNT_HELPER_UNIT: &str = include_str!("../../../../systemd/forest-share.service");
const MOUNT_SOCKET_UNIT: &str = include_str!("../../../../systemd/forest-share.socket");
/// Default paths in the embedded systemd units. They are replaced if this machine's paths differ.
const DEFAULT_EXECUTABLE: &str = "/usr/local/bin/forest-agent";
const DEFAULT_CONFIG: &str = "/etc/morpheus/agent.yaml";
/// Start of the systemd unit's line that lists the writable paths.
const READ_WRITE_PATHS_PREFIX: &str = "\nReadWritePaths=";
/// The systemd unit's line that lists the file systems to mount before the agent starts.
const REQUIRES_MOUNTS_LINE: &str = "RequiresMountsFor=/var/lib/nimsforest/jetstream /var/lib/forest-agent";

/// Names of the systemd units, with the agent's unit last.
pub(in super::super) const UNIT_NAMES: [&str; 3] =
    ["forest-share.socket", "forest-share.service", "forest-agent.service"];

/// Returns the name and contents of each systemd unit.
pub(super) fn render_all(
    settings: &AgentSettings,
    executable: &Path,
    config: &Path,
) -> anyhow::Result<[(&'static str, String); 3]> {
    let agent = set_required_mounts(&set_exec_start(AGENT_UNIT, "run", executable, config)?, settings);
    let agent = relax_sandbox(agent, settings, &[executable, config])?;
    let [socket, share, unit] = UNIT_NAMES;
    let mount = set_exec_start(MOUNT_HELPER_UNIT, "mount", executable, config)?;
    Ok([(socket, MOUNT_SOCKET_UNIT.to_owned()), (share, mount), (unit, agent)])
}

/// Substitutes the executable and the configuration path into the systemd unit's command line.
fn set_exec_start(unit: &str, subcommand: &str, executable: &Path, config: &Path) -> anyhow::Result<String> {
    let executable = require_unquoted_path(executable)?;
    let config = require_unquoted_path(config)?;
    let mut command = format!("{executable} {subcommand}");
    if config != DEFAULT_CONFIG {
        command.push_str(&format!(" --config {config}"));
    }
    Ok(unit.replace(&format!("{DEFAULT_EXECUTABLE} {subcommand}"), &command))
}

/// Returns the configuration file that the agent's unit passes to it, or the default if it passes none.
pub(super) fn config_path(unit: &str) -> &Path {
    let command = unit.lines().find_map(|line| line.strip_prefix("ExecStart="));
    Path::new(
        command.and_then(|command| command.split_once(" --config ")).map_or(DEFAULT_CONFIG, |(_, path)| path),
    )
}

/// Makes the systemd unit wait for the file systems of the store and the state directory. A path with special
/// characters is omitted, and is left to the agent's own check that its store exists.
fn set_required_mounts(unit: &str, settings: &AgentSettings) -> String {
    let stores = [&settings.engine.data_dir, &settings.state_dir];
    let stores: Vec<_> = stores.into_iter().filter_map(|path| require_unquoted_path(path).ok()).collect();
    unit.replace(REQUIRES_MOUNTS_LINE, &format!("RequiresMountsFor={}", stores.join(" ")))
}

/// Relaxes the systemd unit's sandbox as far as the paths in `settings` and `readable_paths` require.
fn relax_sandbox(
    mut unit: String,
    settings: &AgentSettings,
    readable_paths: &[&Path],
) -> anyhow::Result<String> {
    let writable = writable_dirs(settings);
    let start = unit.find(READ_WRITE_PATHS_PREFIX).context("the embedded unit has no ReadWritePaths line")?
        + READ_WRITE_PATHS_PREFIX.len();
    let end =
        start + unit[start..].find('\n').context("the embedded unit's ReadWritePaths line has no newline")?;

    let mut list = unit[start..end].to_owned();
    for path in &writable {
        let listed = list.split(' ').any(|listed| path.starts_with(listed.trim_start_matches('-')));
        if !listed && path != Path::new("/") {
            list.push_str(&format!(" {}", format_optional_path(path)?));
        }
    }
    unit.replace_range(start..end, &list);

    let binary = settings.engine.binary.as_path();
    let all_paths: Vec<_> =
        writable.iter().map(AsRef::as_ref).chain(readable_paths.iter().copied()).chain([binary]).collect();
    // Needed for a share that is mounted directly under `/`.
    if writable.iter().any(|path| path == Path::new("/")) {
        unit = unit.replace("ProtectSystem=strict", "ProtectSystem=full");
    }
    if all_paths.iter().any(|path| is_hidden_by_protect_home(path)) {
        unit = unit.replace("ProtectHome=yes", "ProtectHome=no");
    }
    if all_paths.iter().any(|path| path.starts_with("/tmp") || path.starts_with("/var/tmp")) {
        unit = unit.replace("PrivateTmp=yes", "PrivateTmp=no");
    }
    Ok(unit)
}

/// Formats `path` as an optional (`-` prefixed) item of a systemd path list, quoted if necessary.
fn format_optional_path(path: &Path) -> anyhow::Result<String> {
    if let Ok(text) = require_unquoted_path(path) {
        return Ok(format!("-{text}"));
    }
    let text = path.to_str().with_context(|| format!("{} is not UTF-8", path.display()))?;
    if text.chars().any(char::is_control) {
        bail!(
            "{} contains characters that are not allowed in a systemd unit; use a path without special \
             characters",
            path.display()
        );
    }
    let text = text.replace('\\', "\\\\").replace('"', "\\\"").replace('%', "%%");
    Ok(format!("\"-{text}\""))
}

/// Returns `path` if a unit file accepts it without quoting. Other paths are rejected, because systemd's quoting rules
/// are easy to get wrong.
fn require_unquoted_path(path: &Path) -> anyhow::Result<&str> {
    let text = path.to_str().with_context(|| format!("{} is not UTF-8", path.display()))?;
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "/._-+".contains(c);
    if !text.chars().all(is_allowed) {
        bail!(
            "{text} contains characters that are not allowed in a systemd unit; use a path without \
             special characters"
        );
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render_units(extra_yaml: &str, executable: &str, config: &str) -> [String; 3] {
        let text = format!("forest_id: grove\nnode_id: grove-node-1\n{extra_yaml}");
        let settings = AgentSettings::parse(&text, Path::new("agent.yaml")).unwrap();
        render_all(&settings, Path::new(executable), Path::new(config)).unwrap().map(|(_, text)| text)
    }

    fn render_agent_unit(extra_yaml: &str) -> String {
        let [.., agent] = render_units(extra_yaml, DEFAULT_EXECUTABLE, DEFAULT_CONFIG);
        agent
    }

    #[test]
    fn systemd_units_use_the_given_executable_and_config_paths() {
        assert_eq!(
            render_units("", DEFAULT_EXECUTABLE, DEFAULT_CONFIG),
            [MOUNT_SOCKET_UNIT, MOUNT_HELPER_UNIT, AGENT_UNIT]
        );
        let [_, share, agent] = render_units("", "/opt/fa/forest-agent", "/srv/a.yaml");
        assert!(agent.contains("\nExecStart=/opt/fa/forest-agent run --config /srv/a.yaml\n"), "{agent}");
        assert!(share.contains("\nExecStart=/opt/fa/forest-agent mount --config /srv/a.yaml\n"), "{share}");
        assert_eq!([&agent[..], AGENT_UNIT].map(config_path), ["/srv/a.yaml", DEFAULT_CONFIG].map(Path::new));
    }

    #[test]
    fn systemd_unit_rendering_rejects_an_executable_path_with_special_characters() {
        let settings = AgentSettings::parse("forest_id: f\nnode_id: n\n", Path::new("agent.yaml")).unwrap();
        let err = render_all(&settings, Path::new("/opt/my agent"), Path::new(DEFAULT_CONFIG)).unwrap_err();
        assert!(err.to_string().contains("/opt/my agent"));
    }

    #[test]
    fn systemd_sandbox_makes_configured_paths_writable_but_never_lists_the_share_mountpoint() {
        let share = |mountpoint: &str| {
            render_agent_unit(&format!("share: {{ source: //h/s, username: u, mountpoint: {mountpoint} }}\n"))
        };
        assert_eq!(share("/mnt/forest"), AGENT_UNIT);
        assert!(share("/srv/grove/share").contains(" -/run -/srv/grove\n"));
        assert!(share("/forest").contains("\nProtectSystem=full\n"));
        let moved = render_agent_unit("engine: { data_dir: \"/srv/my 100% \\\"data\\\"\" }\n");
        assert!(moved.contains(r#" "-/srv/my 100%% \"data\"""#), "{moved}");
        assert!(moved.contains("\nRequiresMountsFor=/var/lib/forest-agent\n"), "{moved}");
        let volume = render_agent_unit("engine: { data_dir: /mnt/data/nats }\n");
        assert!(volume.contains("\nRequiresMountsFor=/mnt/data/nats /var/lib/forest-agent\n"), "{volume}");
        assert!(render_agent_unit("state_dir: /home/me/state\n").contains("\nProtectHome=no\n"));
        assert!(render_agent_unit("registry: /var/tmp/r/registry.json\n").contains("\nPrivateTmp=no\n"));
    }
}
