//! Keeps a forest's ssh keys in the Hetzner project and on its servers. The API gives keys only to a server that it
//! creates, so the others are updated over ssh.

use async_trait::async_trait;
use forest_basics::id::{ForestId, NodeId};
use forest_core::spec::AuthorizedKey;
use forest_hetzner::endpoints::label_selector;

use super::context::HetznerProvider;
use super::create::plan::SshPublicKey;
use super::labels::{MANAGED_BY_LABEL, is_managed, to_labels};
use super::ssh_key::{find_own_key, with_derived_name};
use crate::error::CliError;
use crate::machines::ssh::is_refused_login;
use crate::machines::ssh_keys::{AuthorizedKeysFile, SshKeyStore};
use crate::record::ForestRecord;

const READ_SCRIPT: &str = r#"file=$HOME/.ssh/authorized_keys; [ ! -e "$file" ] || cat "$file""#;

/// Replaces the file with the first argument. Standard input would end early if the connection were lost, and a part of
/// the file could lock everyone out.
const WRITE_SCRIPT: &str = r#"set -e
umask 077
mkdir -p "$HOME/.ssh"
file=$(readlink -f "$HOME/.ssh/authorized_keys")
new=$(mktemp "$file.XXXXXX")
trap 'rm -f "$new"' EXIT
printf %s "$1" > "$new"
sync "$new"
mv "$new" "$file"
sync "${file%/*}""#;

#[async_trait(?Send)]
impl SshKeyStore for HetznerProvider {
    fn own_key(&self) -> Result<Option<AuthorizedKey>, CliError> {
        find_own_key(&self.machine, &self.env)
    }

    async fn project_keys(&self) -> Result<Vec<AuthorizedKey>, CliError> {
        let keys = self.api()?.ssh_keys().await?;
        Ok(keys.iter().filter_map(|key| key.public_key.parse().ok()).collect())
    }

    async fn upload_keys(&self, keys: &[AuthorizedKey]) -> Result<(), CliError> {
        let api = self.api()?;
        let existing = api.ssh_keys().await?;
        for key in self.name_keys(keys).await? {
            if key.find_in(&existing).is_some() {
                continue;
            }

            // After a lost response, the retry finds the key taken.
            if let Err(error) =
                api.create_ssh_key(&key.name, &key.text, &to_labels(&[MANAGED_BY_LABEL])).await
                && key.find_in(&api.ssh_keys().await?).is_none()
            {
                return Err(error.into());
            }
        }
        Ok(())
    }

    async fn delete_keys(
        &self,
        record: &ForestRecord,
        keys: &[AuthorizedKey],
    ) -> Result<Vec<String>, CliError> {
        let api = self.api()?;
        let servers = api.servers(&label_selector(&[MANAGED_BY_LABEL])).await?;
        let is_only_forest = servers.iter().all(|server| record.forest_labels().matches(&server.labels));

        let mut kept = Vec::new();
        for stored in api.ssh_keys().await? {
            if !stored.public_key.parse::<AuthorizedKey>().is_ok_and(|key| key.is_in(keys)) {
                continue;
            }
            if is_only_forest && is_managed(&stored.labels) {
                api.delete_ssh_key(stored.id).await?;
            } else {
                kept.push(stored.name);
            }
        }
        Ok(kept)
    }

    async fn read_file(&self, record: &ForestRecord, node: &NodeId) -> Result<AuthorizedKeysFile, CliError> {
        let server = self.require_server(record, node)?;
        self.run_script(record, &server, READ_SCRIPT, &[]).await.map(AuthorizedKeysFile)
    }

    async fn write_file(
        &self,
        record: &ForestRecord,
        node: &NodeId,
        file: &AuthorizedKeysFile,
    ) -> Result<(), CliError> {
        let server = self.require_server(record, node)?;
        self.run_script(record, &server, WRITE_SCRIPT, &[&file.0]).await.map(drop)
    }
}

impl HetznerProvider {
    /// Gives each key the name under which it is uploaded. `machine.ssh.key_name` applies to this machine's key.
    pub(super) async fn name_keys(&self, keys: &[AuthorizedKey]) -> Result<Vec<SshPublicKey>, CliError> {
        let mut named = Vec::new();
        for key in keys {
            if let Some(name) = &self.machine.key_name
                && key.is_in(self.own_key()?.as_slice())
            {
                let is_taken = self.api()?.ssh_keys().await?.iter().any(|other| other.name == *name);
                let key = SshPublicKey { name: name.clone(), text: key.to_string() };
                named.push(if is_taken { key.with_unique_name() } else { key });
            } else {
                named.push(with_derived_name(key));
            }
        }
        Ok(named)
    }

    /// Adds to the `error` of a refused login how this machine gets one. Any other error stays as it is.
    pub(super) fn advise_on_login(&self, forest: &ForestId, error: CliError) -> CliError {
        if !is_refused_login(&error) {
            return error;
        }

        let own_key = match self.own_key() {
            Ok(Some(key)) => format!("this machine's key is \"{key}\""),
            _ => "this machine has no key yet".to_owned(),
        };
        error.with_next(format!(
            "if `morpheus config check ssh` finds no problem here, use a computer that can log in: add this \
             machine's key to hetzner.ssh_keys in the spec, which `morpheus export {forest}` prints, and run \
             `morpheus apply -f FILE`; {own_key}"
        ))
    }
}
