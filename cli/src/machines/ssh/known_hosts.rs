//! Carries the host keys that one operator's machine trusts to the others, through the SSH inventory.
//!
//! The operator's own `known_hosts` files are never changed. They take precedence if they have a key for the host, so
//! that a reinstalled machine can be repaired. The format is described in sshd(8), under `SSH_KNOWN_HOSTS FILE FORMAT`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use forest_basics::binary::Sha256;
use tokio::process::Command;

use crate::error::CliError;
use crate::host::atomic_file;

/// Returns the entries for `host` in the `known_hosts` `files`, each with `*` as its host pattern. ssh-keygen does the
/// search, because it understands hashed names and patterns. A file that cannot be searched has no entries.
pub(super) async fn find_entries(host: &str, files: &[PathBuf]) -> BTreeSet<String> {
    let mut entries = BTreeSet::new();
    for file in files.iter().filter(|file| file.is_file()) {
        match Command::new("ssh-keygen")
            .args(["-F", host, "-f"])
            .arg(file)
            .stdin(Stdio::null())
            .output()
            .await
        {
            Ok(output) => {
                entries.extend(String::from_utf8_lossy(&output.stdout).lines().filter_map(for_any_host));
            }
            Err(err) => tracing::warn!(%err, "failed to run ssh-keygen, so no host key is recorded"),
        }
    }
    entries
}

/// Returns a line of a `known_hosts` file with `*` as its host pattern, and without its comment.
fn for_any_host(line: &str) -> Option<String> {
    match line.split_whitespace().collect::<Vec<_>>()[..] {
        [first, ..] if first.starts_with('#') => None,
        [marker, _, key_type, key, ..] if marker.starts_with('@') => {
            Some(format!("{marker} * {key_type} {key}"))
        }
        [_, key_type, key, ..] => Some(format!("* {key_type} {key}")),
        _ => None,
    }
}

/// Returns the entries with which to verify a host. The operator's `own` revocations and authorities always apply.
pub(super) fn effective_entries(own: &BTreeSet<String>, signed: &BTreeSet<String>) -> BTreeSet<String> {
    let has_own_key = own.iter().any(|entry| !entry.starts_with('@'));
    if has_own_key { own.clone() } else { own | signed }
}

/// Writes a `known_hosts` file with `entries` in `dir`, and returns its path. It outlasts the command, because `morpheus
/// connect` can print an ssh command that names it.
pub(super) fn write_file(dir: &Path, entries: &BTreeSet<String>) -> Result<PathBuf, CliError> {
    let text: String = entries.iter().flat_map(|entry| [entry.as_str(), "\n"]).collect();
    let path = dir.join(Sha256::digest(&text).hex_prefix(16));
    atomic_file::replace_in_private_dir(&path, &text)?;
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signed_host_key_applies_only_if_the_operator_has_no_key_for_the_host() {
        let signed = BTreeSet::from(["* ssh-ed25519 SIGNED".to_owned()]);
        let effective = |own: &str| {
            Vec::from_iter(effective_entries(&own.lines().filter_map(for_any_host).collect(), &signed))
        };
        assert_eq!(effective(""), ["* ssh-ed25519 SIGNED"]);
        assert_eq!(
            effective("# Host a found: line 1\n|1|salt|hash ssh-rsa OWN a comment"),
            ["* ssh-rsa OWN"]
        );
        assert_eq!(
            effective("@revoked a ssh-ed25519 SIGNED"),
            ["* ssh-ed25519 SIGNED", "@revoked * ssh-ed25519 SIGNED"]
        );
    }
}
