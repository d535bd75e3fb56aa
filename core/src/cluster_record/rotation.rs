//! A forest's credentials and their rotation: the stages, and the credentials that are active in each. The module is pure.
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
//! At `done` the signed document no longer has the old credentials. It stays marked as rotating until all nodes have finished,
//! so that no other rotation can start. Only a node's own agent uses the system account, so both credentials can change
//! together and a running server needs only one reload.
//!
//! A new CA, if requested, is introduced in the same stages. From `offered`, servers that start also trust it. At
//! `accepted` they present certificates from the new CA and still trust the old one. At `done` they trust only the new
//! one. External clients must trust the new CA before all this, so it can be prepared any time in advance.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::{Credentials, SharedClusterRecord, parse_ca, parse_credentials};
use crate::ca::CertificateAuthority;
use crate::registry::CorruptDocumentError;

/// The stage of a credential rotation. Stages only advance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum CredentialRotationStage {
    /// New credentials exist alongside the old ones.
    Offered,
    /// Servers accept routes only with the new password, and the system account has only the new credentials.
    Accepted,
    /// The old credentials have been removed from the signed document.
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

/// The credentials with which a forest's servers and agents authenticate each other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForestCredentials {
    /// The credentials for routes.
    pub route: Credentials,
    /// The user of the system account.
    pub sys: Credentials,
    /// The CA that issues the servers' certificates, or `None` if routes are unencrypted.
    pub ca: Option<CertificateAuthority>,
    /// A CA that external clients are being given ahead of a rotation. No server uses or trusts it yet.
    pub prepared_ca: Option<CertificateAuthority>,
    /// The number of completed credential rotations.
    pub rotations: u64,
    /// The new credentials of a credential rotation in progress.
    pub rotation: Option<CredentialRotation>,
    /// Whether a credential rotation has started and is not yet recorded as finished on all nodes.
    pub is_rotating: bool,
}

impl SharedClusterRecord {
    /// Returns the active CAs, or `None` if routes are unencrypted.
    #[must_use]
    pub fn trusted_cas(&self) -> Option<TrustedCas<'_>> {
        self.credentials.trusted_cas()
    }

    /// Returns the progress of the latest credential rotation.
    #[must_use]
    pub fn rotation_progress(&self) -> CredentialRotationProgress {
        self.credentials.rotation_progress()
    }

    /// Returns the currently active credentials.
    #[must_use]
    pub fn active_credentials(&self) -> ActiveRouteAndSystemCredentials<'_> {
        self.credentials.active_credentials()
    }
}

impl ForestCredentials {
    /// Creates the credentials of a new forest, with random passwords.
    #[must_use]
    pub fn generate(ca: Option<CertificateAuthority>) -> Self {
        let route = Credentials::generate("route");
        let sys = Credentials::generate("agent");
        Self { route, sys, ca, prepared_ca: None, rotations: 0, rotation: None, is_rotating: false }
    }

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

    /// Returns the concatenated PEM certificates that external clients should trust: the active CAs and a prepared one.
    #[must_use]
    pub fn client_ca_bundle(&self) -> String {
        let active = self.trusted_cas().map(|trust| trust.certificates()).unwrap_or_default();
        active + self.prepared_ca.as_ref().map_or("", |ca| ca.certificate.as_str())
    }

    /// Starts a credential rotation, which also replaces the CA if `ca` is given. Returns `None` if a rotation is in
    /// progress.
    #[must_use]
    pub fn begin_rotation(&self, ca: Option<&CertificateAuthority>) -> Option<Self> {
        let epoch = self.rotations.saturating_add(1);
        let progress = CredentialRotationProgress { epoch, stage: CredentialRotationStage::Offered };
        let Self { route, sys, ca, .. } = Self::generate(ca.cloned());
        let prepared_ca = self.prepared_ca.clone().filter(|_| ca.is_none());
        let rotation = Some(CredentialRotation { progress, route, sys, ca });
        (!self.is_rotating).then(|| Self { prepared_ca, rotation, is_rotating: true, ..self.clone() })
    }

    /// Advances or finishes the credential rotation after all nodes have completed `from`. Returns `None` if the
    /// rotation is no longer at `from`.
    #[must_use]
    pub fn advance_rotation(&self, from: CredentialRotationProgress) -> Option<Self> {
        if !self.is_rotating || self.rotation_progress() != from {
            return None;
        }
        let mut next = self.clone();
        match next.rotation.take() {
            None => next.is_rotating = false,
            Some(mut rotation) if from.stage == CredentialRotationStage::Offered => {
                rotation.progress.stage = CredentialRotationStage::Accepted;
                next.rotation = Some(rotation);
            }
            Some(CredentialRotation { route, sys, ca, .. }) => {
                next = Self { route, sys, ca: ca.or(next.ca), rotations: from.epoch, ..next };
            }
        }
        Some(next)
    }

    /// Returns credentials that have nothing in common with these, as the completed rotation of the next epoch. A
    /// rotation in progress is dropped. Servers that have not switched yet cannot open routes to those that have.
    #[must_use]
    pub fn replaced(&self, ca: CertificateAuthority) -> Self {
        Self { rotations: self.rotation_progress().epoch.saturating_add(1), ..Self::generate(Some(ca)) }
    }

    /// Parses the passwords and the CA, and ignores any rotation.
    pub(super) fn parse_initial(json: &Map<String, Value>) -> Result<Self, CorruptDocumentError> {
        Ok(Self {
            route: parse_credentials(json.get("route"), "route")?,
            sys: parse_credentials(json.get("sys"), "sys")?,
            ca: parse_ca(json.get("ca"), "ca")?,
            prepared_ca: None,
            rotations: 0,
            rotation: None,
            is_rotating: false,
        })
    }

    /// Parses the form that [`Self::to_json`] writes.
    pub(crate) fn from_json(json: &Map<String, Value>) -> Result<Self, CorruptDocumentError> {
        let (rotations, rotation, is_rotating) = parse_rotation(json)?;
        let prepared_ca = parse_ca(json.get("prepared_ca"), "prepared_ca")?;
        Ok(Self { prepared_ca, rotations, rotation, is_rotating, ..Self::parse_initial(json)? })
    }

    /// Returns the form that is stored in the signed document.
    pub(crate) fn to_json(&self) -> Value {
        let rotation = match &self.rotation {
            Some(CredentialRotation { progress, route, sys, ca }) => json!({
                "epoch": progress.epoch,
                "stage": progress.stage,
                "route": route.to_json(),
                "sys": sys.to_json(),
                "ca": ca.as_ref().map(CertificateAuthority::to_json),
            }),
            None => json!(self.is_rotating.then(|| self.rotation_progress())),
        };
        json!({
            "route": self.route.to_json(),
            "sys": self.sys.to_json(),
            "ca": self.ca.as_ref().map(CertificateAuthority::to_json),
            "prepared_ca": self.prepared_ca.as_ref().map(CertificateAuthority::to_json),
            "rotations": self.rotations,
            "rotation": rotation,
        })
    }
}

fn parse_rotation(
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
