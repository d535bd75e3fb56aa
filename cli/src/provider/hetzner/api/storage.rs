//! Client for the Storage Box API. It uses the same token as the Cloud API but a different host, which also serves its
//! actions.

use std::collections::BTreeMap;
use std::time::Duration;

use forest_core::secret::Secret;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::json;

use super::access::Access;
use super::calls::Hetzner;
use super::error::ApiError;
use super::transport::Timing;
use super::wire::{Action, Deprecation, Labels, Named, TypePrice};
use crate::failure::Failure;

/// A Storage Box.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct StorageBox {
    pub id: u64,
    #[serde(default, deserialize_with = "or_default")]
    pub name: String,
    /// Name of the main account. `None` while the box is being created.
    #[serde(default)]
    pub username: Option<String>,
    /// Host name. `None` while the box is being created.
    #[serde(default)]
    pub server: Option<String>,
    #[serde(default, deserialize_with = "or_default")]
    pub labels: Labels,
    #[serde(default, deserialize_with = "or_default")]
    pub access_settings: Switches,
    #[serde(default, deserialize_with = "or_default")]
    pub protection: Protection,
    #[serde(default, deserialize_with = "or_default")]
    pub storage_box_type: Named,
    #[serde(default, deserialize_with = "or_default")]
    pub location: Named,
}

/// Access settings of a Storage Box or subaccount. All are disabled by default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Switches {
    /// Whether access from outside Hetzner's network is allowed.
    pub reachable_externally: bool,
    /// Whether SMB, which nodes use, is enabled.
    pub samba_enabled: bool,
    /// Whether WebDAV, which the CLI uses, is enabled.
    pub webdav_enabled: bool,
}

impl Switches {
    /// The settings that forests require.
    pub const NEEDED: Self = Self { reachable_externally: true, samba_enabled: true, webdav_enabled: true };

    /// Returns the disabled settings, by their names in the Hetzner console.
    #[must_use]
    pub fn missing(self) -> Vec<&'static str> {
        let all = [
            (self.webdav_enabled, "WebDAV"),
            (self.samba_enabled, "SMB"),
            (self.reachable_externally, "external reachability"),
        ];
        all.into_iter().filter(|(on, _)| !on).map(|(_, name)| name).collect()
    }
}

/// Protection settings of a Storage Box.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Protection {
    /// Whether deletion protection is enabled.
    pub delete: bool,
}

/// A Storage Box type.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct BoxType {
    pub name: String,
    /// Capacity in bytes.
    #[serde(default)]
    pub size: u64,
    #[serde(default, deserialize_with = "or_default")]
    pub prices: Vec<TypePrice>,
    #[serde(default)]
    pub deprecation: Option<Deprecation>,
}

pub(super) fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    from: D,
) -> Result<T, D::Error> {
    Option::<T>::deserialize(from).map(Option::unwrap_or_default)
}

/// Parameters for creating a Storage Box.
#[derive(Debug, Clone)]
pub struct NewBox {
    pub name: String,
    pub kind: String,
    pub location: String,
    pub password: Secret,
    pub labels: Labels,
}

#[derive(Deserialize)]
pub(super) struct Begun {
    pub(super) action: Action,
}

/// Client for the Storage Box API.
pub struct Storage(pub(super) Hetzner);

impl Storage {
    /// Creates a client. The TLS provider must already be installed.
    pub fn new(access: Access, timing: Timing) -> Result<Self, Failure> {
        Ok(Self(Hetzner { actions: "storage_boxes/actions", ..Hetzner::new(access, timing)? }))
    }

    /// Returns the interval for polling slow operations.
    pub fn pause(&self) -> Duration {
        self.0.transport.timing.poll
    }

    /// Lists all Storage Boxes in the project.
    pub async fn boxes(&self) -> Result<Vec<StorageBox>, ApiError> {
        self.0.list("storage_boxes", &[]).await
    }

    /// Lists all Storage Box types with their prices.
    pub async fn types(&self) -> Result<Vec<BoxType>, ApiError> {
        self.0.list("storage_box_types", &[]).await
    }

    /// Orders a Storage Box with the access settings that forests require. Billing starts immediately.
    ///
    /// # Errors
    /// Returns an [`ApiError`] if the request fails. If no response arrived, the box may have been created anyway.
    pub async fn order(&self, new: &NewBox) -> Result<Action, ApiError> {
        let body = json!({
            "name": new.name,
            "storage_box_type": new.kind,
            "location": new.location,
            "password": new.password.expose(),
            "labels": new.labels,
            "access_settings": Switches::NEEDED,
        });
        self.0.post_once::<Begun>("/storage_boxes", body).await.map(|begun| begun.action)
    }

    /// Enables the access settings that forests require, and leaves the others unchanged.
    pub async fn open(&self, storage_box: u64) -> Result<Action, ApiError> {
        self.act(storage_box, "update_access_settings", json!(Switches::NEEDED)).await
    }

    /// Enables deletion protection.
    pub async fn protect(&self, storage_box: u64) -> Result<Action, ApiError> {
        self.act(storage_box, "change_protection", json!({"delete": true})).await
    }

    async fn act(&self, id: u64, what: &str, body: serde_json::Value) -> Result<Action, ApiError> {
        self.0.post_for(format!("/storage_boxes/{id}/actions/{what}"), body, "action").await
    }

    /// Waits for an action; see [`Hetzner::ended`].
    pub async fn ended(&self, action: Action, limit: Duration) -> Result<BTreeMap<u64, Action>, ApiError> {
        self.0.ended([action], limit).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initializing_box_has_no_user_no_host_and_all_access_disabled() {
        let text = r#"{"id":7,"name":"m","username":null,"server":null,"labels":null,"access_settings":null,"status":"initializing"}"#;
        let found: StorageBox = serde_json::from_str(text).unwrap();
        assert_eq!((found.username, found.server), (None, None));
        assert_eq!(found.access_settings.missing(), ["WebDAV", "SMB", "external reachability"]);
        assert_eq!(Switches::NEEDED.missing(), [""; 0]);
        let partly = r#"{"reachable_externally":true,"zfs_enabled":true}"#;
        assert_eq!(serde_json::from_str::<Switches>(partly).unwrap().missing(), ["WebDAV", "SMB"]);
    }
}
