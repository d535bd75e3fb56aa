//! `forest-agent remount`: switches the share to another account, which is read from standard input. The account is
//! first tested on a temporary mountpoint. `agent.yaml` and the real mount are changed only if it gives access to the
//! registry of this node's forest. The command is safe to run again.

use std::fs;
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::anyhow;
use forest_core::reason::Reason;
use forest_core::registry::{Document as _, Registry};
use forest_core::secret::Secret;
use serde::{Deserialize, Deserializer};
use serde_json::json;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::output::{explain, print, print_json};
use super::{CommandResult, Failure, block_on, upgrade};
use crate::cli::Common;
use crate::files;
use crate::settings::{Settings, Share};
use crate::share::ShareStep;

/// Maximum number of bytes read from standard input.
const LONGEST: u64 = 4 << 10;
/// Maximum wait for a concurrent `remount` or `upgrade` to finish.
const WAITING: Duration = Duration::from_secs(120);
const TRIES: u32 = 5;
/// Timeout for reading the registry.
const READING: Duration = Duration::from_secs(20);

/// The new account, read from standard input as one JSON object.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Account {
    /// `//host/share/directory`
    source: String,
    username: String,
    #[serde(deserialize_with = "deserialize_secret")]
    password: Secret,
}

fn deserialize_secret<'de, D: Deserializer<'de>>(from: D) -> Result<Secret, D::Error> {
    String::deserialize(from).map(Secret::from)
}

pub(super) fn run(settings: &Settings, common: &Common) -> CommandResult {
    let account = account()?;
    let (old, new) = block_on(async {
        let _lock = upgrade::lock(settings, WAITING).await?;
        // Reload the settings, because they may have changed while this command waited for the lock.
        let now = Settings::load(&common.config).map_err(|err| refused(err.reason(), &err.to_string()))?;
        let share = now.share.clone().ok_or_else(|| {
            let why = "nothing to remount: agent.yaml has no `share` section, so the registry is in a local \
                 directory";
            refused(Reason::NotSupported, why)
        })?;
        let new = Remount { settings: &now, config: &common.config, share: &share }.run(&account).await?;
        Ok::<_, Failure>((share, new))
    })??;
    if common.json {
        let source = format!("//{}/{}", bracketed(&new.host), new.path);
        print_json(&json!({
            "node_id": settings.node, "source": source, "username": new.username, "replaced": old.username,
            "error": null,
        }));
    } else {
        print(&format!("{} now mounts //{}/{} as user {}", settings.node, new.host, new.path, new.username));
    }
    Ok(ExitCode::SUCCESS)
}

fn account() -> Result<Account, Failure> {
    let wrong = |why: String| {
        let error = anyhow!(
            "failed to read an account from standard input ({why}); expected {{\"source\": \
             \"//host/share\", \"username\": …, \"password\": …}}"
        );
        Failure::new(Reason::Usage.code(), error).exiting(2)
    };
    let mut text = String::new();
    std::io::stdin().take(LONGEST).read_to_string(&mut text).map_err(|err| wrong(err.to_string()))?;
    let text = Secret::from(text);
    // Report only the position of a parse error, because the offending text may be part of the password.
    serde_json::from_str(text.expose())
        .map_err(|err| wrong(format!("{:?} at line {}, column {}", err.classify(), err.line(), err.column())))
}

struct Remount<'a> {
    settings: &'a Settings,
    config: &'a Path,
    share: &'a Share,
}

impl Remount<'_> {
    async fn run(&self, account: &Account) -> Result<Share, Failure> {
        let password_file = self.password_file(&account.username)?;
        let text =
            fs::read_to_string(self.config).map_err(|err| self.unwritable("read", &err.to_string()))?;
        let next = pointed_at(&text, account, &password_file);
        let new = self.as_told(&next, account, &password_file).ok_or_else(|| {
            let why =
                "`share` is not in block style with one key per line; set source, username and \
                 password_file manually";
            self.unwritable("edit", why)
        })?;
        explain(&format!("testing access to {} as user {}", account.source, account.username));
        self.try_out(&new, &account.password).await?;
        // Write the password first, so that after a crash both the old and the new `agent.yaml` name a working account.
        files::put(&password_file, format!("{}\n", account.password.expose()).as_bytes(), 0o600)?;
        let mode = fs::metadata(self.config).map_or(0o600, |meta| meta.permissions().mode() & 0o7777);
        files::put(self.config, next.as_bytes(), mode)?;
        explain("remounting the share");
        go_over(&new).await?;
        upgrade::reload(self.settings).await?;
        if self.share.password_file != new.password_file {
            // A leftover file does little harm, because the old password will not be valid for long.
            let _ = fs::remove_file(&self.share.password_file);
        }
        Ok(new)
    }

    /// Returns the password file for `username`. Each account has its own file, so that replacing `agent.yaml` switches
    /// accounts atomically.
    fn password_file(&self, username: &str) -> Result<PathBuf, Failure> {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        if username.is_empty() || username.starts_with('.') || !username.chars().all(is_plain) {
            let why = "invalid username: use only letters, digits, `-`, `_` and `.`, and do not start with `.`";
            return Err(refused(Reason::Usage, why).exiting(2));
        }
        Ok(self.share.password_file.with_file_name(format!("{username}.password")))
    }

    /// Parses the edited `agent.yaml` and returns its share. Returns `None` unless the share has the requested values
    /// and all other settings are unchanged.
    fn as_told(&self, next: &str, account: &Account, password_file: &Path) -> Option<Share> {
        let mut parsed = Settings::parse(next, self.config).ok()?;
        let new = parsed.share.take()?;
        let source = format!("//{}/{}", bracketed(&new.host), new.path);
        let is_told = source == account.source.trim_end_matches('/')
            && new.username == account.username
            && new.password_file == password_file;
        let before = Settings { share: None, ..self.settings.clone() };
        (is_told && parsed == before).then_some(new)
    }

    /// Checks that the account gives access to a registry that contains this forest. Uses a temporary mountpoint, and
    /// first detaches anything that an earlier attempt left there.
    async fn try_out(&self, new: &Share, password: &Secret) -> Result<(), Failure> {
        let aside = |name: &str| self.settings.runtime_dir.join(name);
        let (mountpoint, password_file) = (aside("share.tried"), aside("share.tried.password"));
        files::put(&password_file, format!("{}\n", password.expose()).as_bytes(), 0o600)?;
        let share =
            Share { mountpoint: mountpoint.clone(), password_file: password_file.clone(), ..new.clone() };
        let step = ShareStep::new(share);
        step.detach_all().await?;
        let found = match step.act().await {
            Ok(_) => self.knows_the_forest(&mountpoint).await,
            Err(fault) => Err(fault.into()),
        };
        let _ = fs::remove_file(&password_file);
        step.detach_all().await?;
        let _ = fs::remove_dir(&mountpoint);
        found
    }

    async fn knows_the_forest(&self, mountpoint: &Path) -> Result<(), Failure> {
        let below = self.settings.registry.strip_prefix(&self.share.mountpoint);
        let path = mountpoint.join(below.unwrap_or(Path::new("registry.json")));
        let read = timeout(READING, spawn_blocking(move || fs::read(path))).await;
        let text = read.ok().and_then(Result::ok).and_then(Result::ok);
        let registry = text.and_then(|text| Registry::parse(&text).ok());
        let forest = &self.settings.forest;
        let knows =
            |registry: Registry| registry.forest(forest).is_some() || !registry.entries(forest).is_empty();
        match registry.is_some_and(knows) {
            true => Ok(()),
            false => {
                let why = format!(
                    "the new account's share has no registry that contains forest {forest}; nothing was \
                     changed"
                );
                Err(refused(Reason::ShareMountFailed, &why))
            }
        }
    }

    fn unwritable(&self, what: &str, why: &str) -> Failure {
        refused(Reason::NotSupported, &format!("failed to {what} {}: {why}", self.config.display()))
    }
}

/// Replaces the mount. The old one is detached even if it hangs, and files that are open on it stay open. Retries,
/// because the mount helper may just have read the old `agent.yaml` and mounted the old share again.
async fn go_over(new: &Share) -> Result<(), Failure> {
    let step = ShareStep::new(new.clone());
    for _ in 0..TRIES {
        step.detach_all().await?;
        if step.is_ours(&step.act().await?.mount) {
            return Ok(());
        }
    }
    let why = format!("failed to remount {}: another process keeps mounting a different share there", new.mountpoint.display());
    Err(refused(Reason::ShareMountFailed, &why))
}

/// Returns the text of `agent.yaml` with another account in `share`. Only block style, with one line per key, is
/// rewritten.
fn pointed_at(text: &str, account: &Account, password_file: &Path) -> String {
    let password_file = password_file.display().to_string();
    let values =
        [("source:", &account.source), ("username:", &account.username), ("password_file:", &password_file)];
    let is_named = text.lines().any(|line| line.trim_start().starts_with("password_file:"));
    let (mut in_share, mut lines) = (false, Vec::new());
    for line in text.lines() {
        if !line.starts_with([' ', '#']) && !line.trim().is_empty() {
            in_share = line.trim_end() == "share:";
        }
        let (indent, key) = line.split_at(line.len() - line.trim_start().len());
        let value = values.iter().find(|(name, _)| in_share && key.starts_with(name));
        let Some((name, value)) = value else {
            lines.push(line.to_owned());
            continue;
        };
        lines.push(format!("{indent}{name} {value}"));
        // The original omits `password_file` if it uses the default path.
        if *name == "username:" && !is_named {
            lines.push(format!("{indent}password_file: {password_file}"));
        }
    }
    lines.join("\n") + "\n"
}

fn bracketed(host: &str) -> String {
    if host.contains(':') { format!("[{host}]") } else { host.to_owned() }
}

fn refused(reason: Reason, message: &str) -> Failure {
    Failure::new(reason.code(), anyhow!("{message}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rewriting_the_account_changes_only_the_share_settings() {
        let text = "forest_id: grove\nnode_id: n1\n# share: no\nshare:\n  source: //old/backup/x\n  username: u1\n  \
                    password_file: /etc/morpheus/storagebox.password\nengine:\n  kind: nats-server\n  env: { username: u1 }\n";
        let account = Account {
            source: "//u1-sub2.box/u1-sub2".into(),
            username: "u1-sub2".into(),
            password: "s3cret".into(),
        };
        let next = pointed_at(text, &account, Path::new("/etc/morpheus/u1-sub2.password"));
        let old = Settings::parse(text, Path::new("a")).unwrap();
        let new = Settings::parse(&next, Path::new("a")).unwrap();
        let share = new.share.clone().unwrap();
        assert_eq!((share.host.as_str(), share.username.as_str()), ("u1-sub2.box", "u1-sub2"));
        assert_eq!(share.password_file, Path::new("/etc/morpheus/u1-sub2.password"));
        assert_eq!(Settings { share: old.share.clone(), ..new }, old, "all other settings should be unchanged");
        assert!(!next.contains("s3cret") && next.contains("# share: no"));
        let usual = text.replace("  password_file: /etc/morpheus/storagebox.password\n", "");
        let next = pointed_at(&usual, &account, Path::new("/etc/morpheus/u1-sub2.password"));
        assert_eq!(Settings::parse(&next, Path::new("a")).unwrap().share.unwrap(), share);
    }
}
