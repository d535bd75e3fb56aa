//! `secrets/<forest_id>.json`: who founded a forest, who keeps its witness, and the credentials by which its
//! servers know each other. A document like the registry, changed by the same algorithm under the same lease.
//!
//! Unknown keys are kept. Nothing here shows a password: not `Debug`, not an error. [`Leaving`] has what is recorded
//! while a node goes for good, [`Turn`] what while nodes come, [`rotation`] what while credentials are replaced;
//! [`Clients`] who may connect from outside.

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

/// The directory of the secrets, beside the registry.
pub const DIR: &str = "secrets";

/// The files of a forest's secrets, relative to the registry's directory.
#[must_use]
pub fn files(forest: &ForestId) -> Files {
    Files::of(&format!("{DIR}/{forest}.json"))
}

/// A user with its password.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Credentials {
    /// The user.
    pub user: String,
    /// The password.
    pub password: Secret,
}

impl Credentials {
    /// `user` with a new password.
    #[must_use]
    pub fn generate(user: &str) -> Self {
        Self { user: user.to_owned(), password: Secret::generate() }
    }

    fn json(&self) -> Value {
        json!({"user": self.user, "password": self.password.expose()})
    }
}

/// Who keeps the witness, and under which name it runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Duty {
    /// The node whose agent keeps it.
    pub node: String,
    /// Its server_name.
    pub name: String,
    /// Counts the witnesses of the forest; never used twice.
    pub epoch: u64,
    /// It has been in the group, and may be taken out from now on: where it is not counted it is out, and never comes
    /// back under this name.
    pub retiring: bool,
}

impl Duty {
    fn new(node: &NodeId, epoch: u64) -> Self {
        Self { node: node.to_string(), name: format!("w-{node}-{epoch}"), epoch, retiring: false }
    }
}

/// Everything of a founding, in typed form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The node that founded the forest.
    pub founder: String,
    /// Tells this founding from any other of a forest of the same name.
    pub founding: String,
    /// When, by the founder's clock.
    pub founded_at: Option<Timestamp>,
    /// The group is still to be made, by the founder and a second node: see [`Self::partner`].
    pub is_pairing: bool,
    /// Who keeps the witness; `None`: there are real nodes enough.
    pub witness: Option<Duty>,
    /// The nodes whose turn it is to join the group on an empty store, or to be replaced; the first for longest.
    pub joining: Vec<Turn>,
    /// The node that goes for good; one at a time.
    pub leaving: Option<Leaving>,
    /// The witness of this name may begin on an empty store without a leader: it stands in for a server that is dead.
    pub stand_in: Option<String>,
    /// How servers of the forest know each other.
    pub route: Credentials,
    /// Who makes the certificates by which they do, too; `None`: what they tell each other is not encrypted.
    pub authority: Option<Authority>,
    /// The user of the system account.
    pub sys: Credentials,
    /// How often both were replaced.
    pub rotations: u64,
    /// Those that are to replace them.
    pub rotation: Option<Rotation>,
    /// A rotation is recorded, and not yet that all nodes are through it.
    pub is_rotating: bool,
}

/// The document: empty before the founding.
#[derive(Clone, PartialEq)]
pub struct Secrets {
    text: Map<String, Value>,
    record: Option<Record>,
}

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Secrets").field(&self.record).finish()
    }
}

impl Secrets {
    /// What was recorded; `None`: the forest is not founded.
    #[must_use]
    pub fn record(&self) -> Option<&Record> {
        self.record.as_ref()
    }

    /// Every value in it that opens something, wherever it stands and whoever wrote it: passwords, keys, variables.
    #[must_use]
    pub fn values(&self) -> Vec<Secret> {
        fn gather(value: &Value, is_secret: bool, found: &mut Vec<Secret>) {
            match value {
                // Of a key as PEM each line tells something.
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

    /// The founding of a forest by `node`, which keeps the first witness too; `None` where it is founded already.
    /// `founding` is the mark that `node` has kept for itself before.
    #[must_use]
    pub fn found(&self, node: &NodeId, founding: &str, now: Timestamp) -> Option<Self> {
        if self.record.is_some() {
            return None;
        }
        let mut text = self.text.clone();
        let sys = Credentials::generate("agent").json();
        for (key, value) in [
            ("founder", node.as_str().into()),
            ("founded_at", rfc3339(now).into()),
            ("founding", founding.into()),
            ("witness", duty_json(Some(&Duty::new(node, 1)))),
            ("witness_epoch", 1.into()),
            ("route", Credentials::generate("route").json()),
            ("sys", sys),
        ] {
            text.insert(key.to_owned(), value);
        }
        Self::of(text).ok()
    }

    /// The forest's servers encrypt what they tell each other, from their first start on.
    #[must_use]
    pub fn certified_by(&self, authority: &Authority) -> Option<Self> {
        let mut text = self.text.clone();
        text.insert("authority".to_owned(), authority.json());
        Self::of(text).ok()
    }

    /// `node` takes the duty of a witness that nobody has, or that the node has which leaves: whose witness then
    /// stands in the record of its leaving, until it is out of the group. `None` where somebody has it, or the founder
    /// has a partner in its place.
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

    /// The witness `name` may be taken out of the group; `None` where that is recorded, or it is not the recorded one.
    #[must_use]
    pub fn retire_witness(&self, name: &str) -> Option<Self> {
        let duty =
            self.record.as_ref()?.witness.clone().filter(|duty| duty.name == name && !duty.retiring)?;
        let mut text = self.text.clone();
        text.insert("witness".to_owned(), duty_json(Some(&Duty { retiring: true, ..duty })));
        Self::of(text).ok()
    }

    /// The witness `name` is no more; `None` where it is not the recorded one.
    #[must_use]
    pub fn discharge_witness(&self, name: &str) -> Option<Self> {
        if self.record.as_ref()?.witness.as_ref()?.name != name {
            return None;
        }
        let mut text = self.text.clone();
        text.insert("witness".to_owned(), Value::Null);
        Self::of(text).ok()
    }

    /// The names of all witnesses that these nodes may have kept so far.
    pub fn witnesses<'a>(&self, nodes: impl IntoIterator<Item = &'a str>) -> impl Iterator<Item = String> {
        let epochs = self.epoch();
        let nodes = nodes.into_iter().map(str::to_owned);
        nodes.flat_map(move |node| (1..=epochs).map(move |epoch| format!("w-{node}-{epoch}")))
    }

    /// The highest epoch that a witness has had.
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
        // serde_json's errors name a position and what was expected there, never a value of the text.
        let value = serde_json::from_slice(bytes)
            .map_err(|err| Corrupt(format!("not JSON: line {} column {}", err.line(), err.column())))?;
        let Value::Object(text) = value else {
            return Err(Corrupt(format!("the file holds {} where an object is due", kind(&value))));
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

    /// A newer copy of the same founding takes the place of the whole. An authority is never given up: where it is missing,
    /// it was lost.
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
        founding: word(text.get("founding"), "founding")?,
        founded_at: text.get("founded_at").and_then(|time| time.as_str()?.parse().ok()),
        is_pairing: pairing::read(text),
        witness,
        joining,
        leaving: match text.get("leaving") {
            None | Some(Value::Null) => None,
            Some(leaving) => Some(Leaving::read(leaving)?),
        },
        stand_in: match text.get("stand_in") {
            None | Some(Value::Null) => None,
            name => Some(word(name, "stand_in")?),
        },
        route: credentials(text.get("route"), "route")?,
        authority: read_authority(text.get("authority"), "authority")?,
        sys: credentials(text.get("sys"), "sys")?,
    })
}

fn read_duty(value: &Value) -> Result<Duty, Corrupt> {
    let epoch = value.get("epoch").and_then(Value::as_u64);
    Ok(Duty {
        node: word(value.get("node"), "witness.node")?,
        name: word(value.get("name"), "witness.name")?,
        epoch: epoch.ok_or_else(|| Corrupt("witness.epoch is not a whole number".to_owned()))?,
        retiring: value.get("retiring").and_then(Value::as_bool).unwrap_or_default(),
    })
}

fn credentials(value: Option<&Value>, place: &str) -> Result<Credentials, Corrupt> {
    let part = |key: &str| word(value.and_then(|value| value.get(key)), &format!("{place}.{key}"));
    Ok(Credentials { user: part("user")?, password: Secret::from(part("password")?) })
}

/// The authority that stands at `place`, if any does.
fn read_authority(value: Option<&Value>, place: &str) -> Result<Option<Authority>, Corrupt> {
    let Some(value) = value.filter(|value| !value.is_null()) else { return Ok(None) };
    let part = |key: &str| {
        let text = value.get(key).and_then(Value::as_str).filter(|text| text.starts_with("-----BEGIN "));
        text.ok_or_else(|| Corrupt(format!("{place}.{key} is not a text in PEM")))
    };
    Ok(Some(Authority { certificate: part("certificate")?.to_owned(), key: part("key")?.into() }))
}

/// A value that can stand in a URL and in a configuration as it is.
fn word(value: Option<&Value>, place: &str) -> Result<String, Corrupt> {
    let text = value.and_then(Value::as_str);
    let safe = |text: &&str| !text.is_empty() && text.bytes().all(|byte| URL_SAFE.contains(&byte));
    text.filter(safe)
        .map(str::to_owned)
        .ok_or_else(|| Corrupt(format!("{place} is not a word of letters, digits, - and _")))
}

#[cfg(test)]
mod tests;
