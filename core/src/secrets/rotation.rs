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
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::{Credentials, Record, Secrets, credentials, read_authority};
use crate::authority::Authority;
use crate::registry::Corrupt;
use crate::time::rfc3339;

/// The stage of a rotation. Stages only advance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// New credentials exist alongside the old ones.
    Offered,
    /// Servers accept routes only with the new password, and the system account has only the new credentials.
    Accepted,
    /// The old credentials have been removed from the record.
    Done,
}

impl Stage {
    /// All stages, in order.
    pub const ALL: [Self; 3] = [Self::Offered, Self::Accepted, Self::Done];

    /// Returns the name used in JSON and messages.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Offered => "offered",
            Self::Accepted => "accepted",
            Self::Done => "done",
        }
    }

    /// Returns the next stage, or `None` after the last one.
    #[must_use]
    pub fn next(self) -> Option<Self> {
        Self::ALL.into_iter().find(|stage| *stage > self)
    }
}

/// A rotation's number and stage. A forest that was never rotated is at epoch 0, stage `done`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Progress {
    /// The rotation's sequence number in the forest.
    pub epoch: u64,
    /// The stage reached.
    pub stage: Stage,
}

impl Progress {
    /// The progress of a forest that was never rotated.
    pub const NONE: Self = Self { epoch: 0, stage: Stage::Done };
}

/// A rotation in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rotation {
    /// The epoch and stage. The stage is never `done`.
    pub progress: Progress,
    /// The new route credentials.
    pub route: Credentials,
    /// The new credentials of the system account.
    pub sys: Credentials,
    /// The new CA, or `None` if the CA does not change.
    pub authority: Option<Authority>,
}

/// The currently active credentials.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InForce<'a> {
    /// The credentials with which a server accepts and dials routes.
    pub accept: &'a Credentials,
    /// Additional credentials with which it dials routes during a rotation.
    pub beside: Option<&'a Credentials>,
    /// The user of the system account.
    pub sys: &'a Credentials,
}

/// The CAs that servers currently use and trust.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trust<'a> {
    /// The CA that issues this node's certificate.
    pub issuer: &'a Authority,
    /// The new CA, trusted before it starts to issue certificates.
    pub next: Option<&'a Authority>,
    /// The previous CA, trusted because other nodes may still present its certificates.
    pub before: Option<&'a Authority>,
}

impl Trust<'_> {
    /// Returns the concatenated PEM certificates of all trusted CAs.
    #[must_use]
    pub fn certificates(&self) -> String {
        let all = [Some(self.issuer), self.next, self.before].into_iter().flatten();
        all.map(|authority| authority.certificate.as_str()).collect()
    }
}

impl Record {
    /// Returns the active CAs, or `None` if routes are unencrypted.
    #[must_use]
    pub fn trust(&self) -> Option<Trust<'_>> {
        let new = self.rotation.as_ref().and_then(|rotation| rotation.authority.as_ref());
        let (old, stage) = (self.authority.as_ref(), self.progress().stage);
        match new {
            Some(new) if stage >= Stage::Accepted => Some(Trust { issuer: new, next: None, before: old }),
            _ => old.map(|issuer| Trust { issuer, next: new, before: None }),
        }
    }

    /// Returns the progress of the latest rotation.
    #[must_use]
    pub fn progress(&self) -> Progress {
        match &self.rotation {
            Some(rotation) => rotation.progress,
            None => Progress { epoch: self.rotations, stage: Stage::Done },
        }
    }

    /// Returns the currently active credentials.
    #[must_use]
    pub fn in_force(&self) -> InForce<'_> {
        let old = InForce { accept: &self.route, beside: None, sys: &self.sys };
        match &self.rotation {
            None => old,
            Some(Rotation { progress, route, sys, .. }) => match progress.stage {
                Stage::Offered => InForce { beside: Some(route), ..old },
                Stage::Accepted | Stage::Done => InForce { accept: route, beside: Some(&self.route), sys },
            },
        }
    }
}

impl Secrets {
    /// Starts a rotation, which also replaces the CA if `ca` is given. Returns `None` if a rotation is in
    /// progress, a node is leaving or joining, or the forest is not bootstrapped.
    #[must_use]
    pub fn begin_rotation(&self, authority: Option<&Authority>, now: Timestamp) -> Option<Self> {
        let record = self.record()?;
        if record.is_rotating || record.leaving.is_some() || !record.joining.is_empty() {
            return None;
        }
        let epoch = record.rotations.saturating_add(1);
        let (route, sys) = (Credentials::generate("route"), Credentials::generate("agent"));
        let mut text = self.text.clone();
        text.insert(
            "rotation".to_owned(),
            json!({
                "epoch": epoch,
                "stage": Stage::Offered.word(),
                "since": rfc3339(now),
                "route": route.json(),
                "sys": sys.json(),
                "ca": authority.map(Authority::json),
            }),
        );
        Self::of(text).ok()
    }

    /// Advances or finishes the rotation after all nodes have completed `from`. Returns `None` if the record is no
    /// longer at `from`.
    #[must_use]
    pub fn advance_rotation(&self, from: Progress) -> Option<Self> {
        let record = self.record().filter(|record| record.is_rotating && record.progress() == from)?;
        let mut text = self.text.clone();
        let Some(stage) = from.stage.next() else {
            text.insert("rotation".to_owned(), Value::Null);
            return Self::of(text).ok();
        };
        if let (Stage::Done, Some(rotation)) = (stage, &record.rotation) {
            for (key, value) in [("route", &rotation.route), ("sys", &rotation.sys)] {
                replace(&mut text, key, value);
            }
            if let Some(authority) = &rotation.authority {
                text.insert("ca".to_owned(), authority.json());
            }
            text.insert("rotations".to_owned(), from.epoch.into());
        }
        let rotation = text.get_mut("rotation").and_then(Value::as_object_mut)?;
        rotation.insert("stage".to_owned(), stage.word().into());
        if stage == Stage::Done {
            rotation.retain(|key, _| !["route", "sys", "ca"].contains(&key.as_str()));
        }
        Self::of(text).ok()
    }
}

/// Replaces the user and password at `key`, and preserves any other keys there.
fn replace(text: &mut Map<String, Value>, key: &str, credentials: &Credentials) {
    match (text.get_mut(key).and_then(Value::as_object_mut), credentials.json()) {
        (Some(old), Value::Object(new)) => old.extend(new),
        (None, new) => _ = text.insert(key.to_owned(), new),
        _ => {}
    }
}

pub(super) fn read(text: &Map<String, Value>) -> Result<(u64, Option<Rotation>, bool), Corrupt> {
    let number = |value: Option<&Value>, place: &str| match value {
        None | Some(Value::Null) => Ok(0),
        Some(value) => value.as_u64().ok_or_else(|| Corrupt(format!("{place} must be a non-negative integer"))),
    };
    let rotations = number(text.get("rotations"), "rotations")?;
    let value = match text.get("rotation") {
        None | Some(Value::Null) => return Ok((rotations, None, false)),
        Some(value) => value,
    };
    let stage = value.get("stage").and_then(Value::as_str);
    let stage = Stage::ALL.into_iter().find(|known| Some(known.word()) == stage);
    let stage = stage.ok_or_else(|| Corrupt("rotation.stage must be offered, accepted or done".to_owned()))?;
    if stage == Stage::Done {
        return Ok((rotations, None, true));
    }
    let epoch = number(value.get("epoch"), "rotation.epoch")?;
    let rotation = Rotation {
        progress: Progress { epoch, stage },
        route: credentials(value.get("route"), "rotation.route")?,
        sys: credentials(value.get("sys"), "rotation.sys")?,
        authority: read_authority(value.get("ca"), "rotation.ca")?,
    };
    Ok((rotations, Some(rotation), true))
}

#[cfg(test)]
mod tests;
