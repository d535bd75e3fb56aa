//! The storage location and the encryption recipients of a forest's backups.

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;

use super::ForestDocument;
use crate::backup_location::BucketAccess;
use crate::keys::BackupRecipient;

impl ForestDocument {
    /// Returns the bucket of `backup.to`, or `None` if backups go to the share.
    ///
    /// # Errors
    /// Fails with `backup_key` if the document is still sealed.
    pub fn backup_bucket(&self) -> Result<Option<BucketAccess>, Fault> {
        let Some(backup) = &self.spec.backup else { return Ok(None) };
        let Some(url) = &backup.to else { return Ok(None) };
        let credentials = self.bucket_credentials.clone().ok_or_else(|| {
            Fault::new(Reason::BackupKey, format!("the credentials for {url} are sealed to other keys"))
        })?;
        let endpoint = backup.endpoint.clone();
        let region = backup.region.clone();
        Ok(Some(BucketAccess { url: url.parse()?, endpoint, region, credentials }))
    }

    /// Returns the keys that may read the forest's backups: those of its operators, and `backup.recipients` of its spec.
    ///
    /// # Errors
    /// Fails with `backup_key` if one of them is not a usable key.
    pub fn backup_recipients(&self) -> Result<Vec<BackupRecipient>, Fault> {
        let additional = self.spec.backup.iter().flat_map(|backup| &backup.recipients);
        self.operators
            .iter()
            .map(BackupRecipient::of_operator)
            .chain(additional.map(|key| key.parse()))
            .collect()
    }
}
