//! Finds and validates the operator's SSH public key. A private key is rejected by its first line and never displayed.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_core::diagnosis::suggested_command::quote_if_needed;
use forest_core::spec::AuthorizedKey;
use tokio::process::Command;

use super::create::plan::SshPublicKey;
use super::ssh::private_key_path;
use crate::config::CloudMachineConfig;
use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;
use crate::sanitize;

/// Default paths of the SSH public key, relative to the home directory.
const DEFAULT_KEY_PATHS: [&str; 3] = [".ssh/id_ed25519.pub", ".ssh/id_ecdsa.pub", ".ssh/id_rsa.pub"];
/// Maximum size of a public key file, in bytes.
const MAX_KEY_FILE_BYTES: usize = 16_384;

/// Returns the configured SSH public key, or else the first default key that exists. Returns `None` if there is none.
///
/// # Errors
/// Returns a [`CliError`] if the file cannot be read or does not contain a public key.
pub(super) fn find_own_key(
    machine: &CloudMachineConfig,
    env: &EnvironmentVariables,
) -> Result<Option<AuthorizedKey>, CliError> {
    public_key_path(machine, env).map(|path| read_public_key(&path)).transpose()
}

/// Like [`find_own_key`], with the key's name for the Hetzner project.
pub(super) fn find_public_key(
    machine: &CloudMachineConfig,
    env: &EnvironmentVariables,
) -> Result<Option<SshPublicKey>, CliError> {
    let Some(key) = find_own_key(machine, env)? else { return Ok(None) };
    Ok(Some(match machine.key_name.clone() {
        Some(name) => SshPublicKey { name, text: key.to_string() },
        None => with_derived_name(&key),
    }))
}

fn public_key_path(machine: &CloudMachineConfig, env: &EnvironmentVariables) -> Option<PathBuf> {
    machine.key_path.clone().or_else(|| {
        let home = Path::new(env.get("HOME")?);
        DEFAULT_KEY_PATHS.iter().map(|name| home.join(name)).find(|path| path.exists())
    })
}

/// Returns an error if ssh can neither read the private half of `key` without a prompt, nor get it from ssh-agent.
/// Returns `None` also if that file or ssh-keygen is missing.
pub(super) async fn find_private_key_problem(
    key: &SshPublicKey,
    machine: &CloudMachineConfig,
    env: &EnvironmentVariables,
) -> Option<CliError> {
    let public = public_key_path(machine, env)?;
    let private = private_key_path(&public)?;

    let mut keygen = Command::new("ssh-keygen");
    let loaded =
        keygen.args(["-y", "-P", "", "-f"]).arg(&private).stdin(Stdio::null()).output().await.ok()?;
    if loaded.status.success() {
        return None;
    }

    let key_data = key.text.split_whitespace().nth(1)?;
    let listed = Command::new("ssh-add").arg("-L").stdin(Stdio::null()).output().await;
    if listed.is_ok_and(|listed| String::from_utf8_lossy(&listed.stdout).contains(key_data)) {
        return None;
    }

    let stderr = String::from_utf8_lossy(&loaded.stderr);
    let cause = match stderr.lines().next_back().unwrap_or_default() {
        line if line.contains("passphrase") => "has a passphrase".to_owned(),
        line => format!("cannot be loaded ({})", sanitize::line(line)),
    };
    let message = format!(
        "morpheus cannot log in to the nodes, because the private key {cause} and is not in ssh-agent"
    );
    let next = format!(
        "run `{}ssh-add {}`",
        if env.get("SSH_AUTH_SOCK").is_some() { "" } else { "eval $(ssh-agent) && " },
        quote_if_needed(&private.display().to_string())
    );
    Some(CliError::new(Reason::SshFailed, message).with_next(next))
}

fn read_public_key(path: &Path) -> Result<AuthorizedKey, CliError> {
    let invalid = |problem: &str| {
        let message = format!("machine.ssh.key_path: {}: {problem}", path.display());
        CliError::new(Reason::ConfigInvalid, message)
    };
    let file = std::fs::File::open(path)
        .map_err(|err| invalid(&format!("the SSH key file cannot be read: {err}")))?;
    let text = Secret::read(file, MAX_KEY_FILE_BYTES)
        .map_err(|err| invalid(&format!("the file is not a public key: {err}")))?;
    let text = text.expose();
    if text.starts_with("---- BEGIN SSH2 PUBLIC KEY") {
        let next = "convert it with `ssh-keygen -i -f FILE`";
        return Err(invalid("the key has the format that PuTTY saves").with_next(next));
    }
    if text.starts_with("-----BEGIN") {
        return Err(invalid("the file is a private key").with_next("use the matching .pub file"));
    }
    text.parse().map_err(|_| {
        invalid("the file is not a public key: expected one line that starts with ssh-ed25519, ssh-rsa or ecdsa-…")
    })
}

/// Derives an SSH key's name in the Hetzner project from its comment and its data.
pub(super) fn with_derived_name(key: &AuthorizedKey) -> SshPublicKey {
    let comment = key.comment().split_whitespace().next().unwrap_or("key");
    let sanitized: String =
        comment.chars().filter(|c| c.is_ascii_alphanumeric() || "-_.@".contains(*c)).collect();
    SshPublicKey { name: format!("morpheus-{sanitized}"), text: key.to_string() }.with_unique_name()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find_in_temp_home(
        file: &str,
        text: &str,
        machine: &CloudMachineConfig,
    ) -> Result<Option<SshPublicKey>, CliError> {
        let home = tempfile::tempdir().unwrap();
        std::fs::create_dir(home.path().join(".ssh")).unwrap();
        std::fs::write(home.path().join(file), text).unwrap();
        let key_path = machine.key_path.as_ref().map(|path| home.path().join(path));
        let machine = CloudMachineConfig { key_path, ..machine.clone() };
        find_public_key(&machine, &EnvironmentVariables::from([("HOME", home.path().to_str().unwrap())]))
    }

    #[test]
    fn default_ssh_public_key_is_found_in_the_home_directory_and_named_after_its_comment() {
        let text = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIEo0k1sLdPq4kzMXv3lVyZ2g7QfWbq0m4m8t3n1o2p3q me@here";
        let key = find_in_temp_home(".ssh/id_rsa.pub", &format!("{text}\n"), &CloudMachineConfig::default())
            .unwrap()
            .unwrap();
        assert_eq!((key.name.as_str(), key.text.as_str()), ("morpheus-me@here-d8f24c64", text));
        assert_eq!(find_in_temp_home(".ssh/other", "x", &CloudMachineConfig::default()), Ok(None));
    }

    #[test]
    fn invalid_ssh_public_key_is_rejected_without_showing_its_contents() {
        let machine = CloudMachineConfig { key_path: Some("key".into()), ..CloudMachineConfig::default() };
        for (text, part) in [
            ("-----BEGIN OPENSSH PRIVATE KEY-----\nhunter2", "is a private key"),
            ("hunter2", "is not a public key"),
            ("ssh-rsa", "is not a public key"),
            ("ssh-rsa AAAA\nssh-rsa hunter2", "is not a public key"),
        ] {
            let err = find_in_temp_home("key", text, &machine).unwrap_err();
            assert!(err.to_string().contains(part) && !err.to_string().contains("hunter2"), "{err}");
        }
        let err = find_in_temp_home("other", "", &machine).unwrap_err();
        assert!(err.to_string().contains("cannot be read"), "{err}");
    }

    #[test]
    fn public_key_from_windows_is_read_or_refused_with_its_format() {
        let key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIEo0k1sLdPq4kzMXv3lVyZ2g7QfWbq0m4m8t3n1o2p3q laptop";
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |contents: &[u8]| {
            std::fs::write(file.path(), contents).unwrap();
            read_public_key(file.path())
        };
        assert_eq!(read(format!("\u{feff}{key}\r\n").as_bytes()).unwrap().to_string(), key);
        assert!(read(b"\xff\xfes\0s\0h\0").unwrap_err().message.contains("UTF-8"));
        assert!(read(b"---- BEGIN SSH2 PUBLIC KEY ----\r\n").unwrap_err().message.contains("PuTTY"));
    }
}
