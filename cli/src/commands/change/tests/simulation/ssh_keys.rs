//! The ssh keys of the simulated project and its servers.

use async_trait::async_trait;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::spec::AuthorizedKey;

use super::device::Connection;
use crate::error::CliError;
use crate::machines::ssh_keys::{AuthorizedKeysFile, SshKeyStore};
use crate::record::ForestRecord;

impl Connection {
    pub(super) async fn log_in(&self, id: &NodeId) -> Result<(), CliError> {
        if !self.has_ssh || !self.reach(id).await {
            return Err(CliError::new(Reason::SshFailed, format!("{id}: connection timed out")));
        }
        if !self.forest().nodes[id].authorized_keys.has(&self.ssh_key) {
            return Err(CliError::new(Reason::SshFailed, format!("{id}: Permission denied (publickey).")));
        }
        Ok(())
    }
}

#[async_trait(?Send)]
impl SshKeyStore for Connection {
    fn own_key(&self) -> Result<Option<AuthorizedKey>, CliError> {
        Ok(Some(self.ssh_key.clone()))
    }

    async fn project_keys(&self) -> Result<Vec<AuthorizedKey>, CliError> {
        Ok(self.forest().project_keys.clone())
    }

    async fn upload_keys(&self, keys: &[AuthorizedKey]) -> Result<(), CliError> {
        for key in keys {
            if !key.is_in(&self.project_keys().await?) {
                self.apply(|forest| forest.project_keys.push(key.clone()));
            }
        }
        Ok(())
    }

    async fn delete_keys(&self, _: &ForestRecord, keys: &[AuthorizedKey]) -> Result<Vec<String>, CliError> {
        self.apply(|forest| forest.project_keys.retain(|key| !key.is_in(keys)));
        Ok(Vec::new())
    }

    async fn read_file(&self, _: &ForestRecord, id: &NodeId) -> Result<AuthorizedKeysFile, CliError> {
        self.log_in(id).await?;
        Ok(self.forest().nodes[id].authorized_keys.clone())
    }

    async fn write_file(
        &self,
        _: &ForestRecord,
        id: &NodeId,
        file: &AuthorizedKeysFile,
    ) -> Result<(), CliError> {
        self.log_in(id).await?;
        self.apply(|forest| forest.node_mut(id).authorized_keys = file.clone());
        Ok(())
    }
}
