//! `forest-agent remount`: switches the share to another account, which is read from standard input. The account is
//! first tested on a temporary mountpoint. `agent.yaml` and the real mount are changed only if it gives access to the
//! registry of this node's forest. The command is safe to run again.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_basics::yaml::{self, edit};
use forest_core::output::RemountOutput;
use forest_core::registry::Registry;
use forest_core::rpc::Remount;
use forest_host::atomic_file;
use forest_host::share::{ShareMountStep, ShareSettings};
use forest_shared_file::SharedFile as _;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::output::{print_diagnostic, print_output};
use super::{AgentCliCommandError, CommandResult, call_daemon, try_block_on, upgrade};
use crate::cli::CommonArgs;
use crate::config::AgentSettings;
use crate::control::ControlRequest;

/// Maximum number of bytes read from standard input.
const MAX_INPUT_BYTES: u64 = 4 << 10;
/// Maximum wait for a concurrent `remount` or `upgrade` to finish.
const LOCK_TIMEOUT: Duration = Duration::from_secs(120);
const MAX_MOUNT_ATTEMPTS: u32 = 5;
/// Timeout for reading the registry.
const REGISTRY_READ_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) fn run(settings: &AgentSettings, common: &CommonArgs) -> CommandResult {
    let output = perform(settings, &common.config, &read_account()?)?;
    print_output(common, &output, || {
        format!("{} now mounts {} as user {}", settings.node, output.source, output.username)
    });
    Ok(ExitCode::SUCCESS)
}

pub(super) fn perform(
    settings: &AgentSettings,
    config: &Path,
    account: &Remount,
) -> CommandResult<RemountOutput> {
    let (old, new) = try_block_on(async {
        let _lock = upgrade::acquire_upgrade_lock(settings, LOCK_TIMEOUT).await?;
        // Reload the settings, because they may have changed while this command waited for the lock.
        let reloaded =
            AgentSettings::load(config).map_err(|err| AgentCliCommandError::new(err.reason(), err))?;
        let share = reloaded.share.clone().ok_or_else(|| {
            let message = "nothing to remount: agent.yaml has no `share` section, so the registry is in a local \
                 directory";
            AgentCliCommandError::new(Reason::NotSupported, message)
        })?;
        let new = RemountShareCommand { settings: &reloaded, config, share: &share }.run(account).await?;
        Ok::<_, AgentCliCommandError>((share, new))
    })?;
    Ok(RemountOutput {
        node_id: settings.node.clone(),
        source: source_of(&new),
        username: new.username,
        replaced: old.username,
        error: (),
    })
}

fn read_account() -> CommandResult<Remount> {
    let usage_error = |message: String| {
        let error = format!(
            "failed to read an account from standard input ({message}); expected {{\"source\": \
             \"//host/share\", \"username\": …, \"password\": …}}"
        );
        AgentCliCommandError::new(Reason::Usage, error)
    };
    let mut text = String::new();
    std::io::stdin()
        .take(MAX_INPUT_BYTES)
        .read_to_string(&mut text)
        .map_err(|err| usage_error(err.to_string()))?;
    let text = Secret::from(text);
    // Report only the position of a parse error, because the offending text may be part of the password.
    serde_json::from_str(text.expose()).map_err(|err| {
        usage_error(format!("{:?} at line {}, column {}", err.classify(), err.line(), err.column()))
    })
}

struct RemountShareCommand<'a> {
    settings: &'a AgentSettings,
    config: &'a Path,
    share: &'a ShareSettings,
}

impl RemountShareCommand<'_> {
    async fn run(&self, account: &Remount) -> CommandResult<ShareSettings> {
        let password_file = self.password_file(&account.username)?;
        let text = yaml::load(self.config).map_err(|err| AgentCliCommandError::new(err.reason(), err))?;
        let edited_yaml =
            rewrite_share_account(&text, account, &password_file).ok_or_else(|| self.manual_edit_error())?;
        let new = self.verify_edited_config(&edited_yaml, account, &password_file)?;

        print_diagnostic(&format!("testing access to {} as user {}", account.source, account.username));
        self.test_account(&new, &account.password).await?;

        // Write the password first, so that after a crash both the old and the new `agent.yaml` name a working account.
        write_password(&password_file, &account.password)?;
        upgrade::rewrite_config(self.config, &edited_yaml)?;

        print_diagnostic("remounting the share");
        replace_mount(&new).await?;
        call_daemon::<()>(self.settings, ControlRequest::Reload).await?;

        if self.share.password_file != new.password_file {
            // A leftover file does little harm, because the old password will not be valid for long.
            let _ = fs::remove_file(&self.share.password_file);
        }
        Ok(new)
    }

    /// Returns the password file for `username`. Each account has its own file, so that replacing `agent.yaml` switches
    /// accounts atomically.
    fn password_file(&self, username: &str) -> CommandResult<PathBuf> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        if username.is_empty() || username.starts_with('.') || !username.chars().all(is_allowed) {
            let message =
                "invalid username: use only letters, digits, `-`, `_` and `.`, and do not start with `.`";
            return Err(AgentCliCommandError::new(Reason::Usage, message));
        }
        Ok(self.share.password_file.with_file_name(format!("{username}.password")))
    }

    /// Parses the edited `agent.yaml` and returns its share. Fails unless the share has the requested values and all
    /// other settings are unchanged.
    fn verify_edited_config(
        &self,
        edited_yaml: &str,
        account: &Remount,
        password_file: &Path,
    ) -> CommandResult<ShareSettings> {
        let mut parsed = AgentSettings::parse(edited_yaml, self.config).map_err(|err| {
            let message =
                format!("the configuration would be invalid with this account: {err}; nothing was changed");
            AgentCliCommandError::new(err.reason(), message)
        })?;

        let matches_account = |share: &ShareSettings| {
            source_of(share) == account.source.trim_end_matches('/')
                && share.username == account.username
                && share.password_file == password_file
        };
        let new = parsed.share.take().filter(matches_account);
        let is_rest_unchanged = parsed == AgentSettings { share: None, ..self.settings.clone() };
        new.filter(|_| is_rest_unchanged).ok_or_else(|| self.manual_edit_error())
    }

    /// Checks that the new share account gives access to a registry that contains this forest. Uses a temporary
    /// mountpoint, and first detaches anything that an earlier attempt left there.
    async fn test_account(&self, new: &ShareSettings, password: &Secret) -> CommandResult<()> {
        let temp_path = |name: &str| self.settings.runtime_dir.join(name);
        let mountpoint = temp_path("share.trial");
        let password_file = temp_path("share.trial.password");
        write_password(&password_file, password)?;
        let share = ShareSettings {
            mountpoint: mountpoint.clone(),
            password_file: password_file.clone(),
            ..new.clone()
        };

        let step = ShareMountStep::new(share);
        step.detach_all().await?;
        let result = match step.apply().await {
            Ok(_) => self.check_registry_has_forest(&mountpoint).await,
            Err(fault) => Err(fault.into()),
        };

        let _ = fs::remove_file(&password_file);
        step.detach_all().await?;
        let _ = fs::remove_dir(&mountpoint);
        result
    }

    async fn check_registry_has_forest(&self, mountpoint: &Path) -> CommandResult<()> {
        let relative_path = self.settings.registry.strip_prefix(&self.share.mountpoint);
        let relative_path = relative_path.unwrap_or(Path::new("registry.json"));
        let refusal = |problem: String| {
            AgentCliCommandError::new(Reason::ShareMountFailed, format!("{problem}; nothing was changed"))
        };

        let registry = read_registry(mountpoint.join(relative_path)).await.map_err(|err| {
            refusal(format!("failed to read {} with the new account: {err:#}", relative_path.display()))
        })?;

        let forest = &self.settings.forest;
        if registry.forest(forest).is_none() && registry.entries(forest).is_empty() {
            return Err(refusal(format!(
                "the new account's share has no registry that contains forest {forest}"
            )));
        }
        Ok(())
    }

    fn manual_edit_error(&self) -> AgentCliCommandError {
        let message = format!(
            "failed to edit `share` in {}; set source, username and password_file manually",
            self.config.display()
        );
        AgentCliCommandError::new(Reason::NotSupported, message)
    }
}

async fn read_registry(path: PathBuf) -> anyhow::Result<Registry> {
    let read = timeout(REGISTRY_READ_TIMEOUT, spawn_blocking(move || fs::read(path))).await;
    let Ok(read) = read else { anyhow::bail!("the share did not respond in time") };
    Ok(Registry::parse(&read??)?)
}

/// Replaces the share's mount. The old one is detached even if it hangs, and files that are open on it stay open.
/// Retries, because the mount helper may just have read the old `agent.yaml` and mounted the old share again.
async fn replace_mount(new: &ShareSettings) -> CommandResult<()> {
    let step = ShareMountStep::new(new.clone());
    for _ in 0..MAX_MOUNT_ATTEMPTS {
        step.detach_all().await?;
        if step.is_configured_share(&step.apply().await?.mount) {
            return Ok(());
        }
    }
    let message = format!(
        "failed to remount {}: another process keeps mounting a different share there",
        new.mountpoint.display()
    );
    Err(AgentCliCommandError::new(Reason::ShareMountFailed, message))
}

/// Returns the text of `agent.yaml` with another account in `share`, or `None` if its style cannot be edited.
fn rewrite_share_account(text: &str, account: &Remount, password_file: &Path) -> Option<String> {
    let text = edit::set(text, "share.source", &account.source)?;
    let text = edit::set(&text, "share.username", &account.username)?;
    edit::set(&text, "share.password_file", password_file.to_str()?)
}

fn write_password(path: &Path, password: &Secret) -> Result<(), atomic_file::FileError> {
    atomic_file::write_atomic(path, format!("{}\n", password.expose()).as_bytes(), 0o600)
}

/// Returns the `source` of a share as it is written in `agent.yaml`.
fn source_of(ShareSettings { host, path, .. }: &ShareSettings) -> String {
    if host.contains(':') { format!("//[{host}]/{path}") } else { format!("//{host}/{path}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn switching_the_smb_account_changes_only_the_share_settings_in_agent_yaml() {
        let text = "forest_id: grove\nnode_id: n1\n# share: no\nshare:\n  source: //old/backup/x\n  username: u1\n  \
                    password_file: /etc/morpheus/storagebox.password\nengine:\n  kind: nats-server\n  env: { username: u1 }\n";
        let account = Remount {
            source: "//u1-sub2.box/u1-sub2".into(),
            username: "u1-sub2".into(),
            password: "s3cret".into(),
        };
        let edited_yaml =
            rewrite_share_account(text, &account, Path::new("/etc/morpheus/u1-sub2.password")).unwrap();
        let old = AgentSettings::parse(text, Path::new("a")).unwrap();
        let new = AgentSettings::parse(&edited_yaml, Path::new("a")).unwrap();
        let share = new.share.clone().unwrap();
        assert_eq!((share.host.as_str(), share.username.as_str()), ("u1-sub2.box", "u1-sub2"));
        assert_eq!(share.password_file, Path::new("/etc/morpheus/u1-sub2.password"));
        assert_eq!(
            AgentSettings { share: old.share.clone(), ..new },
            old,
            "all other settings should be unchanged"
        );
        assert!(!edited_yaml.contains("s3cret") && edited_yaml.contains("# share: no"));
        let without_password_file = text.replace("  password_file: /etc/morpheus/storagebox.password\n", "");
        let edited_yaml = rewrite_share_account(
            &without_password_file,
            &account,
            Path::new("/etc/morpheus/u1-sub2.password"),
        )
        .unwrap();
        assert_eq!(AgentSettings::parse(&edited_yaml, Path::new("a")).unwrap().share.unwrap(), share);
    }
}
