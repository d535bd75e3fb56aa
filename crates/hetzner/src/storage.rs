//! Client for the Storage Box API. It uses the same token as the Cloud API but a different host, which also serves its
//! actions.

use std::time::Duration;

use forest_basics::secret::Secret;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::credentials::HetznerApiCredentials;
use crate::endpoints::{HetznerActionResponse, HetznerClient};
use crate::error::HetznerApiError;
use crate::timing::HetznerApiTiming;
use crate::types::{
    DeprecationNotice, HetznerAction, HetznerLocationPrice, NamedHetznerResource, ResourceLabels,
    ResourceProtection, or_default,
};

/// A Hetzner Storage Box: hosted file storage that is accessible over SMB and WebDAV.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct StorageBox {
    /// The ID that Hetzner has assigned.
    pub id: u64,
    /// The name that the Hetzner console shows.
    #[serde(default, deserialize_with = "or_default")]
    pub name: String,
    /// `active`, `initializing` or `locked`.
    #[serde(default, deserialize_with = "or_default")]
    pub status: String,
    /// Name of the Storage Box's main account. `None` while the box is being created.
    pub username: Option<String>,
    /// Host name of the Storage Box. `None` while the box is being created.
    pub server: Option<String>,
    /// The labels, by which a listing can select the resource.
    #[serde(default, deserialize_with = "or_default")]
    pub labels: ResourceLabels,
    /// The protocols and networks from which the account can log in.
    #[serde(default, deserialize_with = "or_default")]
    pub access_settings: StorageBoxAccessSettings,
    /// The protection against deletion.
    #[serde(default, deserialize_with = "or_default")]
    pub protection: ResourceProtection,
    /// The name of its [`StorageBoxType`].
    #[serde(default, deserialize_with = "or_default")]
    pub storage_box_type: NamedHetznerResource,
    /// The data center location, such as `fsn1`.
    #[serde(default, deserialize_with = "or_default")]
    pub location: NamedHetznerResource,
}

/// Access settings of a Storage Box or subaccount. All are disabled by default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StorageBoxAccessSettings {
    /// Whether access to the Storage Box from outside Hetzner's network is allowed.
    pub reachable_externally: bool,
    /// Whether SMB, which nodes use, is enabled on the Storage Box.
    pub samba_enabled: bool,
    /// Whether WebDAV, which the CLI uses, is enabled on the Storage Box.
    pub webdav_enabled: bool,
}

impl StorageBoxAccessSettings {
    /// The Storage Box access settings that forests require.
    pub const REQUIRED: Self = Self { reachable_externally: true, samba_enabled: true, webdav_enabled: true };

    /// Returns the disabled Storage Box access settings, by their names in the Hetzner console.
    #[must_use]
    pub fn disabled_names(self) -> Vec<&'static str> {
        let settings = [
            (self.webdav_enabled, "WebDAV"),
            (self.samba_enabled, "SMB"),
            (self.reachable_externally, "external reachability"),
        ];
        settings.into_iter().filter(|(is_enabled, _)| !is_enabled).map(|(_, name)| name).collect()
    }
}

/// A Hetzner Storage Box product, with its capacity and prices.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct StorageBoxType {
    /// The product's name, such as `bx11`.
    pub name: String,
    /// Capacity of the Storage Box type, in bytes.
    #[serde(default)]
    pub size: u64,
    /// Prices of the type, by location.
    #[serde(default, deserialize_with = "or_default")]
    pub prices: Vec<HetznerLocationPrice>,
    /// Deprecation notice, if the type is being retired.
    pub deprecation: Option<DeprecationNotice>,
}

/// Client for the Storage Box API.
pub struct StorageBoxClient(pub(crate) HetznerClient);

impl StorageBoxClient {
    /// Creates a client for Hetzner's Storage Box API.
    ///
    /// # Errors
    /// Fails if TLS cannot be initialized.
    pub fn new(credentials: HetznerApiCredentials, timing: HetznerApiTiming) -> Result<Self, reqwest::Error> {
        let client = HetznerClient::new(credentials, timing)?;
        Ok(Self(HetznerClient { actions_path: "storage_boxes/actions", ..client }))
    }

    /// Returns the interval for polling slow Storage Box operations.
    pub fn poll_interval(&self) -> Duration {
        self.0.transport.timing.poll_interval
    }

    /// Lists all Storage Boxes in the project.
    pub async fn list_boxes(&self) -> Result<Vec<StorageBox>, HetznerApiError> {
        self.0.list_all_pages("storage_boxes", &[]).await
    }

    /// Lists all Storage Box types with their prices.
    pub async fn list_box_types(&self) -> Result<Vec<StorageBoxType>, HetznerApiError> {
        self.0.list_all_pages("storage_box_types", &[]).await
    }

    /// Orders a Storage Box with the access settings that forests require. Billing starts immediately.
    ///
    /// # Errors
    /// Returns a [`HetznerApiError`] if the request fails. If no response arrived, the box may have been created anyway.
    pub async fn create_box(
        &self,
        name: &str,
        box_type: &str,
        location: &str,
        password: &Secret,
        labels: &ResourceLabels,
    ) -> Result<HetznerAction, HetznerApiError> {
        let body = json!({
            "name": name,
            "storage_box_type": box_type,
            "location": location,
            "password": password.expose(),
            "labels": labels,
            "access_settings": StorageBoxAccessSettings::REQUIRED,
        });
        Ok(self.0.post_once::<HetznerActionResponse>("/storage_boxes", body).await?.action)
    }

    /// Enables the Storage Box access settings that forests require, and leaves the others unchanged.
    pub async fn enable_access(&self, storage_box: u64) -> Result<HetznerAction, HetznerApiError> {
        let path = format!("/storage_boxes/{storage_box}/actions/update_access_settings");
        self.0.start_action(&path, json!(StorageBoxAccessSettings::REQUIRED)).await
    }

    /// Enables deletion protection on a Storage Box.
    pub async fn enable_delete_protection(&self, storage_box: u64) -> Result<HetznerAction, HetznerApiError> {
        let path = format!("/storage_boxes/{storage_box}/actions/change_protection");
        self.0.start_action(&path, json!({"delete": true})).await
    }

    /// Waits for an asynchronous Storage Box action to finish, and fails if it has failed.
    pub async fn wait_for_success(
        &self,
        action: HetznerAction,
        timeout: Duration,
    ) -> Result<(), HetznerApiError> {
        self.0.wait_for_success([action], timeout).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initializing_hetzner_storage_box_parses_with_no_user_no_host_and_all_access_disabled() {
        let text = r#"{"id":7,"name":"m","username":null,"server":null,"labels":null,"access_settings":null,"status":"initializing"}"#;
        let storage_box: StorageBox = serde_json::from_str(text).unwrap();
        assert_eq!((storage_box.username, storage_box.server), (None, None));
        assert_eq!(storage_box.access_settings.disabled_names(), ["WebDAV", "SMB", "external reachability"]);
        assert_eq!(StorageBoxAccessSettings::REQUIRED.disabled_names(), [""; 0]);
        let partial = r#"{"reachable_externally":true,"zfs_enabled":true}"#;
        assert_eq!(
            serde_json::from_str::<StorageBoxAccessSettings>(partial).unwrap().disabled_names(),
            ["WebDAV", "SMB"]
        );
    }
}
