//! The parts of the spec that carry nats-server's own fields, such as the configuration of a stream.
//!
//! Each kind of object has a table of [`Field`]s, from which its parser, its JSON schema and its conversions follow:
//!
//! ```text
//!   YAML ──parse──► FieldValues ──write_to──► the server's JSON (nanoseconds and bytes)
//!                  ("30d", "10GiB") ◄──read_from──
//! ```
//!
//! [`FieldValues`] has one spelling for each value and omits defaults, so two of them are equal if they mean the same.

use forest_basics::yaml::{ConfigField, ConfigProblem, serialize_with_plain_numbers};
use jiff::Timestamp;
use schemars::Schema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::Interval;
use super::effects::{FieldUpdate, UpdateEffect, UpdateRule};
use super::values::{DURATION_UNITS, SIZE_UNITS, format_in_units, format_value, parse_bytes, parse_nanos};
use crate::nats::monitor::RetentionPolicy;
use crate::nats::names::NatsSubject;

/// The prefixes of the metadata keys that the server and the agents maintain.
const RESERVED_METADATA_PREFIXES: [&str; 2] = ["_nats.", "forest."];
/// The server's limit for a description.
const MAX_DESCRIPTION_BYTES: usize = 4096;
/// The server's limit for all metadata of an object.
const MAX_METADATA_BYTES: usize = 128 << 10;

/// One field of a kind of object.
#[derive(Debug, Clone, Copy)]
pub struct Field {
    /// The key in the spec.
    pub name: &'static str,
    /// The effect of an update, or `None` for a part of another field, which is compared as a whole.
    rule: Option<UpdateRule>,
    /// The key in the server's JSON. It differs from `name` for a bucket, which the server knows as a stream, and for a
    /// field that is kept in the metadata.
    api_name: &'static str,
    kind: FieldKind,
    is_required: bool,
    /// The description for operators. It ends with a sentence that starts with `Default:` if there is one to explain.
    doc: &'static str,
}

/// The type of a field's value.
#[derive(Debug, Clone, Copy)]
pub(super) enum FieldKind {
    Text,
    /// Text for people, which may have several lines.
    Description,
    Subject,
    Flag,
    /// One of these words. The first is the default.
    Choice(&'static [&'static str]),
    /// A whole number in this range. 0 stands for the default.
    Integer(i64, i64),
    /// A count that applies only if it is positive.
    Limit,
    /// A number of bytes that applies only if it is positive.
    Size,
    Duration,
    Time,
    /// Arbitrary keys with text values.
    Metadata,
    /// A duration or `never` that only the agents read. The server keeps it in the object's metadata, so it must follow that
    /// field in a table.
    AgentInterval,
    Section(&'static [Field]),
    List(&'static FieldKind),
}

impl Field {
    pub(super) const fn new(
        name: &'static str,
        rule: UpdateRule,
        kind: FieldKind,
        doc: &'static str,
    ) -> Self {
        Self { rule: Some(rule), ..Self::part(name, kind, doc) }
    }

    pub(super) const fn part(name: &'static str, kind: FieldKind, doc: &'static str) -> Self {
        Self { name, api_name: name, kind, rule: None, is_required: false, doc }
    }

    pub(super) const fn required(self) -> Self {
        Self { is_required: true, ..self }
    }

    pub(super) const fn stored_as(self, api_name: &'static str) -> Self {
        Self { api_name, ..self }
    }

    /// Returns the effect that the field has in an update. `objects` are the results of [`FieldValues::to_api`] before and
    /// after it, and `retention` is the policy that the stream has afterwards.
    #[must_use]
    pub fn effect(&self, objects: &[Value; 2], retention: &RetentionPolicy) -> UpdateEffect {
        let [old, new] = objects.each_ref().map(|object| self.value_in(object));
        self.rule.map_or(UpdateEffect::Fixed, |rule| {
            rule(FieldUpdate { key: self.api_name, old, new, objects, retention })
        })
    }

    /// Returns the field's value in `values` for people, or the word for its default if it is omitted.
    #[must_use]
    pub fn format(&self, values: &FieldValues) -> String {
        values.get(self.name).map_or_else(|| self.default_label().to_owned(), format_value)
    }

    /// Returns the field's value in the server's JSON `config`.
    fn value_in<'a>(&self, config: &'a Value) -> &'a Value {
        match self.kind {
            FieldKind::AgentInterval => &config["metadata"][self.api_name],
            _ => &config[self.api_name],
        }
    }

    /// Returns the part of the server's JSON `config` that holds the field, or `None` if that is no object.
    fn parent_in<'a>(&self, config: &'a mut Map<String, Value>) -> Option<&'a mut Map<String, Value>> {
        match self.kind {
            FieldKind::AgentInterval => config.entry("metadata").or_insert_with(|| json!({})).as_object_mut(),
            _ => Some(config),
        }
    }

    fn default_label(&self) -> &'static str {
        match self.kind {
            FieldKind::Choice(words) => words[0],
            FieldKind::Flag => "false",
            FieldKind::Limit | FieldKind::Size => "unlimited",
            FieldKind::AgentInterval => "default",
            _ => "none",
        }
    }

    fn schema(&self) -> Value {
        let mut schema = self.kind.schema();
        schema["description"] = self.doc.into();
        schema
    }
}

/// The values of an object's fields, by their keys in the spec.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FieldValues(#[serde(serialize_with = "serialize_with_plain_numbers")] pub Map<String, Value>);

impl FieldValues {
    /// Returns the values that `fields` have in the server's JSON `config`.
    #[must_use]
    pub fn read_from(fields: &[Field], config: &Value) -> Self {
        let read = |field: &Field| Some((field.name.to_owned(), field.kind.to_spec(field.value_in(config))?));
        Self(fields.iter().filter_map(read).collect())
    }

    /// Gives all `fields` of the server's JSON object `config` these values, or their defaults. Its other fields stay.
    pub fn write_to(&self, fields: &[Field], config: &mut Value) {
        let Some(config) = config.as_object_mut() else { return };
        for field in fields {
            let Some(parent) = field.parent_in(config) else { continue };
            let previous = parent.shift_remove(field.api_name);
            let value = self.0.get(field.name).map(|value| field.kind.to_api(value));
            let value = match field.kind {
                FieldKind::Choice(words) => value.or(Some(words[0].into())),
                FieldKind::Metadata => {
                    let previous = previous.iter().filter_map(Value::as_object).flatten();
                    let reserved = previous.filter(|(key, _)| is_reserved_metadata(key));
                    let all = reserved.chain(value.iter().filter_map(Value::as_object).flatten());
                    Some(all.map(|(key, value)| (key.clone(), value.clone())).collect())
                }
                _ => value,
            };
            parent.extend(value.map(|value| (field.api_name.to_owned(), value)));
        }
    }

    /// Returns the server's JSON object for these values.
    #[must_use]
    pub fn to_api(&self, fields: &[Field]) -> Value {
        let mut config = json!({});
        self.write_to(fields, &mut config);
        config
    }

    /// Returns the value of the field `name`, or `None` if it has its default.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Value> {
        self.0.get(name)
    }

    /// Returns the items of the field `name`, which is a list of texts.
    pub fn texts(&self, name: &str) -> impl Iterator<Item = &str> {
        self.get(name).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str)
    }

    pub(super) fn parse(fields: &[Field], table: &ConfigField<'_>) -> Result<Self, ConfigProblem> {
        Ok(Self::read_from(fields, &parse_section(fields, table)?))
    }
}

/// Reads a section into the server's JSON.
fn parse_section(fields: &[Field], table: &ConfigField<'_>) -> Result<Value, ConfigProblem> {
    let mut config = Map::new();
    for field in fields {
        if let Some(value) = table.get(field.name)
            && let Some(parent) = field.parent_in(&mut config)
        {
            parent.insert(field.api_name.to_owned(), field.kind.parse(&value)?);
        }
    }
    Ok(config.into())
}

/// Returns the JSON schema of a section with `fields`.
pub(super) fn section_schema(fields: &[Field]) -> Value {
    let properties: Map<_, _> = fields.iter().map(|field| (field.name.to_owned(), field.schema())).collect();
    let required: Vec<_> = fields.iter().filter(|field| field.is_required).map(|field| field.name).collect();
    json!({"type": "object", "properties": properties, "required": required, "additionalProperties": false})
}

/// Returns the JSON schema of a mapping from names to sections with the schema `section`.
pub(super) fn named_sections_schema(section: &Value, type_name: &str) -> Value {
    json!({"type": "object", "additionalProperties": section, "x-type": type_name})
}

pub(super) fn to_schema(json: Value) -> Schema {
    json.try_into().unwrap_or_default()
}

fn is_reserved_metadata(key: &str) -> bool {
    RESERVED_METADATA_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

impl FieldKind {
    /// Reads a value of the spec, and returns it as the server has it.
    fn parse(self, field: &ConfigField<'_>) -> Result<Value, ConfigProblem> {
        Ok(match self {
            Self::Text
            | Self::Description
            | Self::Flag
            | Self::Choice(_)
            | Self::Integer(..)
            | Self::Limit => field.decode()?,
            Self::Subject => field.parse::<NatsSubject>("")?.as_str().into(),
            Self::Size => {
                let remedy = "use a whole number with a unit, such as 512MiB";
                let bytes = parse_bytes(field.text()?);
                bytes.ok_or_else(|| field.problem("is not a valid size", remedy))?.into()
            }
            Self::Duration => {
                let remedy = "use a number with a unit, such as 30s, 7d or 1y, of at most 292 years";
                let nanos = parse_nanos(field.text()?);
                nanos.ok_or_else(|| field.problem("is not a valid duration", remedy))?.into()
            }
            Self::AgentInterval => {
                field.parse::<Interval>("use a duration such as 26h, or `never`")?.to_string().into()
            }
            Self::Time => {
                field.parse::<Timestamp>("use a time such as 2026-01-31T12:00:00Z")?.to_string().into()
            }

            Self::Metadata => {
                let mut metadata = Map::new();
                for (key, value) in field.pairs()? {
                    if is_reserved_metadata(key) {
                        let message = "has a key that the servers or the agents maintain";
                        return Err(value.problem(message, "remove that key"));
                    }
                    metadata.insert(key.to_owned(), Value::from(value.text()?));
                }
                metadata.into()
            }
            Self::Section(fields) => parse_section(fields, field)?,
            Self::List(item) => {
                field.list()?.iter().map(|field| item.parse(field)).collect::<Result<_, _>>()?
            }
        })
    }

    /// Returns the spelling of the server's `value` in the spec, or `None` if it is the default.
    fn to_spec(self, value: &Value) -> Option<Value> {
        let positive = || value.as_i64().filter(|number| *number > 0);
        let value = match self {
            Self::Text | Self::Description | Self::Subject => {
                value.as_str().filter(|text| !text.is_empty())?.into()
            }
            Self::Flag => value.as_bool().filter(|is_set| *is_set)?.into(),
            Self::Choice(words) => {
                value.as_str().filter(|word| !word.is_empty() && *word != words[0])?.into()
            }
            Self::Integer(..) => value.as_i64().filter(|number| *number != 0)?.into(),
            Self::Limit => positive()?.into(),
            Self::Size => format_in_units(positive()?, &SIZE_UNITS),
            Self::Duration => format_in_units(positive()?, &DURATION_UNITS),
            Self::AgentInterval => value.as_str()?.parse::<Interval>().ok()?.to_string().into(),
            Self::Time => value.as_str()?.parse::<Timestamp>().ok()?.to_string().into(),
            Self::Metadata => {
                let entries = value.as_object()?.iter().filter(|(key, _)| !is_reserved_metadata(key));
                entries.map(|(key, value)| (key.clone(), value.clone())).collect()
            }
            Self::Section(fields) => FieldValues::read_from(fields, value).0.into(),
            Self::List(item) => value.as_array()?.iter().filter_map(|value| item.to_spec(value)).collect(),
        };

        let is_empty = value == json!({}) || value == json!([]);
        if is_empty { None } else { Some(value) }
    }

    fn to_api(self, value: &Value) -> Value {
        match (self, value) {
            (Self::Size, Value::String(text)) => parse_bytes(text).into(),
            (Self::Duration, Value::String(text)) => parse_nanos(text).into(),
            (Self::Section(fields), Value::Object(values)) => FieldValues(values.clone()).to_api(fields),
            (Self::List(item), Value::Array(values)) => {
                values.iter().map(|value| item.to_api(value)).collect()
            }
            _ => value.clone(),
        }
    }

    pub(super) fn schema(self) -> Value {
        match self {
            Self::Text => json!({"type": "string"}),
            Self::Description => json!({"type": "string", "x-max-bytes": MAX_DESCRIPTION_BYTES}),
            Self::Subject => json!({"type": "string", "x-type": "subject"}),
            Self::Flag => json!({"type": "boolean", "default": false}),
            Self::Choice(words) => json!({"enum": words, "default": words[0]}),
            Self::Integer(min, i64::MAX) => json!({"type": "integer", "minimum": min}),
            Self::Integer(min, max) => json!({"type": "integer", "minimum": min, "maximum": max}),
            Self::Limit => Self::Integer(-1, i64::MAX).schema(),
            Self::Size => json!({"type": ["string", "integer"], "x-type": "size"}),
            Self::Duration => json!({"type": ["string", "integer"], "x-type": "duration"}),
            Self::AgentInterval => json!({"type": "string", "x-type": "duration"}),
            Self::Time => json!({"type": "string", "x-type": "time"}),
            Self::Metadata => {
                let value = json!({"x-max-bytes": MAX_METADATA_BYTES});
                json!({"type": "object", "additionalProperties": value, "x-type": "map of strings"})
            }
            Self::Section(fields) => section_schema(fields),
            Self::List(item) => {
                let item = item.schema();
                let item_name = item["x-type"].as_str().or(item["type"].as_str()).unwrap_or_default();
                json!({"type": "array", "x-type": format!("list of {item_name}s"), "items": item})
            }
        }
    }
}
