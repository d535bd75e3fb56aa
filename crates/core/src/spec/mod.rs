//! The forest spec: one description of a forest, which the operator writes as YAML and applies with `morpheus apply`.
//! The module is pure.
//!
//! ```text
//!   forest.yaml ──ForestSpec::parse──► ForestSpec ──serde──► the signed document ──► every agent
//! ```
//!
//! Each section has its own file with its type. The derived `Deserialize` reads both the file and the signed document.
//! It ignores unknown keys and checks only what a value needs in order to be used, so that an older agent can follow a
//! newer spec. Every other rule applies only to a file: those of the JSON schema, and each section's `validate`.
//! A `validate_and_normalize` also gives values their canonical spelling. Doc comments of keys are shown to operators,
//! in the JSON schema and on the reference page.

mod account_name;
mod accounts;
mod acme;
mod backup;
mod clients;
mod diff;
mod discard;
mod effects;
mod engine;
pub mod engine_files;
mod fields;
mod hetzner;
mod interval;
mod machines;
mod mistakes;
mod monitoring;
mod networks;
mod pitfalls;
mod ports;
mod private_port;
mod server;
pub mod server_config;
mod ssh_key;
mod streams;
/// Error returned for a name or a keyword that a spec does not allow. It says what is expected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidSpecValue(pub(crate) &'static str);

#[cfg(test)]
mod tests;
mod users;
mod validate;
mod values;

use std::collections::BTreeMap;
use std::path::Path;

use forest_basics::binary_location::BinaryLocation;
use forest_basics::id::ForestId;
use forest_basics::yaml::{ConfigField, ConfigFile, ConfigProblem, raw};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use strum::{EnumString, IntoStaticStr};

use crate::keys::OperatorPublicKey;
use crate::nats::jetstream_config::JetStreamSection;
use crate::spec::account_name::AccountName;

pub use accounts::{AccountSpec, DeclaredStream, account_key};
pub use acme::{ACME_CHALLENGE_PORT, AcmeSpec, LETS_ENCRYPT_DIRECTORY, MAX_ACME_NODES, PortCertificate};
pub use backup::{BackupSchedule, BackupSpec};
pub use clients::{
    CertificateFilesSpec, ClientCertificateSpec, ClientProtocol, ClientsSpec, ListenerSetting,
    MIN_UNPRIVILEGED_PORT,
};
pub use diff::{SpecDifference, SpecDifferenceKind};
pub use effects::{LossRisk, UpdateEffect};
pub use engine::EngineSpec;
pub use fields::{Field, FieldValues};
pub use hetzner::HetznerSpec;
pub use interval::Interval;
pub use machines::{InvalidMachineSpec, MachineSpec};
pub use monitoring::{MetricsSpec, NotifySpec, NotifyUrls, VerifySpec};
pub use networks::ANY_NETWORK;
pub use ports::{
    EPHEMERAL_PORTS, INGRESS_CLIENT_PORT, NIMSFOREST_OWN_WEBHOOK_PORT, NIMSFOREST_WEBHOOK_VARIABLE,
    NimsforestHttpPorts, NimsforestPortConflict, PortSpec,
};
pub use private_port::{PrivatePortSpec, is_private_network};
pub use server::{OPTION_BLOCKS, REFUSED_SERVER_OPTIONS, RefusedServerOptions, ServerOptions};
pub use ssh_key::AuthorizedKey;
pub(crate) use streams::STUCK_AFTER_KEY;
pub use streams::{
    BucketName, CONSUMER_FIELDS, IMPLIED_FLAGS, SUBJECTS_FIELD, StreamKind, StreamName, StreamSpec,
    StreamSpecs,
};
pub use users::{
    BucketAccess, ConsumerGrant, SubjectPermissions, SubjectRules, SubscriptionSubject, UserProtocol,
    UserSpec,
};
pub use values::format_value;

/// Maximum length of a forest name. It leaves room for `<forest>-node-<n>` to be a valid node ID.
pub const MAX_FOREST_NAME_LEN: usize = 40;
/// Maximum number of nodes in a forest.
pub const MAX_NODES: u8 = 100;
/// Maximum number of values, lists and mappings in a spec. A stream with two consumers has about twenty.
const MAX_YAML_NODES: usize = 200_000;

/// The description of a forest, for `morpheus apply`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct ForestSpec {
    /// Name of the forest, with at most 40 characters.
    #[schemars(example = &"grove", extend("x-type" = "ID"))]
    pub name: ForestId,
    /// Where the nodes run. It cannot be changed later. Default: the provider that `machines` or `hetzner` implies, or
    /// else `machine.provider` of config.yaml, or else `local`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provider: Option<MachineProviderKind>,
    /// Number of nodes. Default: the number of `machines`, or else the current number, which is 1 for a new forest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = MAX_NODES))]
    pub nodes: Option<u8>,
    /// The servers of a forest with the provider `hetzner`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub hetzner: HetznerSpec,
    /// The machines of a forest with the provider `ssh`, each as `USER@HOST:PORT,address=IP,data_dir=PATH`. Only `HOST`
    /// is required. Default: the current machines.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub machines: Vec<String>,
    /// The program that provides each node's NATS server.
    #[serde(default, skip_serializing_if = "is_default")]
    pub engine: EngineSpec,
    /// Durability and size limits of the JetStream stores.
    #[serde(default, skip_serializing_if = "is_default")]
    pub jetstream: JetStreamSection,
    /// Options that are passed to nats-server, such as `max_payload: 8MB`. `${NAME}` in a value stands for a secret.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-type" = "map of options"))]
    pub server: ServerOptions,
    /// How clients connect.
    #[serde(default, skip_serializing_if = "is_default")]
    pub clients: ClientsSpec,
    /// The public keys of the forest's operators, each under a name of your choice. morpheus accepts their signatures,
    /// and `apply` refuses a list that differs from the forest's. Default: the list is not checked.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "BTreeMap<String, String>", extend("x-type" = "map of public keys"))]
    #[schemars(extend("x-remedy" = "`morpheus auth operator list FOREST` prints the keys"))]
    pub operators: BTreeMap<String, OperatorPublicKey>,
    /// The default account, which local clients use without a login.
    #[serde(flatten)]
    pub default_account: AccountSpec,
    /// Further accounts, by name. Each has the keys `users`, `streams`, `kv`, `objects`, `limits`, `exports` and
    /// `imports`, which describe the default account at the top level.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-type" = "map of accounts"))]
    pub accounts: BTreeMap<String, AccountSpec>,
    /// Networks besides the forest's nodes that may read the NATS metrics and the NATS monitoring port, which have no
    /// authentication. `[]` allows none, and `[any]` everyone. Default: the current networks, and none for a new forest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-type" = "list of networks"))]
    pub monitoring_from: Option<Vec<String>>,
    /// Ports that the firewalls open for applications on the nodes, each under a name of your choice.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-type" = "map of ports"))]
    pub ports: BTreeMap<String, PortSpec>,
    /// The CA for TLS ports with `certificate: auto`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub acme: AcmeSpec,
    /// Scheduled backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupSpec>,
    /// Messages about problems, and a heartbeat.
    #[serde(default, skip_serializing_if = "is_default")]
    pub notify: NotifySpec,
    /// Scheduled comparisons of the streams' replicas.
    #[serde(default, skip_serializing_if = "is_default")]
    pub verify: VerifySpec,
    /// Metrics for Prometheus.
    #[serde(default, skip_serializing_if = "is_default")]
    pub metrics: MetricsSpec,
}

/// The kind of provider that supplies machines for nodes.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, EnumString, IntoStaticStr,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum MachineProviderKind {
    /// Nodes run on Hetzner Cloud servers.
    Hetzner,
    /// Nodes run on the local machine.
    Local,
    /// Nodes run on existing machines, reached over SSH.
    Ssh,
}

impl MachineProviderKind {
    /// Returns the provider's name in specs, configuration files and forest records.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

impl ConfigFile for ForestSpec {
    const EMPTY_FILE_REMEDY: &'static str = "add at least a line such as `name: grove`";
    const UNSUPPORTED_KEYS: &'static [(&'static str, &'static str)] = &[
        ("replicas", "did you mean `num_replicas`?"),
        ("nkey", "write the public key as `keys: [KEY]`"),
        ("permissions", "write `publish` and `subscribe` directly under the user"),
        (
            "allow_responses",
            "it would let the user publish to any subject; list inbox prefixes under `respond`",
        ),
        ("allowed_connection_types", "did you mean `protocols`?"),
        ("jetstream", "it belongs at the top level; an account always has JetStream, and takes `limits`"),
        (
            "no_auth_user",
            "it is not supported; only clients on the nodes need no login, and they use the default account",
        ),
        ("default_permissions", "write the permissions under each user"),
        ("auth_callout", "auth callout is not supported; give each client a key or a password under `users`"),
    ];
}

impl ForestSpec {
    /// Returns the spec that sets nothing but the forest's name.
    #[must_use]
    pub fn new(name: ForestId) -> Self {
        Self {
            name,
            provider: None,
            nodes: None,
            hetzner: HetznerSpec::default(),
            machines: Vec::new(),
            engine: EngineSpec::default(),
            jetstream: JetStreamSection::default(),
            server: ServerOptions::default(),
            clients: ClientsSpec::default(),
            operators: BTreeMap::new(),
            default_account: AccountSpec::default(),
            accounts: BTreeMap::new(),
            monitoring_from: None,
            ports: BTreeMap::new(),
            acme: AcmeSpec::default(),
            backup: None,
            notify: NotifySpec::default(),
            verify: VerifySpec::default(),
            metrics: MetricsSpec::default(),
        }
    }

    /// Returns the schedule of backups, or `None` if there is none.
    #[must_use]
    pub fn backup_schedule(&self) -> Option<BackupSchedule> {
        self.backup.as_ref()?.schedule()
    }

    /// Returns whether the spec schedules backups, or names a bucket for them.
    #[must_use]
    pub fn keeps_backups(&self) -> bool {
        self.backup.as_ref().is_some_and(|backup| backup.schedule().is_some() || backup.to.is_some())
    }

    /// Parses and validates the text of a spec file.
    ///
    /// # Errors
    /// Returns [`ConfigProblem`] for the first unknown key, invalid value or contradiction between keys.
    pub fn parse(text: &str) -> Result<Self, ConfigProblem> {
        Self::parse_with_positions(text).map(|(spec, _)| spec)
    }

    /// Like [`Self::parse`], but also returns the YAML tree, which has the position of each key.
    ///
    /// # Errors
    /// Fails like [`Self::parse`].
    pub fn parse_with_positions(text: &str) -> Result<(Self, raw::YamlNode), ConfigProblem> {
        let tree = raw::parse_with_limit(text, MAX_YAML_NODES)?;
        let schema = Self::key_schema();
        let root = schema.check(&tree)?;
        root.check_names::<AccountName>("accounts")?;

        // serde loses the key path of an error in a flattened struct, so the accounts are decoded on their own first.
        let default_account = AccountSpec::read(&root)?;
        let accounts = named_sections(&root.at("accounts"), AccountSpec::read)?;
        let mut spec = Self { default_account, accounts, ..root.decode()? };

        if spec.name.as_str().len() > MAX_FOREST_NAME_LEN {
            let remedy = format!("use at most {MAX_FOREST_NAME_LEN} characters");
            return Err(root.problem_at("name", "is too long", remedy));
        }
        machines::validate(&root.at("machines"))?;
        spec.engine.validate(&root.at("engine"))?;
        spec.server = ServerOptions::parse(&root.at("server"))?;
        spec.clients.validate_and_normalize(&root.at("clients"))?;
        if let Some(problem) = spec.find_anonymous_user_problem() {
            let remedy = "name one of the spec's users that may connect with NATS";
            return Err(root.problem_at("clients.private.no_auth_user", problem, remedy));
        }
        spec.monitoring_from = networks::parse(&root, "monitoring_from")?;
        ports::validate_and_normalize(&mut spec, &root.at("ports"))?;
        acme::validate(&spec, &root)?;
        if let Some(backup) = &mut spec.backup {
            backup.validate_and_normalize(&root.at("backup"))?;
        }
        monitoring::validate(&spec, &root)?;

        spec.provider = spec.provider.or(spec.implied_provider());
        validate::check_combinations(&spec, &root)?;
        Ok((spec, tree))
    }

    /// Returns the keys under `operators`.
    #[must_use]
    pub fn operator_keys(&self) -> Vec<OperatorPublicKey> {
        self.operators.values().cloned().collect()
    }

    fn implied_provider(&self) -> Option<MachineProviderKind> {
        if !self.machines.is_empty() {
            Some(MachineProviderKind::Ssh)
        } else if !is_default(&self.hetzner) {
            Some(MachineProviderKind::Hetzner)
        } else {
            None
        }
    }

    /// Returns the number of nodes that the spec asks for, or `None` if it leaves the number open.
    #[must_use]
    pub fn node_count(&self) -> Option<u8> {
        self.nodes.or(u8::try_from(self.machines.len()).ok().filter(|count| *count > 0))
    }

    /// Makes the spec's relative paths relative to `dir`, which is the directory of its file.
    pub fn resolve_paths(&mut self, dir: &Path) {
        let EngineSpec { binary, standby_binary, files, .. } = &mut self.engine;
        if let Some(BinaryLocation::File(path)) = binary {
            *path = dir.join(&path);
        }
        for path in standby_binary.iter_mut().chain(files) {
            *path = dir.join(&path);
        }
        self.clients.map_certificate_paths(|path| dir.join(path));
    }

    /// Fills in the keys that keep their `current` value if a file omits them. These describe machines, binaries and
    /// open ports, which an omission should neither remove nor open, and the limits of an unused default account. Every
    /// other omitted key returns to its default.
    pub fn inherit_from(&mut self, current: &Self) {
        let current = current.clone();
        self.fill_unused_default_limits(&current.default_account.limits);
        self.provider = self.provider.or(current.provider);
        self.engine.kind = self.engine.kind.or(current.engine.kind);
        self.clients.from = self.clients.from.take().or(current.clients.from);
        self.monitoring_from = self.monitoring_from.take().or(current.monitoring_from);
        self.hetzner.fill_server_settings(&current.hetzner);
        if self.hetzner.ssh_keys.is_empty() {
            self.hetzner.ssh_keys = current.hetzner.ssh_keys;
        }
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Reads each section of a mapping whose names the operator chooses.
fn named_sections<T>(
    field: &ConfigField<'_>,
    read: impl Fn(&ConfigField<'_>) -> Result<T, ConfigProblem>,
) -> Result<BTreeMap<String, T>, ConfigProblem> {
    field.pairs()?.into_iter().map(|(name, section)| Ok((name.to_owned(), read(&section)?))).collect()
}
