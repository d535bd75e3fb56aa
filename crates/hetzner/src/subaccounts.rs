//! Storage Box subaccounts. Each gives access to one directory and has its own user name, host name and password.

use forest_basics::secret::Secret;
use jiff::Timestamp;
use reqwest::Method;
use serde::Deserialize;
use serde_json::json;

use crate::endpoints::HetznerActionResponse;
use crate::error::HetznerApiError;
use crate::storage::{StorageBoxAccessSettings, StorageBoxClient};
use crate::transport::HetznerApiRequest;
use crate::types::{HetznerAction, ResourceLabels, or_default};

/// A Storage Box subaccount: a separate login that is confined to one directory.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct StorageBoxSubaccount {
    /// The ID that Hetzner has assigned.
    pub id: u64,
    /// The Storage Box subaccount's user name, such as `u1337-sub2`. `None` while the account is being created.
    pub username: Option<String>,
    /// The Storage Box subaccount's host name, such as `u1337-sub2.your-storagebox.de`. `None` while the account is
    /// being created.
    pub server: Option<String>,
    /// The directory that the subaccount can access, relative to the root of the Storage Box.
    #[serde(default, deserialize_with = "or_default")]
    pub home_directory: String,
    /// The labels, by which a listing can select the resource.
    #[serde(default, deserialize_with = "or_default")]
    pub labels: ResourceLabels,
    /// The protocols and networks from which the account can log in.
    #[serde(default, deserialize_with = "or_default")]
    pub access_settings: StorageBoxAccessSettings,
    /// The time of creation, by Hetzner's clock.
    pub created: Option<Timestamp>,
}

#[derive(Deserialize)]
struct CreateSubaccountResponse {
    subaccount: HetznerResourceId,
    action: HetznerAction,
}

#[derive(Deserialize)]
struct HetznerResourceId {
    id: u64,
}

impl StorageBoxClient {
    /// Lists the subaccounts of a Storage Box that match the label selector. An empty selector matches all.
    pub async fn subaccounts(
        &self,
        storage_box: u64,
        selector: &str,
    ) -> Result<Vec<StorageBoxSubaccount>, HetznerApiError> {
        let query = [("label_selector", selector)];
        let query = if selector.is_empty() { &[][..] } else { &query[..] };
        self.0.list_all_pages(&format!("storage_boxes/{storage_box}/subaccounts"), query).await
    }

    /// Creates a Storage Box subaccount. Returns its ID and the action that must finish before it can be used.
    /// Hetzner creates `home_directory` if it is missing, and shows `description` in its console.
    ///
    /// # Errors
    /// Returns a [`HetznerApiError`] if the request fails. If no response arrived, the account may have been created anyway.
    pub async fn create_subaccount(
        &self,
        storage_box: u64,
        home_directory: &str,
        description: &str,
        password: &Secret,
        labels: &ResourceLabels,
        access_settings: StorageBoxAccessSettings,
    ) -> Result<(u64, HetznerAction), HetznerApiError> {
        let body = json!({
            "home_directory": home_directory,
            "description": description,
            "password": password.expose(),
            "labels": labels,
            "access_settings": access_settings,
        });
        let path = format!("/storage_boxes/{storage_box}/subaccounts");
        let CreateSubaccountResponse { subaccount, action } = self.0.post_once(path, body).await?;
        Ok((subaccount.id, action))
    }

    /// Enables the access settings that the CLI requires on a Storage Box subaccount.
    pub async fn enable_subaccount_access(
        &self,
        storage_box: u64,
        subaccount: u64,
    ) -> Result<HetznerAction, HetznerApiError> {
        let path =
            format!("/storage_boxes/{storage_box}/subaccounts/{subaccount}/actions/update_access_settings");
        self.0.start_action(&path, json!(StorageBoxAccessSettings::REQUIRED)).await
    }

    /// Deletes a Storage Box subaccount. Returns `None` if it is already gone.
    pub async fn delete_subaccount(
        &self,
        storage_box: u64,
        subaccount: u64,
    ) -> Result<Option<HetznerAction>, HetznerApiError> {
        let path = format!("/storage_boxes/{storage_box}/subaccounts/{subaccount}");
        Ok(self.0.delete::<HetznerActionResponse>(path).await?.map(|response| response.action))
    }

    /// Builds the error for an invalid API response about a Storage Box's subaccounts.
    pub fn invalid_response_error(&self, storage_box: u64, cause: &str) -> HetznerApiError {
        let request =
            HetznerApiRequest::new(Method::GET, format!("/storage_boxes/{storage_box}/subaccounts"));
        self.0.transport.invalid_response(&request, cause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initializing_hetzner_storage_box_subaccount_parses_with_no_user_and_no_host() {
        let text = r#"{"id":7,"username":null,"server":null,"home_directory":"morpheus","labels":null,"description":"x"}"#;
        let subaccount: StorageBoxSubaccount = serde_json::from_str(text).unwrap();
        assert_eq!(
            (subaccount.username, subaccount.server, subaccount.home_directory.as_str()),
            (None, None, "morpheus")
        );
    }
}
