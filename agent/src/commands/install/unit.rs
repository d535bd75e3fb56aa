//! Renders the embedded systemd units for this machine's executable, its `agent.yaml` and the paths configured there.

use std::path::Path;

use anyhow::{Context, bail};

use super::ground::written;
use crate::settings::Settings;

/// The unit files from the repository.
const AGENT: &str = include_str!("../../../../systemd/forest-agent.service");
const SHARE: &str = include_str!("../../../../systemd/forest-share.service");
const SOCKET: &str = include_str!("../../../../systemd/forest-share.socket");
/// Default paths in the embedded units. They are replaced if this machine's paths differ.
const EXECUTABLE: &str = "/usr/local/bin/forest-agent";
const DEFAULT_CONFIG: &str = "/etc/morpheus/agent.yaml";
/// Start of the line that lists the writable paths.
const WRITABLE: &str = "\nReadWritePaths=";
/// The line that lists the file systems to mount before the agent starts.
const MOUNTS: &str = "RequiresMountsFor=/var/lib/nimsforest/jetstream /var/lib/forest-agent";

/// Names of the units, with the agent's unit last.
pub(in super::super) const NAMES: [&str; 3] =
    ["forest-share.socket", "forest-share.service", "forest-agent.service"];

/// Returns the name and contents of each unit.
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

/// Substitutes the executable and the configuration path into the unit's command line.
fn command(unit: &str, verb: &str, executable: &Path, config: &Path) -> anyhow::Result<String> {
    let executable = plain(executable)?;
    let config = plain(config)?;
    let mut command = format!("{executable} {verb}");
    if config != DEFAULT_CONFIG {
        command.push_str(&format!(" --config {config}"));
    }
    Ok(unit.replace(&format!("{EXECUTABLE} {verb}"), &command))
}

/// Makes the unit wait for the file systems of the store and the state directory. A path with special characters is
/// omitted, and is left to the agent's own check that its store exists.
fn mounted(unit: &str, settings: &Settings) -> String {
    let stores = [&settings.engine.data_dir, &settings.state_dir];
    let stores: Vec<_> = stores.into_iter().filter_map(|path| plain(path).ok()).collect();
    unit.replace(MOUNTS, &format!("RequiresMountsFor={}", stores.join(" ")))
}

/// Relaxes the unit's sandbox as far as the paths in `settings` and `readable_paths` require.
fn sandbox(mut unit: String, settings: &Settings, read: &[&Path]) -> anyhow::Result<String> {
    let written = written(settings);
    let begin = unit.find(WRITABLE).context("the embedded unit has no ReadWritePaths line")? + WRITABLE.len();
    let end = begin + unit[begin..].find('\n').context("the embedded unit's ReadWritePaths line has no newline")?;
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
        // Needed for a share that is mounted directly under `/`.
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

/// Returns whether `ProtectHome` hides `path`.
pub(super) fn is_private(path: &Path) -> bool {
    ["/home", "/root", "/run/user"].iter().any(|top| path.starts_with(top))
}

/// Formats `path` as an optional (`-` prefixed) item of a path list, quoted if necessary.
fn listed(path: &Path) -> anyhow::Result<String> {
    if let Ok(text) = plain(path) {
        return Ok(format!("-{text}"));
    }
    let text = path.to_str().with_context(|| format!("{} is not UTF-8", path.display()))?;
    if text.chars().any(char::is_control) {
        bail!("{} contains characters that are not allowed in a systemd unit; use a path without special \
             characters", path.display());
    }
    let text = text.replace('\\', "\\\\").replace('"', "\\\"").replace('%', "%%");
    Ok(format!("\"-{text}\""))
}

/// Returns `path` if a unit file accepts it without quoting. Other paths are rejected, because systemd's quoting rules
/// are easy to get wrong.
fn plain(path: &Path) -> anyhow::Result<&str> {
    let text = path.to_str().with_context(|| format!("{} is not UTF-8", path.display()))?;
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-+".contains(c);
    if !text.chars().all(plain) {
        bail!("{text} contains characters that are not allowed in a systemd unit; use a path without \
             special characters");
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
    fn units_use_the_given_executable_and_config() {
        assert_eq!(units("", EXECUTABLE, DEFAULT_CONFIG), [SOCKET, SHARE, AGENT]);
        let [_, share, agent] = units("", "/opt/fa/forest-agent", "/srv/a.yaml");
        assert!(agent.contains("\nExecStart=/opt/fa/forest-agent run --config /srv/a.yaml\n"), "{agent}");
        assert!(share.contains("\nExecStart=/opt/fa/forest-agent mount --config /srv/a.yaml\n"), "{share}");
    }

    #[test]
    fn executable_path_with_special_characters_is_rejected() {
        let settings = Settings::parse("forest_id: f\nnode_id: n\n", Path::new("agent.yaml")).unwrap();
        let err = all(&settings, Path::new("/opt/my agent"), Path::new(DEFAULT_CONFIG)).unwrap_err();
        assert!(err.to_string().contains("/opt/my agent"));
    }

    #[test]
    fn sandbox_allows_configured_paths_but_never_lists_the_mountpoint() {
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
