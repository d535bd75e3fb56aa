//! The units for this machine: the embedded ones, with this executable, this agent.yaml, and the paths that it names.

use std::path::Path;

use anyhow::{Context, bail};

use super::ground::written;
use crate::settings::Settings;

/// The units as they stand in the repository.
const AGENT: &str = include_str!("../../../../systemd/forest-agent.service");
const SHARE: &str = include_str!("../../../../systemd/forest-share.service");
const SOCKET: &str = include_str!("../../../../systemd/forest-share.socket");
/// The paths which the embedded units have, replaced where this machine's differ.
const EXECUTABLE: &str = "/usr/local/bin/forest-agent";
const DEFAULT_CONFIG: &str = "/etc/morpheus/agent.yaml";
/// What begins the line of the paths that may be written to.
const WRITABLE: &str = "\nReadWritePaths=";
/// The file systems that have to be there first.
const MOUNTS: &str = "RequiresMountsFor=/var/lib/nimsforest/jetstream /var/lib/forest-agent";

/// What they are called; the agent's last.
pub(in super::super) const NAMES: [&str; 3] =
    ["forest-share.socket", "forest-share.service", "forest-agent.service"];

/// Name and text of each.
pub(super) fn all(
    settings: &Settings,
    executable: &Path,
    config: &Path,
) -> anyhow::Result<[(&'static str, String); 3]> {
    let agent = mounted(&command(AGENT, "run", executable, config)?, settings);
    let agent = sandbox(agent, settings, &[executable, config])?;
    let [socket, share, unit] = NAMES;
    let mount = command(SHARE, "mount", executable, config)?;
    Ok([(socket, SOCKET.to_owned()), (share, mount), (unit, agent)])
}

/// The unit for this executable and this agent.yaml.
fn command(unit: &str, verb: &str, executable: &Path, config: &Path) -> anyhow::Result<String> {
    let executable = plain(executable)?;
    let config = plain(config)?;
    let mut command = format!("{executable} {verb}");
    if config != DEFAULT_CONFIG {
        command.push_str(&format!(" --config {config}"));
    }
    Ok(unit.replace(&format!("{EXECUTABLE} {verb}"), &command))
}

/// The unit that waits for the file systems of the store and of the state. One of an odd name is left to the agent, which
/// looks whether its store is there.
fn mounted(unit: &str, settings: &Settings) -> String {
    let stores = [&settings.engine.data_dir, &settings.state_dir];
    let stores: Vec<_> = stores.into_iter().filter_map(|path| plain(path).ok()).collect();
    unit.replace(MOUNTS, &format!("RequiresMountsFor={}", stores.join(" ")))
}

/// Opens what the unit closes as far as `settings` name something there.
fn sandbox(mut unit: String, settings: &Settings, read: &[&Path]) -> anyhow::Result<String> {
    let written = written(settings);
    let begin = unit.find(WRITABLE).context("the unit names no paths")? + WRITABLE.len();
    let end = begin + unit[begin..].find('\n').context("the unit ends early")?;
    let mut list = unit[begin..end].to_owned();
    for path in &written {
        let known = list.split(' ').any(|known| path.starts_with(known.trim_start_matches('-')));
        if !known && path != Path::new("/") {
            list.push_str(&format!(" {}", listed(path)?));
        }
    }
    unit.replace_range(begin..end, &list);
    let binary = settings.engine.binary.as_path();
    let all: Vec<_> = written.iter().map(AsRef::as_ref).chain(read.iter().copied()).chain([binary]).collect();
    let opened = [
        // A share right below the root.
        (written.iter().any(|path| path == Path::new("/")), "ProtectSystem=strict", "ProtectSystem=full"),
        (all.iter().any(|path| is_private(path)), "ProtectHome=yes", "ProtectHome=no"),
        (
            all.iter().any(|path| path.starts_with("/tmp") || path.starts_with("/var/tmp")),
            "PrivateTmp=yes",
            "PrivateTmp=no",
        ),
    ];
    for (_, closed, open) in opened.into_iter().filter(|(needed, ..)| *needed) {
        unit = unit.replace(closed, open);
    }
    Ok(unit)
}

/// Does `path` lie in what ProtectHome closes?
pub(super) fn is_private(path: &Path) -> bool {
    ["/home", "/root", "/run/user"].iter().any(|top| path.starts_with(top))
}

/// A path as an item of a list, which need not be there.
fn listed(path: &Path) -> anyhow::Result<String> {
    if let Ok(text) = plain(path) {
        return Ok(format!("-{text}"));
    }
    let text = path.to_str().with_context(|| format!("{} is not UTF-8", path.display()))?;
    if text.chars().any(char::is_control) {
        bail!("{} holds characters which a unit file does not take; move it to a plain path", path.display());
    }
    let text = text.replace('\\', "\\\\").replace('"', "\\\"").replace('%', "%%");
    Ok(format!("\"-{text}\""))
}

/// A path that a unit file takes without quoting; systemd's own rules for anything else are not worth the risk.
fn plain(path: &Path) -> anyhow::Result<&str> {
    let text = path.to_str().with_context(|| format!("{} is not UTF-8", path.display()))?;
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-+".contains(c);
    if !text.chars().all(plain) {
        bail!("{text} holds characters which a unit file does not take; move it to a plain path");
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn units(more: &str, executable: &str, config: &str) -> [String; 3] {
        let text = format!("forest_id: grove\nnode_id: grove-node-1\n{more}");
        let settings = Settings::parse(&text, Path::new("agent.yaml")).unwrap();
        all(&settings, Path::new(executable), Path::new(config)).unwrap().map(|(_, text)| text)
    }

    fn agent(more: &str) -> String {
        let [.., agent] = units(more, EXECUTABLE, DEFAULT_CONFIG);
        agent
    }

    #[test]
    fn the_units_name_this_executable_and_config() {
        assert_eq!(units("", EXECUTABLE, DEFAULT_CONFIG), [SOCKET, SHARE, AGENT]);
        let [_, share, agent] = units("", "/opt/fa/forest-agent", "/srv/a.yaml");
        assert!(agent.contains("\nExecStart=/opt/fa/forest-agent run --config /srv/a.yaml\n"), "{agent}");
        assert!(share.contains("\nExecStart=/opt/fa/forest-agent mount --config /srv/a.yaml\n"), "{share}");
    }

    #[test]
    fn odd_paths_are_refused() {
        let settings = Settings::parse("forest_id: f\nnode_id: n\n", Path::new("agent.yaml")).unwrap();
        let err = all(&settings, Path::new("/opt/my agent"), Path::new(DEFAULT_CONFIG)).unwrap_err();
        assert!(err.to_string().contains("/opt/my agent"));
    }

    #[test]
    fn what_the_settings_name_can_be_written_and_a_mountpoint_is_never_in_the_list() {
        let share = |mountpoint: &str| {
            agent(&format!("share: {{ source: //h/s, username: u, mountpoint: {mountpoint} }}\n"))
        };
        assert_eq!(share("/mnt/forest"), AGENT);
        assert!(share("/srv/grove/share").contains(" -/run -/srv/grove\n"));
        assert!(share("/forest").contains("\nProtectSystem=full\n"));
        let moved = agent("engine: { data_dir: \"/srv/my 100% \\\"data\\\"\" }\n");
        assert!(moved.contains(r#" "-/srv/my 100%% \"data\"""#), "{moved}");
        assert!(moved.contains("\nRequiresMountsFor=/var/lib/forest-agent\n"), "{moved}");
        let volume = agent("engine: { data_dir: /mnt/data/nats }\n");
        assert!(volume.contains("\nRequiresMountsFor=/mnt/data/nats /var/lib/forest-agent\n"), "{volume}");
        assert!(agent("state_dir: /home/me/state\n").contains("\nProtectHome=no\n"));
        assert!(agent("registry: /var/tmp/r/registry.json\n").contains("\nPrivateTmp=no\n"));
    }
}
