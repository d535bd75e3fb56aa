//! Sets up the share on a Storage Box, for `config init`.

use forest_basics::secret::Secret;

use super::accounts::{ShareAccount, StorageBoxSubaccountManager};
use super::context::HetznerProvider;
use super::storage_box::{self, DesiredStorageBox};
use super::{activation, api_clients};
use crate::error::CliError;
use crate::machines::context::CliCommandContext;
use crate::ui::interrupt::InterruptedCommandHint;
use crate::ui::progress::ProgressReporter;

/// Location and credentials of a provisioned registry share.
pub(crate) struct ProvisionedShare {
    /// Display name of the Storage Box.
    pub(crate) name: String,
    /// WebDAV URL of the registry.
    pub(crate) url: String,
    pub(crate) username: String,
    pub(crate) password: Secret,
}

/// Directory of the forests on a Storage Box.
const SHARE_HOME_DIR: &str = "morpheus";

/// Provisions the registry share on the Storage Box `box_name`, or else on one that morpheus manages, and an account on
/// it for this CLI host. `saved_password` is the account's password from an interrupted attempt. The password is passed
/// to `save_password` before anything is created.
pub(crate) async fn provision_share(
    token: &Secret,
    location: &str,
    box_name: Option<&str>,
    saved_password: Option<Secret>,
    cx: &CliCommandContext<'_>,
    save_password: impl Fn(&Secret) -> Result<(), CliError>,
) -> Result<ProvisionedShare, CliError> {
    let currency = api_clients::cloud(cx.env, Some(token.clone()))?.currency().await?;
    let storage = api_clients::storage(cx.env, Some(token.clone()))?;

    let desired_box = DesiredStorageBox { existing_name: box_name, location };
    let password = saved_password
        .filter(storage_box::is_generated_password)
        .unwrap_or_else(storage_box::generate_password);
    let ready_box =
        storage_box::ensure_storage_box(&storage, &currency, desired_box, cx.ui, || save_password(&password))
            .await?;
    save_password(&password)?;
    let name = ready_box.name.clone();
    let ShareAccount { share, location: registry_location, .. } =
        StorageBoxSubaccountManager::new(storage, ready_box, SHARE_HOME_DIR.to_owned())
            .ensure_cli_account(&password)
            .await?;
    let url = registry_location.url(registry_location.file()).to_string();
    Ok(ProvisionedShare { name, url, username: share.username, password })
}

/// Waits until the configured share accepts the account that was just created for it.
///
/// # Errors
/// Returns the first error that waiting cannot resolve.
pub(crate) async fn wait_for_share(cx: &CliCommandContext<'_>) -> Result<(), CliError> {
    let provider = HetznerProvider::open(cx.config_path, cx.env)?;
    let mut progress = cx.ui.progress();
    progress.set_resume_hint(InterruptedCommandHint {
        notice: "the configuration is complete, but its Storage Box subaccount does not work yet".to_owned(),
        resume_command: "morpheus config check storage".to_owned(),
        undo_command: None,
    });
    let attempt =
        async |_: &mut ProgressReporter| provider.registry_client.storage.directory_exists().map(drop);
    activation::retry_until_active(cx.env, "registry", &mut progress, attempt).await
}
