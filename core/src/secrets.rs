//! The cluster record, `secrets/<forest_id>.json`: a forest's founder, its witness assignment, and the credentials with
//! which its servers authenticate each other. It is updated with the same algorithm and under the same lease as the
//! registry.
//!
//! Unknown keys are preserved. Neither `Debug` output nor errors contain passwords. [`Leaving`] records a node that is
//! leaving, [`Turn`] the join slots, [`rotation`] a credential rotation, and [`Clients`] the external clients.

use std::fmt;

use jiff::Timestamp;
use serde_json::{Map, Value, json};

use crate::authority::Authority;
use crate::id::{ForestId, NodeId};
use crate::node_info::kind;
use crate::registry::document::fits;
use crate::registry::revision::{Revision, count_on};
use crate::registry::{Corrupt, Document, Files};
use crate::secret::{Secret, URL_SAFE};
use crate::time::rfc3339;

pub use leaving::{Leaving, Stage};
pub use rotation::{InForce, Progress, Rotation, Trust};
pub use turns::{Turn, may_join};
pub use users::{
    AllowLists, Clients, InboxPrefix, Malformed, Permissions, PublicKey, Subject, User, UserName,
};

mod env;
mod leaving;
mod pairing;
pub mod rotation;
mod turns;
mod users;

/// The directory of the cluster records, next to the registry.
pub const DIR: &str = "secrets";

/// Returns the paths of a forest's cluster record, relative to the registry's directory.
#[must_use]
pub fn files(forest: &ForestId) -> Files {
    Files::of(&format!("{DIR}/{forest}.json"))
}

/// A user name and password.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Credentials {
    /// The user name.
    pub user: String,
    /// The password.
    pub password: Secret,
}

impl Credentials {
    /// Creates credentials for `user` with a random password.
    #[must_use]
    pub fn generate(user: &str) -> Self {
        Self { user: user.to_owned(), password: Secret::generate() }
    }

    fn json(&self) -> Value {
        json!({"user": self.user, "password": self.password.expose()})
    }
}

/// The witness assignment: the node that runs the witness, and its server name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Duty {
    /// The node whose agent runs the witness.
    pub node: String,
    /// The witness's `server_name`.
    pub name: String,
    /// The witness's sequence number in the forest. Numbers are never reused.
    pub epoch: u64,
    /// Whether the witness has been in the meta group and may now be peer-removed. Once it is no longer a member, it
    /// never rejoins under this name.
    pub retiring: bool,
}

impl Duty {
    fn new(node: &NodeId, epoch: u64) -> Self {
        Self { node: node.to_string(), name: format!("w-{node}-{epoch}"), epoch, retiring: false }
    }
}

/// The typed content of the cluster record of a bootstrapped forest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The founder's node id.
    pub founder: String,
    /// The bootstrap id, which distinguishes this forest from any other with the same name.
    pub founding: String,
    /// The time of the bootstrap, by the founder's clock.
    pub founded_at: Option<Timestamp>,
    /// Whether the founder and a bootstrap peer have yet to form the meta group. See [`Self::partner`].
    pub is_pairing: bool,
    /// The witness assignment, or `None` if the forest has enough nodes without a witness.
    pub witness: Option<Duty>,
    /// The join slots, oldest first. A slot lets a node join the meta group with an empty store, or replace its server.
    pub joining: Vec<Turn>,
    /// The node that is leaving permanently. Only one node leaves at a time.
    pub leaving: Option<Leaving>,
    /// The credentials for routes.
    pub route: Credentials,
    /// The CA that issues the servers' certificates, or `None` if routes are unencrypted.
    pub authority: Option<Authority>,
    /// The user of the system account.
    pub sys: Credentials,
    /// The number of completed credential rotations.
    pub rotations: u64,
    /// The new credentials of a rotation in progress.
    pub rotation: Option<Rotation>,
    /// Whether a rotation has started and is not yet recorded as finished on all nodes.
    pub is_rotating: bool,
}

/// The cluster record as a shared document. It has no typed content until the forest is bootstrapped.
#[derive(Clone, PartialEq)]
pub struct Secrets {
    text: Map<String, Value>,
    record: Option<Record>,
}

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ClusterDocument").field(&self.record).finish()
    }
}

impl Secrets {
    /// Returns the typed content, or `None` if the forest is not bootstrapped.
    #[must_use]
    pub fn record(&self) -> Option<&Record> {
        self.record.as_ref()
    }

    /// Returns all passwords, keys and environment values in the document, at any depth and including those under
    /// unknown keys.
    #[must_use]
    pub fn values(&self) -> Vec<Secret> {
        fn gather(value: &Value, is_secret: bool, found: &mut Vec<Secret>) {
            match value {
                // Each line of a PEM key is secret on its own.
                Value::String(text) if is_secret => {
                    found.extend(text.lines().filter(|line| !line.starts_with("-----")).map(Secret::from));
                }
                Value::Array(items) => items.iter().for_each(|item| gather(item, is_secret, found)),
                Value::Object(keys) => keys.iter().for_each(|(key, value)| {
                    gather(value, is_secret || ["password", "key", env::KEY].contains(&key.as_str()), found);
                }),
                _ => {}
            }
        }
        let mut found = Vec::new();
        self.text.iter().for_each(|(key, value)| gather(value, key == env::KEY, &mut found));
        found
    }

    /// Records the bootstrap of the forest by `node`, which also runs the first witness. `bootstrap_id` is the bootstrap
    /// id, which `node` has already persisted locally.
    ///
    /// Returns `None` if the forest is already bootstrapped.
    #[must_use]
    pub fn found(&self, node: &NodeId, founding: &str, now: Timestamp) -> Option<Self> {
        if self.record.is_some() {
            return None;
        }
        let mut text = self.text.clone();
        let sys = Credentials::generate("agent").json();
        for (key, value) in [
            ("founder", node.as_str().into()),
            ("bootstrapped_at", rfc3339(now).into()),
            ("bootstrap_id", founding.into()),
            ("witness", duty_json(Some(&Duty::new(node, 1)))),
            ("witness_epoch", 1.into()),
            ("route", Credentials::generate("route").json()),
            ("sys", sys),
        ] {
            text.insert(key.to_owned(), value);
        }
        Self::of(text).ok()
    }

    /// Records the CA, so that the forest's servers use TLS on routes from their first start.
    #[must_use]
    pub fn certified_by(&self, authority: &Authority) -> Option<Self> {
        let mut text = self.text.clone();
        text.insert("ca".to_owned(), authority.json());
        Self::of(text).ok()
    }

    /// Assigns the witness to `node` if it is unassigned or assigned to the leaving node. The leaving node's witness
    /// moves to the leave record until it has been peer-removed.
    ///
    /// Returns `None` if another node runs the witness, or if the founder has a bootstrap peer instead.
    #[must_use]
    pub fn take_witness(&self, node: &NodeId) -> Option<Self> {
        let record = self.record.as_ref().filter(|record| record.partner().is_none())?;
        let mut text = self.text.clone();
        text.shift_remove(pairing::KEY);
        if let Some(duty) = &record.witness {
            let leaving = record.leaving.clone()?;
            if leaving.node != duty.node || leaving.node == node.as_str() || leaving.witness.is_some() {
                return None;
            }
            let leaving = Leaving { witness: Some(duty.clone()), ..leaving };
            text.insert("leaving".to_owned(), leaving.json());
        }
        let epoch = self.epoch().saturating_add(1);
        text.insert("witness".to_owned(), duty_json(Some(&Duty::new(node, epoch))));
        text.insert("witness_epoch".to_owned(), epoch.into());
        Self::of(text).ok()
    }

    /// Marks the witness `name` for peer-removal. Returns `None` if it is already marked or is not the assigned
    /// witness.
    #[must_use]
    pub fn retire_witness(&self, name: &str) -> Option<Self> {
        let duty =
            self.record.as_ref()?.witness.clone().filter(|duty| duty.name == name && !duty.retiring)?;
        let mut text = self.text.clone();
        text.insert("witness".to_owned(), duty_json(Some(&Duty { retiring: true, ..duty })));
        Self::of(text).ok()
    }

    /// Clears the assignment of the witness `name`. Returns `None` if it is not the assigned witness.
    #[must_use]
    pub fn discharge_witness(&self, name: &str) -> Option<Self> {
        if self.record.as_ref()?.witness.as_ref()?.name != name {
            return None;
        }
        let mut text = self.text.clone();
        text.insert("witness".to_owned(), Value::Null);
        Self::of(text).ok()
    }

    /// Returns every witness name that these nodes may have used so far.
    pub fn witnesses<'a>(&self, nodes: impl IntoIterator<Item = &'a str>) -> impl Iterator<Item = String> {
        let epochs = self.epoch();
        let nodes = nodes.into_iter().map(str::to_owned);
        nodes.flat_map(move |node| (1..=epochs).map(move |epoch| format!("w-{node}-{epoch}")))
    }

    /// Returns the highest witness epoch used so far.
    fn epoch(&self) -> u64 {
        self.text.get("witness_epoch").and_then(Value::as_u64).unwrap_or_default()
    }

    fn of(text: Map<String, Value>) -> Result<Self, Corrupt> {
        let record = if text.get("founder").is_none_or(Value::is_null) { None } else { Some(read(&text)?) };
        Ok(Self { text, record })
    }
}

impl Document for Secrets {
    fn parse(bytes: &[u8]) -> Result<Self, Corrupt> {
        fits(bytes)?;
        // Report only the position, so that the error never contains a value from the file.
        let value = serde_json::from_slice(bytes)
            .map_err(|err| Corrupt(format!("invalid JSON at line {} column {}", err.line(), err.column())))?;
        let Value::Object(text) = value else {
            return Err(Corrupt(format!("expected a JSON object, found {}", kind(&value))));
        };
        Self::of(text)
    }

    fn render(&self) -> String {
        format!("{:#}\n", Value::Object(self.text.clone()))
    }

    fn empty() -> Self {
        Self { text: Map::new(), record: None }
    }

    fn counted(mut self, before: &Self) -> Self {
        count_on(&mut self.text, &before.text);
        self
    }

    /// Replaces the whole document with `copy` if that is newer and has the same bootstrap id, or if the document has
    /// no record. Otherwise restores only a missing CA, because a CA is never removed deliberately.
    fn recalled(&self, copy: &Self) -> Option<Self> {
        let known = copy.record()?;
        let is_lost = match self.record() {
            None => true,
            Some(record) if record.founding != known.founding => false,
            Some(_) => match (Revision::of(&self.text), Revision::of(&copy.text)) {
                (Some(own), Some(known)) => own.is_before(&known),
                (own, known) => own.is_none() && known.is_some(),
            },
        };
        match &known.authority {
            _ if is_lost => Some(copy.clone()),
            Some(authority)
                if self.record()?.founding == known.founding && self.record()?.authority.is_none() =>
            {
                self.certified_by(authority)
            }
            _ => None,
        }
    }
}

fn duty_json(duty: Option<&Duty>) -> Value {
    duty.map_or(Value::Null, |Duty { node, name, epoch, retiring }| {
        let mut json = json!({"node": node, "name": name, "epoch": epoch});
        if *retiring {
            json["retiring"] = true.into();
        }
        json
    })
}

fn read(text: &Map<String, Value>) -> Result<Record, Corrupt> {
    let witness = match text.get("witness") {
        None | Some(Value::Null) => None,
        Some(duty) => Some(read_duty(duty)?),
    };
    let (rotations, rotation, is_rotating) = rotation::read(text)?;
    let joining = turns::read(text)?;
    Ok(Record {
        rotations,
        rotation,
        is_rotating,
        founder: word(text.get("founder"), "founder")?,
        founding: word(text.get("bootstrap_id"), "bootstrap_id")?,
        founded_at: text.get("bootstrapped_at").and_then(|time| time.as_str()?.parse().ok()),
        is_pairing: pairing::read(text),
        witness,
        joining,
        leaving: match text.get("leaving") {
            None | Some(Value::Null) => None,
            Some(leaving) => Some(Leaving::read(leaving)?),
        },
        route: credentials(text.get("route"), "route")?,
        authority: read_authority(text.get("ca"), "ca")?,
        sys: credentials(text.get("sys"), "sys")?,
    })
}

fn read_duty(value: &Value) -> Result<Duty, Corrupt> {
    let epoch = value.get("epoch").and_then(Value::as_u64);
    Ok(Duty {
        node: word(value.get("node"), "witness.node")?,
        name: word(value.get("name"), "witness.name")?,
        epoch: epoch.ok_or_else(|| Corrupt("witness.epoch must be a non-negative integer".to_owned()))?,
        retiring: value.get("retiring").and_then(Value::as_bool).unwrap_or_default(),
    })
}

fn credentials(value: Option<&Value>, place: &str) -> Result<Credentials, Corrupt> {
    let part = |key: &str| word(value.and_then(|value| value.get(key)), &format!("{place}.{key}"));
    Ok(Credentials { user: part("user")?, password: Secret::from(part("password")?) })
}

/// Parses an optional CA. `key_path` is its path in error messages.
fn read_authority(value: Option<&Value>, place: &str) -> Result<Option<Authority>, Corrupt> {
    let Some(value) = value.filter(|value| !value.is_null()) else { return Ok(None) };
    let part = |key: &str| {
        let text = value.get(key).and_then(Value::as_str).filter(|text| text.starts_with("-----BEGIN "));
        text.ok_or_else(|| Corrupt(format!("{place}.{key} must be a PEM string")))
    };
    Ok(Some(Authority { certificate: part("certificate")?.to_owned(), key: part("key")?.into() }))
}

/// Parses a non-empty string that needs no escaping in a URL or a configuration file.
fn word(value: Option<&Value>, place: &str) -> Result<String, Corrupt> {
    let text = value.and_then(Value::as_str);
    let safe = |text: &&str| !text.is_empty() && text.bytes().all(|byte| URL_SAFE.contains(&byte));
    text.filter(safe)
        .map(str::to_owned)
        .ok_or_else(|| Corrupt(format!("{place} must be a non-empty string of letters, digits, - and _")))
}

#[cfg(test)]
mod tests;
