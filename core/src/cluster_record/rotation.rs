//! Credential rotation: the recorded stages, and the credentials that are active in each. The module is pure.
//!
//! ```text
//!   (none) ──begin──► offered ──► accepted ──► done ──begin──► offered, of the next epoch
//!
//!   stage      accepts routes with   dials routes with      $SYS user
//!   offered    old                   old and new            old
//!   accepted   new                   old and new            new
//!   done       new                   new                    new
//! ```
//!
//! A server accepts routes with only one password, so consecutive stages must be compatible. A server that dials with
//! both passwords can connect to a server at either stage, even if it is one stage behind and has only a cached record.
//! The next stage is therefore recorded only after every node has completed the current one.
//!
//! At `done` the record no longer has the old credentials. It stays marked as rotating until all nodes have finished,
//! so that no other rotation can start. Only a node's own agent uses the system account, so both credentials can change
//! together and a running server needs only one reload.
//!
//! A new CA, if requested, is introduced in the same stages. From `offered`, servers that start also trust it. At
//! `accepted` they present certificates from the new CA and still trust the old one. At `done` they trust only the new
//! one.

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::{ClusterRecordDocument, Credentials, SharedClusterRecord, parse_ca, parse_credentials};
use crate::ca::CertificateAuthority;
use crate::registry::CorruptDocumentError;
use crate::time::rfc3339;

/// The stage of a credential rotation. Stages only advance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum CredentialRotationStage {
    /// New credentials exist alongside the old ones.
    Offered,
    /// Servers accept routes only with the new password, and the system account has only the new credentials.
    Accepted,
    /// The old credentials have been removed from the cluster record.
    Done,
}

impl CredentialRotationStage {
    /// All credential rotation stages, in order.
    pub const ALL: [Self; 3] = [Self::Offered, Self::Accepted, Self::Done];

    /// Returns the rotation stage's name used in JSON and messages.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Offered => "offered",
            Self::Accepted => "accepted",
            Self::Done => "done",
        }
    }

    /// Returns the next credential rotation stage, or `None` after the last one.
    #[must_use]
    pub fn next(self) -> Option<Self> {
        Self::ALL.into_iter().find(|stage| *stage > self)
    }
}

/// A credential rotation's number and stage. A forest that was never rotated is at epoch 0, stage `done`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct CredentialRotationProgress {
    /// The credential rotation's sequence number in the forest.
    pub epoch: u64,
    /// The stage that the credential rotation has reached.
    pub stage: CredentialRotationStage,
}

impl CredentialRotationProgress {
    /// The rotation progress of a forest whose credentials were never rotated.
    pub const NONE: Self = Self { epoch: 0, stage: CredentialRotationStage::Done };
}

/// A credential rotation in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CredentialRotation {
    /// The epoch and stage of the credential rotation. The stage is never `done`.
    pub progress: CredentialRotationProgress,
    /// The new route credentials.
    pub route: Credentials,
    /// The new credentials of the system account.
    pub sys: Credentials,
    /// The new CA, or `None` if the credential rotation does not change the CA.
    pub ca: Option<CertificateAuthority>,
}

/// The currently active credentials.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ActiveRouteAndSystemCredentials<'a> {
    /// The credentials with which a server accepts and dials routes.
    pub accept: &'a Credentials,
    /// Additional credentials with which a server dials routes during a credential rotation.
    pub also_dial: Option<&'a Credentials>,
    /// The user of the system account.
    pub sys: &'a Credentials,
}

/// The CAs that servers currently use and trust.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TrustedCas<'a> {
    /// The CA that issues this node's certificate.
    pub issuer: &'a CertificateAuthority,
    /// The new CA, trusted before it starts to issue certificates.
    pub next: Option<&'a CertificateAuthority>,
    /// The previous CA, trusted because other nodes may still present its certificates.
    pub previous: Option<&'a CertificateAuthority>,
}

impl TrustedCas<'_> {
    /// Returns the concatenated PEM certificates of all trusted CAs.
    #[must_use]
    pub fn certificates(&self) -> String {
        let cas = [Some(self.issuer), self.next, self.previous].into_iter().flatten();
        cas.map(|ca| ca.certificate.as_str()).collect()
    }
}

impl SharedClusterRecord {
    /// Returns the active CAs, or `None` if routes are unencrypted.
    #[must_use]
    pub fn trusted_cas(&self) -> Option<TrustedCas<'_>> {
        let new = self.rotation.as_ref().and_then(|rotation| rotation.ca.as_ref());
        let old = self.ca.as_ref();
        let stage = self.rotation_progress().stage;
        match new {
            Some(new) if stage >= CredentialRotationStage::Accepted => {
                Some(TrustedCas { issuer: new, next: None, previous: old })
            }
            _ => old.map(|issuer| TrustedCas { issuer, next: new, previous: None }),
        }
    }

    /// Returns the progress of the latest credential rotation.
    #[must_use]
    pub fn rotation_progress(&self) -> CredentialRotationProgress {
        match &self.rotation {
            Some(rotation) => rotation.progress,
            None => {
                CredentialRotationProgress { epoch: self.rotations, stage: CredentialRotationStage::Done }
            }
        }
    }

    /// Returns the currently active credentials.
    #[must_use]
    pub fn active_credentials(&self) -> ActiveRouteAndSystemCredentials<'_> {
        let old = ActiveRouteAndSystemCredentials { accept: &self.route, also_dial: None, sys: &self.sys };
        match &self.rotation {
            None => old,
            Some(CredentialRotation { progress, route, sys, .. }) => match progress.stage {
                CredentialRotationStage::Offered => {
                    ActiveRouteAndSystemCredentials { also_dial: Some(route), ..old }
                }
                CredentialRotationStage::Accepted | CredentialRotationStage::Done => {
                    ActiveRouteAndSystemCredentials { accept: route, also_dial: Some(&self.route), sys }
                }
            },
        }
    }
}

impl ClusterRecordDocument {
    /// Starts a credential rotation, which also replaces the CA if `ca` is given. Returns `None` if a rotation is in
    /// progress, a node is leaving or joining, or the forest is not bootstrapped.
    #[must_use]
    pub fn begin_rotation(&self, ca: Option<&CertificateAuthority>, now: Timestamp) -> Option<Self> {
        let record = self.record()?;
        if record.is_rotating || record.leaving.is_some() || !record.join_slots.is_empty() {
            return None;
        }
        let epoch = record.rotations.saturating_add(1);
        let route = Credentials::generate("route");
        let sys = Credentials::generate("agent");
        let mut json = self.json.clone();
        json.insert(
            "rotation".to_owned(),
            json!({
                "epoch": epoch,
                "stage": CredentialRotationStage::Offered.as_str(),
                "since": rfc3339(now),
                "route": route.to_json(),
                "sys": sys.to_json(),
                "ca": ca.map(CertificateAuthority::to_json),
            }),
        );
        Self::from_json(json).ok()
    }

    /// Advances or finishes the credential rotation after all nodes have completed `from`. Returns `None` if the
    /// cluster record is no longer at `from`.
    #[must_use]
    pub fn advance_rotation(&self, from: CredentialRotationProgress) -> Option<Self> {
        let record =
            self.record().filter(|record| record.is_rotating && record.rotation_progress() == from)?;
        let mut json = self.json.clone();
        let Some(stage) = from.stage.next() else {
            json.insert("rotation".to_owned(), Value::Null);
            return Self::from_json(json).ok();
        };
        if let (CredentialRotationStage::Done, Some(rotation)) = (stage, &record.rotation) {
            for (key, value) in [("route", &rotation.route), ("sys", &rotation.sys)] {
                replace_credentials(&mut json, key, value);
            }
            if let Some(ca) = &rotation.ca {
                json.insert("ca".to_owned(), ca.to_json());
            }
            json.insert("rotations".to_owned(), from.epoch.into());
        }
        let rotation = json.get_mut("rotation").and_then(Value::as_object_mut)?;
        rotation.insert("stage".to_owned(), stage.as_str().into());
        if stage == CredentialRotationStage::Done {
            rotation.retain(|key, _| !["route", "sys", "ca"].contains(&key.as_str()));
        }
        Self::from_json(json).ok()
    }
}

/// Replaces the user and password at `key` of the cluster record, and preserves any other keys there.
fn replace_credentials(json: &mut Map<String, Value>, key: &str, credentials: &Credentials) {
    match (json.get_mut(key).and_then(Value::as_object_mut), credentials.to_json()) {
        (Some(old), Value::Object(new)) => old.extend(new),
        (None, new) => _ = json.insert(key.to_owned(), new),
        _ => {}
    }
}

pub(super) fn parse_rotation(
    json: &Map<String, Value>,
) -> Result<(u64, Option<CredentialRotation>, bool), CorruptDocumentError> {
    let number = |value: Option<&Value>, key_path: &str| match value {
        None | Some(Value::Null) => Ok(0),
        Some(value) => value
            .as_u64()
            .ok_or_else(|| CorruptDocumentError(format!("{key_path} must be a non-negative integer"))),
    };
    let rotations = number(json.get("rotations"), "rotations")?;
    let value = match json.get("rotation") {
        None | Some(Value::Null) => return Ok((rotations, None, false)),
        Some(value) => value,
    };
    let stage = value.get("stage").and_then(Value::as_str);
    let stage = CredentialRotationStage::ALL.into_iter().find(|candidate| Some(candidate.as_str()) == stage);
    let stage = stage
        .ok_or_else(|| CorruptDocumentError("rotation.stage must be offered, accepted or done".to_owned()))?;
    if stage == CredentialRotationStage::Done {
        return Ok((rotations, None, true));
    }
    let epoch = number(value.get("epoch"), "rotation.epoch")?;
    let rotation = CredentialRotation {
        progress: CredentialRotationProgress { epoch, stage },
        route: parse_credentials(value.get("route"), "rotation.route")?,
        sys: parse_credentials(value.get("sys"), "rotation.sys")?,
        ca: parse_ca(value.get("ca"), "rotation.ca")?,
    };
    Ok((rotations, Some(rotation), true))
}

#[cfg(test)]
mod tests;
