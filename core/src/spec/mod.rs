//! The forest spec: one description of a forest, which the operator writes as YAML and applies with `morpheus apply`.
//! The module is pure.
//!
//! ```text
//!   forest.yaml ──ForestSpec::parse──► ForestSpec ──serde──► the signed document ──► every agent
//! ```
//!
//! Each section has its own file with its type and its parser. The parsers report the line and column of a problem.
//! `Deserialize` reads only what morpheus has stored, and ignores unknown keys so that an older agent can follow a newer
//! spec. Doc comments of keys are shown to operators, in the JSON schema and on the reference page.

mod account_name;
mod accounts;
mod backup;
mod clients;
mod diff;
mod engine;
mod fields;
mod hetzner;
mod machines;
mod monitoring;
mod networks;
mod server;
mod streams;
/// Error returned for a name or a keyword that a spec does not allow. It says what is expected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidSpecValue(pub(crate) &'static str);

#[cfg(test)]
mod tests;
mod users;
mod validate;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::Path;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::id::ForestId;
use crate::jetstream_config::JetStreamSection;
use crate::signed_document::OperatorPublicKey;
use crate::spec::account_name::AccountName;
use crate::suggest::closest_match;
use crate::yaml::{ConfigField, ConfigFile, ConfigKey, ConfigProblem, KeyCheckedYamlMapping, raw};

pub use accounts::{AccountSpec, DeclaredStream, account_key};
pub use backup::{BackupSchedule, BackupSpec};
pub use clients::{
    CertificateFilesSpec, ClientProtocol, ClientsSpec, ListenerSetting, MIN_UNPRIVILEGED_PORT,
};
pub use diff::{SpecDifference, SpecDifferenceKind};
pub use engine::EngineSpec;
pub use fields::{Field, FieldValues, Mutability, format_value};
pub use hetzner::HetznerSpec;
pub use machines::{InvalidMachineSpec, MachineSpec};
pub use monitoring::{MetricsSpec, NotifySpec, NotifyUrls, VerifySpec};
pub use networks::ANY_NETWORK;
pub use server::{OPTION_BLOCKS, REFUSED_SERVER_OPTIONS, RefusedServerOptions, ServerOptions};
pub use streams::{BucketName, CONSUMER_FIELDS, StreamKind, StreamName, StreamSpec};
pub use users::{
    BucketAccess, ConsumerGrant, SubjectPermissions, SubjectRules, SubscriptionSubject, UserProtocol,
    UserSpec,
};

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
    #[schemars(extend("x-type" = "ID"))]
    pub name: ForestId,
    /// Where the nodes run. It cannot be changed later. Default: the provider that `machines` or `hetzner` implies, or
    /// else `machine.provider` of config.yaml, or else `local`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provider: Option<MachineProviderKind>,
    /// Number of nodes. Default: the number of `machines`, or else the current number, which is 1 for a new forest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 100))]
    pub nodes: Option<u8>,
    /// The servers of a forest with the provider `hetzner`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub hetzner: HetznerSpec,
    /// The machines of a forest with the provider `ssh`, each as `USER@HOST:PORT,address=IP,data_dir=PATH`. Only `HOST`
    /// is required. Default: the current machines, and for new nodes the `machines` of config.yaml.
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
    #[schemars(extend("x-type" = "map of public keys"))]
    pub operators: BTreeMap<String, String>,
    /// The default account, which local clients use without a login.
    #[serde(flatten)]
    pub default_account: AccountSpec,
    /// Further accounts, by name. Each has the keys `users`, `streams`, `kv`, `objects`, `limits`, `exports` and
    /// `imports`, which describe the default account at the top level.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-type" = "map of accounts"))]
    pub accounts: BTreeMap<String, AccountSpec>,
    /// Networks besides the forest's nodes that may read the NATS metrics and the NATS monitoring port, which have no
    /// authentication. `[]` allows none, and `[any]` everyone. Default: the current networks, and for a new forest the
    /// address that it is planted from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-type" = "list of networks"))]
    pub monitoring_from: Option<Vec<String>>,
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
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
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
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Hetzner => "hetzner",
            Self::Local => "local",
            Self::Ssh => "ssh",
        }
    }

    /// Returns the provider with this name, if there is one.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Hetzner, Self::Local, Self::Ssh].into_iter().find(|kind| kind.as_str() == name)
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
        ("no_auth_user", "remove it; clients on the nodes use the default account without a login"),
        ("default_permissions", "write the permissions under each user"),
        ("auth_callout", "a forest does not support auth callout; define logins under `users`"),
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

    /// Parses and validates the text of a spec file.
    ///
    /// # Errors
    /// Returns [`ConfigProblem`] for the first unknown key, invalid value or contradiction between keys.
    pub fn parse(text: &str) -> Result<Self, ConfigProblem> {
        let document = raw::parse_with_limit(text, MAX_YAML_NODES)?;
        let schema = Self::key_schema();
        let root = KeyCheckedYamlMapping::root(&document, &schema)?;
        let mut spec = Self {
            name: parse_name(&root.require("name", "grove")?)?,
            provider: optional(&root, "provider", parse_variant)?,
            nodes: optional(&root, "nodes", parse_node_count)?,
            hetzner: HetznerSpec::parse(&root.section("hetzner")?)?,
            machines: optional(&root, "machines", machines::parse)?.unwrap_or_default(),
            engine: EngineSpec::parse(&root.section("engine")?)?,
            jetstream: JetStreamSection::parse(&root.section("jetstream")?, parse_text)?,
            server: optional(&root, "server", ServerOptions::parse)?.unwrap_or_default(),
            clients: ClientsSpec::parse(&root.section("clients")?)?,
            operators: optional(&root, "operators", parse_operators)?.unwrap_or_default(),
            default_account: AccountSpec::parse(&root)?,
            accounts: optional(&root, "accounts", |field| {
                named_sections::<AccountName, _>(field, AccountSpec::parse)
            })?
            .unwrap_or_default(),
            monitoring_from: optional(&root, "monitoring_from", networks::parse)?,
            backup: root.get("backup").map(|field| BackupSpec::parse(&field.table()?)).transpose()?,
            notify: NotifySpec::parse(&root.section("notify")?)?,
            verify: VerifySpec::parse(&root.section("verify")?)?,
            metrics: MetricsSpec::parse(&root.section("metrics")?)?,
        };
        spec.provider = spec.provider.or(spec.implied_provider());
        validate::check_combinations(&spec, &root)?;
        Ok(spec)
    }

    /// Returns the keys under `operators`.
    #[must_use]
    pub fn operator_keys(&self) -> Vec<OperatorPublicKey> {
        self.operators.values().filter_map(|key| key.parse().ok()).collect()
    }

    fn implied_provider(&self) -> Option<MachineProviderKind> {
        let ssh = (!self.machines.is_empty()).then_some(MachineProviderKind::Ssh);
        ssh.or((!is_default(&self.hetzner)).then_some(MachineProviderKind::Hetzner))
    }

    /// Returns the number of nodes that the spec asks for, or `None` if it leaves the number open.
    #[must_use]
    pub fn node_count(&self) -> Option<u8> {
        self.nodes.or(u8::try_from(self.machines.len()).ok().filter(|count| *count > 0))
    }

    /// Makes the spec's relative paths relative to `dir`, which is the directory of its file.
    pub fn resolve_paths(&mut self, dir: &Path) {
        let EngineSpec { binary, standby_binary, files, .. } = &mut self.engine;
        for path in binary.iter_mut().chain(standby_binary).chain(files) {
            *path = dir.join(&path);
        }
        if let Some(files) = &mut self.clients.certificate {
            *files = files.map_paths(|path| dir.join(path));
        }
    }

    /// Fills in the keys that keep their `current` value if a file omits them. These describe machines, binaries and
    /// open ports, which an omission should neither remove nor open. Every other omitted key returns to its default.
    pub fn inherit_from(&mut self, current: &Self) {
        let current = current.clone();
        self.provider = self.provider.or(current.provider);
        self.engine.kind = self.engine.kind.or(current.engine.kind);
        self.clients.from = self.clients.from.take().or(current.clients.from);
        self.monitoring_from = self.monitoring_from.take().or(current.monitoring_from);
        self.hetzner.server_type = self.hetzner.server_type.take().or(current.hetzner.server_type);
        if self.hetzner.locations.is_empty() {
            self.hetzner.locations = current.hetzner.locations;
        }
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Converts the value of `key` with `parse`, if the key is present.
fn optional<'a, T>(
    table: &KeyCheckedYamlMapping<'a>,
    key: &str,
    parse: impl FnOnce(&ConfigField<'a>) -> Result<T, ConfigProblem>,
) -> Result<Option<T>, ConfigProblem> {
    table.get(key).map(|field| parse(&field)).transpose()
}

/// Converts each item of the list at `key` with `parse`. An absent list is empty.
fn list<'a, T>(
    table: &KeyCheckedYamlMapping<'a>,
    key: &str,
    parse: impl Fn(&ConfigField<'a>) -> Result<T, ConfigProblem>,
) -> Result<Vec<T>, ConfigProblem> {
    Ok(optional(table, key, |field| field.parse_list(parse))?.unwrap_or_default())
}

/// Converts a mapping whose names have the syntax of `N`, and whose sections `parse` converts.
fn named_sections<'a, N: FromStr<Err: Display> + Display, T>(
    field: &ConfigField<'a>,
    parse: impl Fn(&KeyCheckedYamlMapping<'a>) -> Result<T, ConfigProblem>,
) -> Result<BTreeMap<String, T>, ConfigProblem> {
    let sections = field.parse_named_sections::<N, T>(parse)?;
    Ok(sections.into_iter().map(|(name, section)| (name.to_string(), section)).collect())
}

/// Returns the boolean at `key`. An absent key is `false`.
fn flag(table: &KeyCheckedYamlMapping<'_>, key: &str) -> Result<bool, ConfigProblem> {
    Ok(optional(table, key, ConfigField::as_bool)?.unwrap_or_default())
}

fn parse_text(field: &ConfigField<'_>) -> Result<String, ConfigProblem> {
    field.text().map(str::to_owned)
}

/// Parses the name of an enum's variant, and suggests the closest name if it is unknown.
fn parse_variant<T: serde::de::DeserializeOwned>(field: &ConfigField<'_>) -> Result<T, ConfigProblem> {
    let text = field.text()?;
    serde_json::from_value(text.into()).map_err(|_| {
        unknown_value_problem(field, text, &field.key().map(ConfigKey::allowed_values).unwrap_or_default())
    })
}

fn unknown_value_problem(field: &ConfigField<'_>, text: &str, allowed: &[&str]) -> ConfigProblem {
    let remedy = match closest_match(text, allowed.iter().copied()) {
        Some(suggestion) => format!("did you mean `{suggestion}`?"),
        None => format!("valid values: {}", allowed.join(", ")),
    };
    field.problem("unknown value", remedy)
}

fn parse_operators(field: &ConfigField<'_>) -> Result<BTreeMap<String, String>, ConfigProblem> {
    let mut operators = BTreeMap::new();
    for (name, field) in field.pairs()? {
        let key = field
            .parse::<OperatorPublicKey>("`morpheus auth operator list FOREST` prints the keys")?
            .to_string();
        if operators.values().any(|other| *other == key) {
            return Err(field.problem("repeats the key of another operator", "keep only one of them"));
        }
        operators.insert(name.to_owned(), key);
    }
    Ok(operators)
}

fn parse_name(field: &ConfigField<'_>) -> Result<ForestId, ConfigProblem> {
    if field.text()?.len() > MAX_FOREST_NAME_LEN {
        return Err(field.problem("is too long", format!("use at most {MAX_FOREST_NAME_LEN} characters")));
    }
    field.parse("")
}

fn parse_node_count(field: &ConfigField<'_>) -> Result<u8, ConfigProblem> {
    let count = field.text()?.parse::<u8>().ok().filter(|count| (1..=MAX_NODES).contains(count));
    count.ok_or_else(|| {
        field.problem("is not a valid number of nodes", format!("use a whole number from 1 to {MAX_NODES}"))
    })
}
