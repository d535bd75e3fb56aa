//! The signed document, `secrets/<forest_id>.signed.json`: everything about a forest that only an operator may decide.
//! The share carries it, but a client of the share cannot change it. The module is pure.
//!
//! ```text
//!   ForestDocument ──sign──► SignedForestDocument ──verify──► TrustedDocument ──content──► ForestDocument
//!                            (any file on the share)
//! ```
//!
//! The content of a file is available only through [`SignedForestDocument::verify`]. It accepts a document that a pinned
//! key has signed, that names this forest and this instance of it, and that is not older than one accepted before. The
//! signature covers the compact JSON form of the `document` key, with the keys of every object sorted.

mod key;
mod membership;
mod operation;
mod users;
mod view_token;

use std::collections::BTreeMap;
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::agent_yaml::OperatorSection;
use crate::ca::SuppliedCertificate;
use crate::cluster_record::{self, ForestCredentials, NatsUserName, RECORD_DIR};
use crate::engine_files::EngineFiles;
use crate::id::ForestId;
use crate::reason::Reason;
use crate::registry::{CorruptDocumentError, SharedDocument, SharedDocumentPaths};
use crate::secret::Secret;
use crate::server_config::ServerConfigRollout;
use crate::spec::ForestSpec;

pub use key::{InvalidOperatorKey, OperatorKey, OperatorPublicKey};
pub use membership::{ForestLifecycleStatus, Member, MemberState, Membership};
pub use operation::{OperationOutcome, OperationRecord};
pub use users::UserCredentials;
pub use view_token::ViewTokenAudience;

/// Precedes the signed bytes, so that a signature that the key made for another purpose is not valid here.
const SIGNATURE_CONTEXT: &str = "forest signed document 1\n";
/// The only keys of a file's root object. No signature covers any other, so a client of the share could use one to make
/// the copies that readers keep too large or too deeply nested to read back, and then replay an older document.
const FILE_KEYS: [&str; 3] = ["signer", "signature", "document"];

/// Returns the paths of a forest's signed document, relative to the registry's directory.
#[must_use]
pub fn document_paths(forest: &ForestId) -> SharedDocumentPaths {
    SharedDocumentPaths::new(&format!("{RECORD_DIR}/{forest}.signed.json"))
}

/// Returns a random value for [`ForestDocument::instance`].
#[must_use]
pub fn generate_instance() -> String {
    format!("{:016x}", rand::random::<u64>())
}

/// What a reader requires of a signed document. A node takes it from the `operator` section of agent.yaml.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperatorPins {
    /// The keys that may sign the document.
    pub keys: Vec<OperatorPublicKey>,
    /// The instance that the document must name, or `None` for that of the first accepted document.
    pub instance: Option<String>,
    /// The lowest acceptable counter. It protects a reader that has accepted no document yet against a replay.
    pub min_counter: u64,
}

impl OperatorPins {
    /// Returns the pins as the `operator` section of agent.yaml.
    #[must_use]
    pub fn to_section(&self) -> OperatorSection {
        OperatorSection {
            keys: self.keys.iter().map(ToString::to_string).collect(),
            instance: self.instance.clone(),
            min_counter: (self.min_counter > 1).then_some(self.min_counter),
        }
    }
}

/// Identifies one version of a forest's signed document.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SignedDocumentVersion {
    /// Distinguishes the forest from any other of the same name.
    pub instance: String,
    /// The document's counter, which increases with every change.
    pub counter: u64,
}

/// The content of a signed document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForestDocument {
    /// The name of the forest.
    pub forest: ForestId,
    /// Distinguishes the forest from any other of the same name. The recovery from a lost key replaces it, which voids
    /// all earlier documents.
    pub instance: String,
    /// The number of this version, from 1.
    pub counter: u64,
    /// The keys that the forest's nodes should pin.
    pub operators: Vec<OperatorPublicKey>,
    /// The passwords, the CA, and any rotation of them.
    pub credentials: ForestCredentials,
    /// The desired state of the forest.
    pub spec: ForestSpec,
    /// The members, or `None` for a forest that was set up by hand, whose members are the nodes that have registered.
    pub membership: Option<Membership>,
    /// The records of the unfinished and the most recent operations, the oldest first.
    pub operations: Vec<OperationRecord>,
    /// The secrets of the spec's server options, and the nodes that are trying other options.
    pub server_rollout: ServerConfigRollout,
    /// The public credentials of exactly the users in the spec.
    pub user_credentials: BTreeMap<NatsUserName, UserCredentials>,
    /// The contents of the files that `clients.certificate` of the spec names.
    pub supplied_certificate: Option<SuppliedCertificate>,
    /// The environment variables of the engines, by name. An empty value marks a variable that the operator has unset,
    /// so that a node whose agent.yaml still lists it starts its engine without it, instead of waiting for a value.
    pub env: BTreeMap<String, Secret>,
    /// The files with which NimsForest starts.
    pub engine_files: EngineFiles,
    /// What morpheus has deployed, by section: for example the digests of the binaries and the SSH inventory. Agents do
    /// not read it, so morpheus defines the format of each section.
    pub deployment: BTreeMap<String, Value>,
    /// The keys that this version does not know. They are signed again unchanged.
    unknown_keys: Map<String, Value>,
}

impl ForestDocument {
    /// Creates the first document of a forest, without users or variables.
    #[must_use]
    pub fn new(
        forest: ForestId,
        instance: String,
        operator: OperatorPublicKey,
        credentials: ForestCredentials,
    ) -> Self {
        Self {
            spec: ForestSpec::new(forest.clone()),
            forest,
            instance,
            counter: 1,
            membership: None,
            operations: Vec::new(),
            operators: vec![operator],
            credentials,
            user_credentials: BTreeMap::new(),
            supplied_certificate: None,
            env: BTreeMap::new(),
            engine_files: EngineFiles::default(),
            server_rollout: ServerConfigRollout::default(),
            deployment: BTreeMap::new(),
            unknown_keys: Map::new(),
        }
    }

    /// Returns the pins that admit this document and its successors.
    #[must_use]
    pub fn pins(&self) -> OperatorPins {
        OperatorPins {
            keys: self.operators.clone(),
            instance: Some(self.instance.clone()),
            min_counter: self.counter,
        }
    }

    /// Returns the document's instance and counter.
    #[must_use]
    pub fn version(&self) -> SignedDocumentVersion {
        SignedDocumentVersion { instance: self.instance.clone(), counter: self.counter }
    }

    /// Returns the variables that the operator has set for the engines, and has not unset.
    pub fn engine_variables(&self) -> impl Iterator<Item = (&String, &Secret)> {
        self.env.iter().filter(|(_, value)| !value.expose().is_empty())
    }

    /// Returns whether `name` is one of the [engines' variables](Self::engine_variables).
    #[must_use]
    pub fn has_engine_variable(&self, name: &str) -> bool {
        self.engine_variables().any(|(other, _)| other == name)
    }

    /// Returns the secrets of the server options and the engines' variables. If a name is in both, the engines' value
    /// wins, because `morpheus env` stores the value for the next rollout there.
    #[must_use]
    pub fn variables(&self) -> BTreeMap<&str, &Secret> {
        let all = self.server_rollout.secrets().chain(self.engine_variables());
        all.map(|(name, value)| (name.as_str(), value)).collect()
    }

    /// Returns all passwords, private keys and values of variables.
    #[must_use]
    pub fn secret_values(&self) -> Vec<Secret> {
        let mut secrets = cluster_record::secret_values(&self.to_json());
        secrets.extend(self.server_rollout.secrets().map(|(_, value)| value.clone()));
        secrets
    }

    /// Signs the document.
    ///
    /// # Errors
    /// Fails if readers could not parse the result, for example because two users have the same key.
    pub fn sign(&self, key: &OperatorKey) -> Result<TrustedDocument, DocumentRejection> {
        let document = Value::Object(self.to_json());
        let signature = key.sign(&signed_bytes(&document)).ok_or(DocumentRejection::NotSigned)?;
        let json = [
            ("signer", key.public_key().to_string().into()),
            ("signature", const_hex::encode(signature).into()),
            ("document", document),
        ];
        let json = json.into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
        TrustedDocument::from_own_copy(SignedForestDocument(json))
    }

    fn to_json(&self) -> Map<String, Value> {
        let env: BTreeMap<_, _> = self.env.iter().map(|(name, value)| (name, value.expose())).collect();
        let known = [
            ("forest", json!(self.forest)),
            ("instance", json!(self.instance)),
            ("counter", json!(self.counter)),
            ("deployment", json!(self.deployment)),
            ("operators", self.operators.iter().map(ToString::to_string).collect()),
            ("credentials", self.credentials.to_json()),
            ("spec", json!(self.spec)),
            ("membership", json!(self.membership)),
            ("operations", json!(self.operations)),
            ("server_rollout", json!(self.server_rollout)),
            ("user_credentials", json!(self.user_credentials)),
            ("supplied_certificate", json!(self.supplied_certificate)),
            ("env", json!(env)),
            ("engine_files", json!(self.engine_files)),
        ];
        known
            .into_iter()
            .map(|(key, value)| (key.to_owned(), value))
            .chain(self.unknown_keys.clone())
            .collect()
    }

    fn from_json(json: &Value) -> Option<Self> {
        let mut json = json.as_object()?.clone();
        let mut take = |key: &str| json.shift_remove(key);
        let operator = |key: &Value| key.as_str()?.parse::<OperatorPublicKey>().ok();
        let variable = |(name, value): (&String, &Value)| Some((name.clone(), Secret::from(value.as_str()?)));
        Some(Self {
            forest: take("forest")?.as_str()?.parse().ok()?,
            instance: take("instance")?.as_str()?.to_owned(),
            counter: take("counter")?.as_u64()?,
            deployment: serde_json::from_value(take("deployment")?).ok()?,
            operators: take("operators")?.as_array()?.iter().map(operator).collect::<Option<_>>()?,
            credentials: ForestCredentials::from_json(take("credentials")?.as_object()?).ok()?,
            spec: serde_json::from_value(take("spec")?).ok()?,
            membership: serde_json::from_value(take("membership").unwrap_or_default()).ok()?,
            operations: serde_json::from_value(take("operations").unwrap_or(json!([]))).ok()?,
            user_credentials: serde_json::from_value(take("user_credentials")?).ok()?,
            supplied_certificate: serde_json::from_value(take("supplied_certificate").unwrap_or_default())
                .ok()?,
            server_rollout: serde_json::from_value(take("server_rollout")?).ok()?,
            env: take("env")?.as_object()?.iter().map(variable).collect::<Option<_>>()?,
            engine_files: serde_json::from_value(take("engine_files").unwrap_or(json!({}))).ok()?,
            unknown_keys: json,
        })
        .filter(Self::has_valid_users)
    }
}

fn signed_bytes(document: &Value) -> Vec<u8> {
    let mut document = document.clone();
    document.sort_all_objects();
    format!("{SIGNATURE_CONTEXT}{document}").into_bytes()
}

/// The reason why a file is not accepted as a forest's signed document. It contains no text that an attacker chose.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DocumentRejection {
    /// The file does not exist.
    #[error("it does not exist")]
    Missing,
    /// The file cannot be read, or its content is not that of a signed document.
    #[error("it is damaged or unreadable")]
    Unreadable,
    /// The signature is missing or does not match the content.
    #[error("it has no valid signature")]
    NotSigned,
    /// The signer is not among the pinned keys.
    #[error("it names the signer {0}, which is not a trusted operator key")]
    UnknownSigner(OperatorPublicKey),
    /// The document was signed for another forest, or for another instance of this one.
    #[error("it was signed for another forest, or for another instance of this one")]
    OtherForest,
    /// The document is older than required, or differs from the accepted one with the same counter.
    #[error("its version {found} cannot replace version {known}")]
    Outdated {
        /// The counter of the rejected document.
        found: u64,
        /// The highest counter that the reader knows.
        known: u64,
    },
}

impl DocumentRejection {
    /// Returns the stable reason code.
    #[must_use]
    pub fn reason(&self) -> Reason {
        match self {
            Self::Missing => Reason::DocumentMissing,
            Self::Unreadable | Self::NotSigned | Self::UnknownSigner(_) => Reason::UnsignedChange,
            Self::OtherForest => Reason::DocumentForeign,
            Self::Outdated { .. } => Reason::DocumentOutdated,
        }
    }
}

/// A file that claims to be a signed document. Nothing about it is verified.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SignedForestDocument(Map<String, Value>);

impl fmt::Debug for SignedForestDocument {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SignedForestDocument").field(&self.signer()).finish()
    }
}

impl SignedForestDocument {
    /// Returns the key that the file names as its signer.
    #[must_use]
    pub fn signer(&self) -> Option<OperatorPublicKey> {
        self.0.get("signer")?.as_str()?.parse().ok()
    }

    /// Verifies the file as the document of `forest`. `accepted` is the newest document that the reader has accepted so
    /// far. It is disregarded if `pins` name another instance.
    ///
    /// # Errors
    /// Returns the reason why the file must be ignored.
    pub fn verify(
        &self,
        forest: &ForestId,
        pins: &OperatorPins,
        accepted: Option<&TrustedDocument>,
    ) -> Result<TrustedDocument, DocumentRejection> {
        let signer = self.signer().ok_or(DocumentRejection::NotSigned)?;
        if !pins.keys.contains(&signer) {
            return Err(DocumentRejection::UnknownSigner(signer));
        }
        if self.0.keys().any(|key| !FILE_KEYS.contains(&key.as_str())) {
            return Err(DocumentRejection::NotSigned);
        }
        // Nodes read the same file many times, and its signature was checked when it was first accepted.
        if accepted.is_none_or(|accepted| accepted.file != *self) && !self.is_signed_by(&signer) {
            return Err(DocumentRejection::NotSigned);
        }
        let document = TrustedDocument::from_own_copy(self.clone())?;
        let content = &document.content;
        let accepted = accepted.map(TrustedDocument::content);
        let instance = pins.instance.as_ref().or(accepted.map(|accepted| &accepted.instance));
        if content.forest != *forest || instance.is_some_and(|instance| *instance != content.instance) {
            return Err(DocumentRejection::OtherForest);
        }
        let replaced =
            accepted.filter(|accepted| accepted.instance == content.instance && *accepted != content);
        let known = replaced.map_or(0, |replaced| replaced.counter);
        if content.counter <= known || content.counter < pins.min_counter {
            return Err(DocumentRejection::Outdated {
                found: content.counter,
                known: known.max(pins.min_counter),
            });
        }
        Ok(document)
    }

    fn is_signed_by(&self, signer: &OperatorPublicKey) -> bool {
        let signature = self.0.get("signature").and_then(|hex| const_hex::decode(hex.as_str()?).ok());
        let signed = self.0.get("document").zip(signature);
        signed.is_some_and(|(document, signature)| signer.has_signed(&signed_bytes(document), &signature))
    }
}

impl SharedDocument for SignedForestDocument {
    fn parse(bytes: &[u8]) -> Result<Self, CorruptDocumentError> {
        cluster_record::parse_object(bytes).map(Self)
    }

    fn render(&self) -> String {
        format!("{:#}\n", Value::Object(self.0.clone()))
    }

    fn empty() -> Self {
        Self(Map::new())
    }

    /// The signed counter takes the place of a revision.
    fn with_next_revision(self, _: &Self) -> Self {
        self
    }

    fn repaired_from(&self, _: &Self) -> Option<Self> {
        None
    }
}

/// A signed document that was verified, or that this process signed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrustedDocument {
    file: SignedForestDocument,
    content: ForestDocument,
}

impl TrustedDocument {
    /// Reads a file without verifying it. Use this only for a copy that was verified before it was stored where no
    /// other machine can write.
    ///
    /// # Errors
    /// Fails if the content is invalid.
    pub fn from_own_copy(file: SignedForestDocument) -> Result<Self, DocumentRejection> {
        let content = file.0.get("document").and_then(ForestDocument::from_json);
        Ok(Self { content: content.ok_or(DocumentRejection::Unreadable)?, file })
    }

    /// Returns the document as it is stored.
    #[must_use]
    pub fn file(&self) -> &SignedForestDocument {
        &self.file
    }

    /// Returns the document's content.
    #[must_use]
    pub fn content(&self) -> &ForestDocument {
        &self.content
    }
}

#[cfg(test)]
mod tests;
