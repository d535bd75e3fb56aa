//! The signed document, `secrets/<forest_id>.signed.json`: everything about a forest that only an operator may decide.
//! The share carries it, but a client of the share can neither change it nor read its secrets, unless the forest is
//! open. The module does no I/O.
//!
//! ```text
//!   ForestDocument ──sign──► SignedForestDocument ──verify──► TrustedDocument ──unseal, content──► ForestDocument
//!                            (any file on the share)
//! ```
//!
//! `TrustedDocument::from_own_copy` checks no signature, so a file from another machine may be trusted only after
//! [`SignedForestDocument::verify`]. That accepts a document that a pinned key has signed, that names this forest and
//! this instance of it, and that has a higher counter and all the revocations of one accepted before. The signature
//! covers the compact JSON form of the `document` key, with the keys of every object sorted.
//!
//! The format version is inside `document`, so that a client of the share cannot lock the operator out by claiming a later
//! format. Every format must therefore be signed in this way.

mod acknowledgements;
mod acme;
mod admission;
mod backup;
mod dropped_secrets;
mod engine_variable;
mod file_history;
mod load_balancer;
mod membership;
mod operation;
mod retired_keys;
mod retired_passwords;
mod sealing;
mod server_rollout;
mod share;
mod size;
mod statement;
mod summary;
mod users;
mod view_token;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use forest_basics::format_version;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_shared_file::content::parse_object;
use forest_shared_file::{CorruptFileError, SharedFile, SharedFilePaths};
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value, json};

use crate::backup_location::BucketCredentials;
use crate::keys::ca::{RootCa, SuppliedCertificate};
use crate::keys::{OperatorKey, OperatorPublicKey};
use crate::nats::names::NatsUserName;
use crate::spec::engine_files::EngineFiles;
use crate::spec::{ForestSpec, NotifyUrls};

pub use acknowledgements::AcknowledgedLoss;
pub use admission::{AdmissionError, FormerMember};
pub use engine_variable::EngineVariable;
pub use file_history::{EarlierDeployment, FileHistory};
pub use load_balancer::{BalancerCheck, LOAD_BALANCER_SECTION, SignedLoadBalancer};
pub use membership::{ForestLifecycleStatus, Member, MemberState, Membership};
pub use operation::{ClosedPorts, OperationOutcome, OperationRecord, UnfinishedRestore};
pub use retired_passwords::RetiredPassword;
pub use server_rollout::ServerConfigRollout;
pub use share::ShareLocation;
pub use statement::{InvalidSignature, StatementAuthor, StatementKey, StatementKind, StatementSignature};
pub use summary::DocumentSummary;
pub use users::{ExternalClientSettings, ExternalNatsUser, UserCredentials};
pub use view_token::ViewTokenAudience;

/// The directory of the cluster records and the signed documents, next to the registry.
pub const RECORD_DIR: &str = "secrets";
/// Precedes the signed bytes, so that a signature that the key made for another purpose is not valid here.
const SIGNATURE_CONTEXT: &str = "forest signed document 1\n";
/// The only keys of a file's root object. No signature covers any other, so a client of the share could use one to make
/// the copies that readers keep too large or too deeply nested to read back, and then replay an older document.
const FILE_KEYS: [&str; 3] = ["signer", "signature", "document"];
/// The format of a document that requires the tunnel. A morpheus that does not know it would close the tunnel's port.
const TUNNEL_FORMAT: u64 = 2;

/// Returns the paths of a forest's signed document, relative to the registry's directory.
#[must_use]
pub fn document_paths(forest: &ForestId) -> SharedFilePaths {
    SharedFilePaths::new(&format!("{RECORD_DIR}/{forest}.signed.json"))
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
    /// The instance with which the forest began. Nodes sign their statements for it, so those outlast a recovery.
    pub first_instance: String,
    /// The number of this version, from 1.
    pub counter: u64,
    /// The keys that the forest's nodes should pin.
    pub operators: Vec<OperatorPublicKey>,
    /// The keys that have been removed from `operators`. An outdated spec file must not make morpheus trust them.
    pub former_operators: Vec<OperatorPublicKey>,
    /// The signing key of an open forest, with which nodes admit themselves. Every client of the share can read it.
    pub open_key: Option<OperatorKey>,
    former_members: Vec<FormerMember>,
    /// The first member, or until it has a key the node that was admitted first. It is unset when that key is retired.
    founder: Option<NodeId>,
    acknowledged: BTreeMap<String, u64>,
    /// The root CA, with which external clients verify the servers.
    pub root: RootCa,
    /// A root that external clients are being given ahead of a rotation.
    pub next_root: Option<RootCa>,
    /// The desired state of the forest.
    pub spec: ForestSpec,
    /// The accounts that the spec once had. The servers keep them without users, because a server that loses an account
    /// fails its health check while that has streams, and cannot get it back by a reload (measured with 2.15.1).
    /// A new account is listed here too, until every server has loaded it and it enters the spec.
    pub retired_accounts: BTreeSet<String>,
    /// The members with their keys, and the status of the forest.
    pub membership: Membership,
    /// The location of the built-in share, or `None` if the share is external.
    pub share: Option<ShareLocation>,
    /// Whether NimsForest's routes must go through the tunnel. It is set for a new forest, and for an existing one once
    /// all of its nodes have shaken hands.
    pub requires_tunnel: bool,
    /// The records of the unfinished and the most recent operations, the oldest first.
    pub operations: Vec<OperationRecord>,
    /// The secrets of the spec's server options, and the nodes that are trying other options.
    pub server_rollout: ServerConfigRollout,
    /// The public credentials of exactly the users in the spec.
    pub user_credentials: BTreeMap<NatsUserName, UserCredentials>,
    /// The last passwords that were replaced or removed, the newest first.
    pub retired_passwords: Vec<RetiredPassword>,
    /// The fingerprints of all ssh keys and NKeys that were removed.
    pub retired_keys: BTreeSet<String>,
    /// The contents of the files that `clients.certificate` of the spec names.
    pub supplied_certificate: Option<SuppliedCertificate>,
    acme_account_key: Option<Secret>,
    /// The values of the variables that `backup.access_key_id` and `backup.secret_access_key` of the spec name.
    pub bucket_credentials: Option<BucketCredentials>,
    /// The values of the variables that the spec's `notify` section names.
    pub notify_variables: BTreeMap<String, Secret>,
    /// The environment variables of the engines, by name.
    pub env: BTreeMap<String, EngineVariable>,
    /// The files with which NimsForest starts.
    pub engine_files: EngineFiles,
    /// The files with which it has started before.
    pub file_history: FileHistory,
    /// The names of the secrets that the forest no longer has, each with the number of the first node that never had it.
    pub dropped_secrets: BTreeMap<String, u64>,
    /// What morpheus has deployed, by section: for example the digests of the binaries and the SSH inventory. morpheus
    /// defines the format of each section. Agents read only the [hosts](crate::diagnosis::node_hosts), which they display,
    /// and the [load balancer](Self::load_balancer).
    pub deployment: BTreeMap<String, Value>,
    /// The keys that this version does not know. They are signed again unchanged.
    unknown_keys: Map<String, Value>,
    is_sealed: bool,
}

impl ForestDocument {
    /// Creates the first document of a forest, without members, users or variables.
    #[must_use]
    pub fn new(forest: ForestId, instance: String, operator: OperatorPublicKey, root: RootCa) -> Self {
        Self {
            spec: ForestSpec::new(forest.clone()),
            forest,
            first_instance: instance.clone(),
            instance,
            counter: 1,
            membership: Membership::default(),
            share: None,
            requires_tunnel: false,
            operations: Vec::new(),
            operators: vec![operator],
            former_operators: Vec::new(),
            retired_accounts: BTreeSet::new(),
            open_key: None,
            former_members: Vec::new(),
            founder: None,
            acknowledged: BTreeMap::new(),
            root,
            next_root: None,
            user_credentials: BTreeMap::new(),
            retired_passwords: Vec::new(),
            retired_keys: BTreeSet::new(),
            supplied_certificate: None,
            acme_account_key: None,
            bucket_credentials: None,
            notify_variables: BTreeMap::new(),
            env: BTreeMap::new(),
            engine_files: EngineFiles::default(),
            file_history: FileHistory::default(),
            server_rollout: ServerConfigRollout::default(),
            dropped_secrets: BTreeMap::new(),
            deployment: BTreeMap::new(),
            unknown_keys: Map::new(),
            is_sealed: false,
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
        self.env.iter().filter_map(|(name, variable)| Some((name, variable.value()?)))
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

    /// Returns the URLs of the spec's `notify` section, or `None` if it has none or the document is sealed.
    #[must_use]
    pub fn notify_urls(&self) -> Option<NotifyUrls> {
        self.spec.notify.resolve(&self.notify_variables)
    }

    /// Returns the values of variables and the lines of private keys, as far as they are unsealed.
    #[must_use]
    pub fn secret_values(&self) -> Vec<Secret> {
        let variables = self.engine_variables().chain(self.server_rollout.secrets()).map(|(_, value)| value);
        let keys = self
            .roots()
            .filter_map(|root| root.key.as_ref())
            .chain(self.supplied_certificate.iter().map(|certificate| &certificate.key))
            .chain(&self.acme_account_key)
            .chain(self.bucket_credentials.iter().map(|credentials| &credentials.secret_access_key))
            .chain(self.notify_variables.values())
            .chain(self.open_key.iter().map(OperatorKey::seed));
        let lines = variables.chain(keys).flat_map(|secret| secret.expose().lines());
        lines.filter(|line| !line.starts_with("-----")).map(Secret::from).collect()
    }

    /// Seals the secrets to the current members and operators, and signs the document.
    ///
    /// # Errors
    /// Fails if the document is still sealed, because its secrets would be lost, or if readers could not parse the result,
    /// for example because two users have the same key.
    pub fn sign(&self, key: &OperatorKey) -> Result<TrustedDocument, DocumentRejection> {
        if self.is_sealed {
            return Err(DocumentRejection::Sealed);
        }
        let mut parsed = Self::from_json(self.to_json()).ok_or(DocumentRejection::Unreadable)?;
        parsed.ensure_acme_account_key();
        let content = Self { root: self.root.clone(), next_root: self.next_root.clone(), ..parsed };
        let document = content.seal().ok_or(DocumentRejection::Unreadable)?;
        let signature = key.sign(&signed_bytes(&document)).ok_or(DocumentRejection::NotSigned)?;
        let json = [
            ("signer", key.public_key().to_string().into()),
            ("signature", const_hex::encode(signature).into()),
            ("document", document),
        ];
        let json = json.into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
        Ok(TrustedDocument { file: SignedForestDocument(Arc::new(json)), content: Arc::new(content) })
    }

    fn to_json(&self) -> Map<String, Value> {
        let known = [
            ("forest", json!(self.forest)),
            ("instance", json!(self.instance)),
            ("counter", json!(self.counter)),
            ("deployment", json!(self.deployment)),
            ("operators", self.operators.iter().map(ToString::to_string).collect()),
            ("former_operators", self.former_operators.iter().map(ToString::to_string).collect()),
            ("retired_accounts", json!(self.retired_accounts)),
            ("first_instance", json!(self.first_instance)),
            ("open_key", json!(self.open_key.as_ref().map(|key| key.seed().expose()))),
            ("former_members", json!(self.former_members)),
            ("founder", json!(self.founder)),
            ("acknowledged", json!(self.acknowledged)),
            ("root", json!(self.root)),
            ("next_root", json!(self.next_root)),
            ("spec", json!(self.spec)),
            ("membership", json!(self.membership)),
            ("share", json!(self.share)),
            ("operations", json!(self.operations)),
            ("server_rollout", json!(self.server_rollout)),
            ("user_credentials", json!(self.user_credentials)),
            ("retired_passwords", json!(self.retired_passwords)),
            ("retired_keys", json!(self.retired_keys)),
            ("supplied_certificate", json!(self.supplied_certificate)),
            ("acme_account_key", json!(self.acme_account_key.as_ref().map(Secret::expose))),
            ("bucket_credentials", json!(self.bucket_credentials)),
            (
                "notify_variables",
                self.notify_variables.iter().map(|(name, value)| (name.as_str(), value.expose())).collect(),
            ),
            ("env", self.env.iter().map(|(name, variable)| (name.as_str(), variable.expose())).collect()),
            ("engine_files", json!(self.engine_files)),
            ("dropped_secrets", json!(self.dropped_secrets)),
        ];

        let has_history = self.file_history != FileHistory::default();
        known
            .into_iter()
            .chain(has_history.then(|| ("file_history", json!(self.file_history))))
            .chain(self.requires_tunnel.then_some(("requires_tunnel", json!(true))))
            .map(|(key, value)| (key.to_owned(), value))
            .chain(self.unknown_keys.clone())
            .collect()
    }

    /// Replaces the operators, and remembers those that are no longer listed.
    pub fn set_operators(&mut self, operators: Vec<OperatorPublicKey>) {
        if self.operators.iter().any(|key| !operators.contains(key)) {
            self.replace_acme_account_key();
        }
        self.former_operators.extend(std::mem::replace(&mut self.operators, operators));
        self.former_operators.retain(|key| !self.operators.contains(key));
    }

    fn from_json(mut json: Map<String, Value>) -> Option<Self> {
        let mut take = |key: &str| json.shift_remove(key);
        let operators = |keys: Value| {
            keys.as_array()?.iter().map(|key| key.as_str()?.parse().ok()).collect::<Option<_>>()
        };

        let document = Self {
            forest: take("forest")?.as_str()?.parse().ok()?,
            instance: take("instance")?.as_str()?.to_owned(),
            counter: take("counter")?.as_u64()?,
            deployment: serde_json::from_value(take("deployment")?).ok()?,
            operators: operators(take("operators")?)?,
            former_operators: operators(take("former_operators").unwrap_or(json!([])))?,
            retired_accounts: serde_json::from_value(take("retired_accounts").unwrap_or(json!([]))).ok()?,
            first_instance: take("first_instance")?.as_str()?.to_owned(),
            open_key: take("open_key")?.as_str().map(str::parse).transpose().ok()?,
            former_members: serde_json::from_value(take("former_members")?).ok()?,
            founder: serde_json::from_value(take("founder")?).ok()?,
            acknowledged: serde_json::from_value(take("acknowledged")?).ok()?,
            root: serde_json::from_value(take("root")?).ok()?,
            next_root: serde_json::from_value(take("next_root")?).ok()?,
            spec: serde_json::from_value(take("spec")?).ok()?,
            membership: serde_json::from_value(take("membership")?).ok()?,
            share: serde_json::from_value(take("share").unwrap_or_default()).ok()?,
            requires_tunnel: take("requires_tunnel").unwrap_or(json!(false)).as_bool()?,
            operations: serde_json::from_value(take("operations").unwrap_or(json!([]))).ok()?,
            user_credentials: serde_json::from_value(take("user_credentials")?).ok()?,
            retired_passwords: serde_json::from_value(take("retired_passwords").unwrap_or(json!([]))).ok()?,
            retired_keys: serde_json::from_value(take("retired_keys").unwrap_or(json!([]))).ok()?,
            supplied_certificate: serde_json::from_value(take("supplied_certificate").unwrap_or_default())
                .ok()?,
            acme_account_key: take("acme_account_key").unwrap_or_default().as_str().map(Secret::from),
            bucket_credentials: serde_json::from_value(take("bucket_credentials").unwrap_or_default())
                .ok()?,
            server_rollout: serde_json::from_value(take("server_rollout")?).ok()?,
            notify_variables: parse_variables(&take("notify_variables").unwrap_or(json!({})))?,
            env: parse_variables(&take("env")?)?,
            engine_files: serde_json::from_value(take("engine_files").unwrap_or(json!({}))).ok()?,
            file_history: serde_json::from_value(take("file_history").unwrap_or(json!({}))).ok()?,
            dropped_secrets: serde_json::from_value(take("dropped_secrets").unwrap_or(json!({}))).ok()?,
            unknown_keys: json,
            is_sealed: false,
        };

        if !document.has_valid_users() {
            return None;
        }
        Some(document)
    }
}

/// Parses a JSON object whose values are secret strings.
fn parse_variables<T: From<Secret>>(json: &Value) -> Option<BTreeMap<String, T>> {
    let mut variables = BTreeMap::new();
    for (name, value) in json.as_object()? {
        variables.insert(name.clone(), Secret::from(value.as_str()?).into());
    }
    Some(variables)
}

fn signed_bytes(document: &Value) -> Vec<u8> {
    format!("{SIGNATURE_CONTEXT}{}", canonical_json(document)).into_bytes()
}

/// Returns the compact form of `json` with the keys of every object sorted, which survives any rewrite of a file.
fn canonical_json(json: &Value) -> String {
    serde_json::to_string(&SortedJson(json)).expect("a JSON value can be written to a string")
}

/// Serializes a value with sorted keys, without copying it.
struct SortedJson<'a>(&'a Value);

impl Serialize for SortedJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Value::Array(items) => serializer.collect_seq(items.iter().map(Self)),
            Value::Object(entries) => {
                let mut entries = Vec::from_iter(entries);
                entries.sort_unstable_by_key(|(key, _)| *key);
                serializer.collect_map(entries.into_iter().map(|(key, value)| (key, Self(value))))
            }
            scalar => scalar.serialize(serializer),
        }
    }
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
    /// A later release has signed the document. It must not be replaced with an older copy.
    #[error("it has a format that this build cannot read")]
    UnknownFormat,
    /// The signature is missing or does not match the content.
    #[error("it has no valid signature")]
    NotSigned,
    /// The reader has no key that unseals the document's secrets.
    #[error("its secrets are sealed to other keys")]
    Sealed,
    /// The signer is not among the pinned keys.
    #[error("it names the signer {0}, which is not a trusted operator key")]
    UnknownSigner(OperatorPublicKey),
    /// The document was signed for another forest, or for another instance of this one.
    #[error("it was signed for another forest, or for another instance of this one")]
    OtherForest,
    /// The document does not revoke a key that the accepted one revokes, so it was not derived from that.
    #[error("it drops the revocation of {0}")]
    DropsRevocation(NodeId),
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
            Self::UnknownFormat => Reason::ShareFormat,
            Self::Sealed => Reason::OperatorKey,
            Self::Unreadable | Self::NotSigned | Self::UnknownSigner(_) => Reason::UnsignedChange,
            Self::OtherForest => Reason::DocumentForeign,
            Self::DropsRevocation(_) => Reason::DocumentForked,
            Self::Outdated { .. } => Reason::DocumentOutdated,
        }
    }
}

/// A file that claims to be a signed document. Nothing about it is verified. Clones share one copy.
#[derive(Clone, PartialEq, Eq)]
pub struct SignedForestDocument(Arc<Map<String, Value>>);

impl Serialize for SignedForestDocument {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for SignedForestDocument {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Map::deserialize(deserializer).map(Arc::new).map(Self)
    }
}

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
    /// far. It is disregarded if `pins` name another instance. The result is sealed, unless it is `accepted` itself.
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
        let unchanged = accepted.filter(|accepted| accepted.file == *self);
        let document = match unchanged {
            Some(accepted) => accepted.clone(),
            None if self.is_signed_by(&signer) => TrustedDocument::from_own_copy(self.clone())?,
            None => return Err(DocumentRejection::NotSigned),
        };

        let content = &document.content;
        let accepted = accepted.map(TrustedDocument::content);
        let instance = pins.instance.as_ref().or(accepted.map(|accepted| &accepted.instance));
        if content.forest != *forest || instance.is_some_and(|instance| *instance != content.instance) {
            return Err(DocumentRejection::OtherForest);
        }

        let replaced =
            accepted.filter(|accepted| accepted.instance == content.instance && unchanged.is_none());
        let known = replaced.map_or(0, |replaced| replaced.counter);
        if content.counter <= known || content.counter < pins.min_counter {
            return Err(DocumentRejection::Outdated {
                found: content.counter,
                known: known.max(pins.min_counter),
            });
        }

        let mut revocations = replaced.into_iter().flat_map(ForestDocument::revocations);
        match revocations.find(|revoked| !content.revokes(&revoked.key)) {
            Some(dropped) => Err(DocumentRejection::DropsRevocation(dropped.id.clone())),
            None => Ok(document),
        }
    }

    fn part(&self, name: &str) -> Option<&Value> {
        self.0.get("document")?.get(name)
    }

    fn is_signed_by(&self, signer: &OperatorPublicKey) -> bool {
        let signature = self.0.get("signature").and_then(|hex| const_hex::decode(hex.as_str()?).ok());
        let signed = self.0.get("document").zip(signature);
        signed.is_some_and(|(document, signature)| signer.has_signed(&signed_bytes(document), &signature))
    }
}

impl SharedFile for SignedForestDocument {
    fn parse(bytes: &[u8]) -> Result<Self, CorruptFileError> {
        // Every reconcile pass and many steps of a command read the file, which rarely changes.
        static LAST_PARSED: Mutex<Option<(Vec<u8>, SignedForestDocument)>> = Mutex::new(None);
        let last_parsed = || LAST_PARSED.lock();
        if let Some((_, file)) = last_parsed().as_ref().filter(|(known, _)| known == bytes) {
            return Ok(file.clone());
        }
        let file = Self(Arc::new(parse_object(bytes)?));
        *last_parsed() = Some((bytes.to_vec(), file.clone()));
        Ok(file)
    }

    fn render(&self) -> String {
        format!("{:#}\n", Value::Object(Map::clone(&self.0)))
    }

    fn empty() -> Self {
        Self(Arc::default())
    }

    /// The signed counter takes the place of a revision.
    fn with_next_revision(self, _: &Self) -> Self {
        self
    }

    fn repaired_from(&self, _: &Self) -> Option<Self> {
        None
    }
}

/// A signed document that was verified, or that this process signed. Clones share one copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrustedDocument {
    file: SignedForestDocument,
    content: Arc<ForestDocument>,
}

impl TrustedDocument {
    /// Reads a file without verifying it. Use this only for a copy that was verified before it was stored where no
    /// other machine can write. The result is sealed.
    ///
    /// # Errors
    /// Fails if the content is invalid or has another format.
    pub fn from_own_copy(file: SignedForestDocument) -> Result<Self, DocumentRejection> {
        if let Some(version) = file.part(format_version::KEY).filter(|version| **version != TUNNEL_FORMAT) {
            format_version::check(&version.to_string()).map_err(|_| DocumentRejection::UnknownFormat)?;
        }
        let public = file.part("public").and_then(Value::as_object).cloned();
        let public = public.and_then(ForestDocument::from_json).ok_or(DocumentRejection::Unreadable)?;
        Ok(Self { content: Arc::new(ForestDocument { is_sealed: true, ..public }), file })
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
