//! The accounts of the forest spec. The top level describes the default account, and `accounts` all others.

use std::collections::BTreeMap;

use forest_basics::binary::EngineKind;
use forest_basics::yaml::{ConfigField, ConfigProblem};
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::effects::{UpdateEffect, restricts, shares};
use super::fields::FieldKind::{self, Choice, Flag, Limit, List, Section, Size, Subject, Text};
use super::fields::{Field, FieldValues, section_schema, to_schema};
use super::streams::{self, StreamKind, StreamSpec, StreamSpecs};
use super::{ConsumerGrant, ForestSpec, SpecDifference, UserSpec, is_default};
use crate::nats::account::{DEFAULT_ACCOUNT, qualify};
use crate::nats::monitor::RetentionPolicy;
use crate::nats::names::NatsUserName;

const LIMIT_FIELDS: &[Field] = &[
    Field::new(
        "max_file",
        restricts,
        Size,
        "Maximum size of the account's file streams. Every replica counts.",
    ),
    Field::new("max_mem", restricts, Size, "The same for its memory streams."),
    Field::new("max_streams", restricts, Limit, "Maximum number of streams, including buckets."),
    Field::new("max_consumers", restricts, Limit, "Maximum number of consumers of a stream."),
    Field::new("max_ack_pending", restricts, Limit, "The highest `max_ack_pending` of a consumer."),
    Field::new("max_bytes_required", restricts, Flag, "Whether every stream must have `max_bytes`."),
    Field::new("disk_max_stream_bytes", restricts, Size, "The highest `max_bytes` of a file stream."),
    Field::new("mem_max_stream_bytes", restricts, Size, "The highest `max_bytes` of a memory stream."),
];

const EXPORT_FIELDS: &[Field] = &[
    Field::part("stream", Subject, "Subjects whose messages other accounts may receive."),
    Field::part("service", Subject, "Subjects to which other accounts may send requests."),
    Field::part("accounts", List(&Text), "The only accounts that may import it. Default: all."),
    Field::part("response_type", Choice(&["singleton", "stream", "chunked"]), "The responses of a service."),
];

const IMPORT_ORIGIN: FieldKind = Section(&[
    Field::part("account", Text, "The exporting account. That of the top level is `default`.").required(),
    Field::part("subject", Subject, "The exported subjects, or a part of them.").required(),
]);

const IMPORT_FIELDS: &[Field] = &[
    Field::part("stream", IMPORT_ORIGIN, "Messages of another account."),
    Field::part("service", IMPORT_ORIGIN, "A service of another account."),
    Field::part("prefix", Subject, "A prefix for the subjects of an imported stream."),
    Field::part("to", Text, "The subjects under which this account sees the import. Default: the same."),
];

const EXPORTS: Field = Field::new("exports", shares, List(&Section(EXPORT_FIELDS)), "");
const IMPORTS: Field = Field::new("imports", shares, List(&Section(IMPORT_FIELDS)), "");

/// The two kinds of export and import. Each names exactly one as a key.
pub(super) const SHARING_KINDS: [&str; 2] = ["stream", "service"];

/// An account: a namespace of subjects and streams, with its own users.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct AccountSpec {
    /// The users of external clients, by name.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "BTreeMap<String, UserSpec>", extend("x-type" = "map of users"))]
    pub users: BTreeMap<NatsUserName, UserSpec>,
    /// The streams that `apply` creates and updates, by name.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(schema_with = "streams::streams_schema")]
    pub streams: StreamSpecs,
    /// The key-value buckets that `apply` creates and updates, by name.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(schema_with = "streams::kv_schema")]
    pub kv: StreamSpecs,
    /// The object stores that `apply` creates and updates, by name.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(schema_with = "streams::objects_schema")]
    pub objects: StreamSpecs,
    /// The account's JetStream limits.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(schema_with = "limits_schema")]
    pub limits: FieldValues,
    /// The subjects that other accounts may import. Each item has either `stream` or `service`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(schema_with = "exports_schema")]
    pub exports: Vec<FieldValues>,
    /// The exports of other accounts that this one uses. Each item has either `stream` or `service`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(schema_with = "imports_schema")]
    pub imports: Vec<FieldValues>,
}

/// A declared stream, key-value bucket or object store, with its place in the spec.
#[derive(Debug, Clone, Copy)]
pub struct DeclaredStream<'a> {
    /// The name of the account.
    pub account: &'a str,
    /// The section of the account that declares it.
    pub kind: StreamKind,
    /// The name in that section.
    pub name: &'a str,
    /// The declaration.
    pub spec: &'a StreamSpec,
}

impl DeclaredStream<'_> {
    /// Returns the [qualified name](crate::nats::account) of the stream that holds the object.
    #[must_use]
    pub fn stream_name(&self) -> String {
        qualify(self.account, &self.kind.stream_name(self.name))
    }

    /// Returns the dotted key of the declaration, such as `accounts.staging.kv.config`.
    #[must_use]
    pub fn key(&self) -> String {
        account_key(self.account, &format!("{}.{}", self.kind.key(), self.name))
    }

    /// Returns the dotted key of the declaration of `consumer`.
    #[must_use]
    pub fn consumer_key(&self, consumer: &str) -> String {
        format!("{}.consumers.{consumer}", self.key())
    }

    /// Returns the subjects that the stream stores.
    #[must_use]
    pub fn subjects(&self) -> Vec<String> {
        let declared: Vec<_> = self.spec.values.texts("subjects").map(str::to_owned).collect();
        if declared.is_empty() && !self.spec.has_origin() {
            self.kind.default_subjects(self.name)
        } else {
            declared
        }
    }
}

/// Returns the dotted key that `key` has in the section of `account`.
#[must_use]
pub fn account_key(account: &str, key: &str) -> String {
    if account == DEFAULT_ACCOUNT { key.to_owned() } else { format!("accounts.{account}.{key}") }
}

impl AccountSpec {
    /// Returns the declarations of `kind`.
    pub fn declarations_mut(&mut self, kind: StreamKind) -> &mut BTreeMap<String, StreamSpec> {
        match kind {
            StreamKind::Stream => &mut self.streams,
            StreamKind::KeyValue => &mut self.kv,
            StreamKind::ObjectStore => &mut self.objects,
        }
    }

    /// Returns whether it declares the stream `name`, or the bucket or object store that this stream holds.
    pub(super) fn declares_stream(&self, name: &str) -> bool {
        StreamKind::ALL.into_iter().zip([&self.streams, &self.kv, &self.objects]).any(|(kind, declared)| {
            name.strip_prefix(&kind.stream_name("")).is_some_and(|name| declared.contains_key(name))
        })
    }

    /// Returns the grants of `user` that are probably mistyped, because this account declares only other objects of
    /// their kind.
    pub fn undeclared_grants<'a>(&'a self, user: &'a UserSpec) -> impl Iterator<Item = String> {
        let is_undeclared = |grant: &&ConsumerGrant| match self.streams.get(&grant.stream) {
            Some(stream) => !stream.consumers.contains_key(&grant.consumer),
            None => !self.streams.is_empty(),
        };
        let buckets = [("bucket", &user.kv, &self.kv), ("object store", &user.objects, &self.objects)]
            .into_iter()
            .flat_map(|(kind, granted, declared)| {
                let undeclared =
                    granted.keys().filter(move |name| !declared.is_empty() && !declared.contains_key(*name));
                undeclared.map(move |name| format!("{kind} {name}"))
            });
        user.consume.iter().filter(is_undeclared).map(|grant| format!("consumer {grant}")).chain(buckets)
    }

    /// Returns the limits as the server has them, with sizes in bytes. A limit that is not set is absent.
    #[must_use]
    pub fn api_limits(&self) -> Value {
        self.limits.to_api(LIMIT_FIELDS)
    }

    /// Returns the account without the limits that a working account can exceed. The others stay, because a server does
    /// not load a stream or a consumer that violates them.
    #[must_use]
    pub fn without_quotas(&self) -> Self {
        let mut account = self.clone();
        account.limits.0.retain(|key, _| {
            !["max_file", "max_mem", "max_streams", "max_consumers"].contains(&key.as_str())
        });
        account
    }

    /// Returns the account's block of the server configuration, without its users.
    #[must_use]
    pub fn server_options(&self) -> Map<String, Value> {
        let jetstream = if self.limits.0.is_empty() { "enabled".into() } else { self.api_limits() };
        let mut options = Map::from_iter([("jetstream".to_owned(), jetstream)]);
        for (key, items) in [("exports", &self.exports), ("imports", &self.imports)] {
            if !items.is_empty() {
                options
                    .insert(key.to_owned(), items.iter().map(|item| Value::from(item.0.clone())).collect());
            }
        }
        options
    }

    /// Decodes and validates the keys of an account. The tables of fields give their values the canonical spelling.
    pub(super) fn read(section: &ConfigField<'_>) -> Result<Self, ConfigProblem> {
        section.check_names::<NatsUserName>("users")?;
        let mut account: Self = section.decode()?;
        let sections = BTreeMap::from_iter(section.at("users").pairs()?);
        for (name, user) in &account.users {
            user.validate(&sections[name.as_str()])?;
        }
        for kind in StreamKind::ALL {
            *account.declarations_mut(kind) = kind.parse(section)?;
        }
        account.limits = FieldValues::parse(LIMIT_FIELDS, &section.at("limits"))?;
        account.exports = section.check("exports", |field| parse_sharing(EXPORT_FIELDS, field))?;
        account.imports = section.check("imports", |field| parse_sharing(IMPORT_FIELDS, field))?;
        Ok(account)
    }
}

impl SpecDifference {
    /// Returns the effect of a difference in the limits, exports or imports of an account that the earlier `spec` has, or
    /// `None` for any other key.
    #[must_use]
    pub fn account_effect(&self, spec: &ForestSpec) -> Option<UpdateEffect> {
        let path = Vec::from_iter(self.key.split('.'));
        let path = match &path[..] {
            ["accounts", name, rest @ ..] if spec.account(name).is_some() => rest,
            path => path,
        };
        let field = match path {
            ["limits", name] => LIMIT_FIELDS.iter().find(|field| field.name == *name)?,
            ["exports"] => &EXPORTS,
            ["imports"] => &IMPORTS,
            _ => return None,
        };
        let objects = [&self.before, &self.after].map(|value| {
            FieldValues(value.iter().map(|value| (field.name.to_owned(), value.clone())).collect())
                .to_api(&[*field])
        });
        Some(field.effect(&objects, &RetentionPolicy::default()))
    }
}

/// Parses an export or an import.
fn parse_sharing(fields: &[Field], field: &ConfigField<'_>) -> Result<FieldValues, ConfigProblem> {
    let values = FieldValues::parse(fields, field)?;
    if SHARING_KINDS.iter().filter(|kind| values.get(kind).is_some()).count() != 1 {
        return Err(field.problem("needs either `stream` or `service`", "write one item for each"));
    }

    // The server takes an empty list to mean that every account may import.
    if let Some(accounts) = field.get("accounts")
        && values.get("accounts").is_none()
    {
        return Err(accounts.problem("is empty", "list the accounts, or remove the export"));
    }
    Ok(values)
}

fn unused_account_limits() -> FieldValues {
    let limits = json!({"max_file": 64 << 20, "max_mem": 16 << 20, "max_streams": 10});
    FieldValues::read_from(LIMIT_FIELDS, &limits)
}

fn limits_schema(_: &mut SchemaGenerator) -> Schema {
    to_schema(section_schema(LIMIT_FIELDS))
}

fn exports_schema(_: &mut SchemaGenerator) -> Schema {
    to_schema(List(&Section(EXPORT_FIELDS)).schema())
}

fn imports_schema(_: &mut SchemaGenerator) -> Schema {
    to_schema(List(&Section(IMPORT_FIELDS)).schema())
}

impl ForestSpec {
    /// Returns whether the spec has named accounts, and nothing that uses the default account.
    fn has_only_named_accounts(&self) -> bool {
        let mut rest = AccountSpec { limits: FieldValues::default(), ..self.default_account.clone() };
        rest.users.retain(|_, user| !user.system);
        !self.accounts.is_empty() && is_default(&rest)
    }

    /// Returns whether applications may be expected in the default account. NimsForest keeps its streams there without
    /// declaring them.
    #[must_use]
    pub fn uses_default_account(&self) -> bool {
        self.engine.kind == Some(EngineKind::Nimsforest) || !self.has_only_named_accounts()
    }

    /// Gives the unused default account of a new forest the small limits that the spec does not set itself. That account
    /// needs no login, and could otherwise fill the stores of all the others. Returns whether a limit was added.
    pub fn limit_unused_default_account(&mut self) -> bool {
        let before = self.default_account.limits.clone();
        self.fill_unused_default_limits(&unused_account_limits());
        self.default_account.limits != before
    }

    /// Takes those limits from `source`, as far as the default account is unused and lacks them.
    pub(super) fn fill_unused_default_limits(&mut self, source: &FieldValues) {
        if !self.has_only_named_accounts() {
            return;
        }
        for name in unused_account_limits().0.keys() {
            if let Some(value) = source.get(name) {
                self.default_account.limits.0.entry(name).or_insert_with(|| value.clone());
            }
        }
    }

    /// Returns all accounts with their names, the default one first.
    pub fn all_accounts(&self) -> impl Iterator<Item = (&str, &AccountSpec)> {
        let others = self.accounts.iter().map(|(name, account)| (name.as_str(), account));
        [(DEFAULT_ACCOUNT, &self.default_account)].into_iter().chain(others)
    }

    /// Returns the account `name`.
    #[must_use]
    pub fn account(&self, name: &str) -> Option<&AccountSpec> {
        if name == DEFAULT_ACCOUNT { Some(&self.default_account) } else { self.accounts.get(name) }
    }

    /// Returns the account `name`.
    pub fn account_mut(&mut self, name: &str) -> Option<&mut AccountSpec> {
        if name == DEFAULT_ACCOUNT { Some(&mut self.default_account) } else { self.accounts.get_mut(name) }
    }

    /// Returns all accounts, the default one first.
    pub fn accounts_mut(&mut self) -> impl Iterator<Item = &mut AccountSpec> {
        [&mut self.default_account].into_iter().chain(self.accounts.values_mut())
    }

    /// Returns the users of all accounts by name, each with the name of its account.
    #[must_use]
    pub fn users(&self) -> BTreeMap<&NatsUserName, (&str, &UserSpec)> {
        let users = self
            .all_accounts()
            .flat_map(|(account, spec)| spec.users.iter().map(move |(name, user)| (name, (account, user))));
        users.collect()
    }

    /// Returns the declared streams, buckets and object stores of all accounts.
    pub fn declared_streams(&self) -> impl Iterator<Item = DeclaredStream<'_>> {
        self.all_accounts().flat_map(|(account, AccountSpec { streams, kv, objects, .. })| {
            StreamKind::ALL.into_iter().zip([streams, kv, objects]).flat_map(move |(kind, declared)| {
                declared.iter().map(move |(name, spec)| DeclaredStream { account, kind, name, spec })
            })
        })
    }

    /// Returns the [server options](AccountSpec::server_options) of all accounts by name, or `None` if the default
    /// account is the only one and needs no options.
    #[must_use]
    pub fn account_options(&self) -> Option<Map<String, Value>> {
        let is_plain = self.default_account.server_options() == AccountSpec::default().server_options();
        if is_plain && self.accounts.is_empty() {
            return None;
        }

        let options =
            self.all_accounts().map(|(name, account)| (name.to_owned(), account.server_options().into()));
        Some(options.collect())
    }
}
