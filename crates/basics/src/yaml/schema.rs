//! Derives the keys of a configuration file from the structs that describe it.
//!
//! A file is defined once, with [`config_sections!`](crate::config_sections). Its JSON schema, the keys and defaults
//! that its reader uses, and the tables of its reference page all come from that definition.

use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, Schema};
use serde::Serialize;
use serde_json::{Value, json};

use crate::format_version;

/// Stands for the name of a section that the operator chooses, as in the dotted key `users.NAME.publish`.
pub(super) const NAME_PLACEHOLDER: &str = "NAME";

/// Defines the structs for the mappings of a configuration file. A `None` field is omitted when the file is written.
///
/// A key is written as `name: Type as "type name" = default`. The optional type name replaces the JSON type in the
/// reference. The optional default is a JSON literal or a constant, and is what the file's reader uses.
///
/// A key's doc comment is shown to operators. If the default depends on other values, end the comment with a sentence
/// that starts with `Default:`.
#[macro_export]
macro_rules! config_sections {
    ($($(#[$attr:meta])* $name:ident {
        $($(#[$key_attr:meta])* $key:ident: $value:ty $(as $type_name:tt)? $(= $default:tt)?,)*
    })*) => {$(
        #[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, schemars::JsonSchema)]
        #[schemars(deny_unknown_fields)]
        $(#[$attr])*
        pub struct $name {$(
            $(#[$key_attr])*
            #[serde(skip_serializing_if = "forest_basics::yaml::is_unset")]
            $(#[schemars(extend("x-type" = $type_name))])?
            $(#[schemars(extend("default" = $default))])?
            pub $key: $value,
        )*}
    )*};
}

/// Returns whether `value` serializes to null.
pub fn is_unset(value: &impl Serialize) -> bool {
    serde_json::to_value(value).is_ok_and(|value| value.is_null())
}

/// The top level of a configuration file.
pub trait ConfigFile: JsonSchema + Sized {
    /// The remedy to suggest for a file without settings.
    const EMPTY_FILE_REMEDY: &'static str;
    /// Keys that are deliberately unsupported, each with the remedy to suggest instead of a similar key.
    const UNSUPPORTED_KEYS: &'static [(&'static str, &'static str)] = &[];

    /// Generates the file's JSON schema. It has no references, and uses draft 7, which editors support best.
    #[must_use]
    fn file_schema() -> Schema {
        let mut schema = settings_schema::<Self>();
        if let Some(properties) = schema.ensure_object().get_mut("properties") {
            properties[format_version::KEY] = json!({
                "description": "Version of the file's format.",
                "const": format_version::SUPPORTED_VERSION,
            });
        }
        schema
    }

    /// Generates the list of the file's keys. It is not cached, so that a daemon frees it after reading the file.
    #[must_use]
    fn key_schema() -> ConfigKeySchema {
        let schema = settings_schema::<Self>().to_value();
        ConfigKeySchema {
            keys: keys_below("", &schema),
            schema,
            empty_file_remedy: Self::EMPTY_FILE_REMEDY,
            unsupported_keys: Self::UNSUPPORTED_KEYS,
        }
    }
}

/// Generates the schema of a file's settings, which do not include its format version.
fn settings_schema<T: JsonSchema>() -> Schema {
    let settings = SchemaSettings::draft07().with(|settings| settings.inline_subschemas = true);
    settings.into_generator().into_root_schema_for::<T>()
}

/// The valid keys of one kind of configuration file.
#[derive(Debug)]
pub struct ConfigKeySchema {
    pub(super) schema: Value,
    /// The keys of each mapping in the order of their definition, followed by those of its nested mappings.
    pub(super) keys: Vec<ConfigKey>,
    pub(super) empty_file_remedy: &'static str,
    pub(super) unsupported_keys: &'static [(&'static str, &'static str)],
}

impl ConfigKeySchema {
    /// Returns the key with the dotted `name`, if it is valid.
    #[must_use]
    pub fn key(&self, name: &str) -> Option<&ConfigKey> {
        self.keys.iter().find(|key| key.name == name)
    }

    /// Returns all keys that are not mappings of further keys, in order.
    pub fn value_keys(&self) -> impl Iterator<Item = &ConfigKey> {
        self.keys.iter().filter(|key| !is_section(&key.schema))
    }
}

/// A key of a configuration file.
#[derive(Debug)]
pub struct ConfigKey {
    /// The dotted name, such as `share.source`. The keys of a list's items are named like those of a mapping.
    pub name: String,
    /// Whether the mapping that contains the key must set it.
    pub is_required: bool,
    /// The JSON schema of the value.
    pub schema: Value,
}

impl ConfigKey {
    /// Splits the name into the dotted name of the containing mapping, which is empty at the top level, and the key.
    #[must_use]
    pub fn split_name(&self) -> (&str, &str) {
        self.name.rsplit_once('.').unwrap_or(("", &self.name))
    }

    /// Returns the JSON type of the value, such as `boolean`. It is `string` for an enum and for a choice of types.
    #[must_use]
    pub fn json_type(&self) -> &str {
        json_type(&self.schema)
    }

    /// Returns the names of the variants if the value is an enum or a list of one, and otherwise an empty list.
    #[must_use]
    pub fn allowed_values(&self) -> Vec<&str> {
        string_constants(self.schema.get("items").unwrap_or(&self.schema))
    }
}

/// Lists the keys at all depths below `section`, whose JSON schema is that of a mapping or of a list of mappings.
fn keys_below(section: &str, schema: &Value) -> Vec<ConfigKey> {
    let mapping = schema.get("items").unwrap_or(schema);
    let to_key = |(key, schema): (&String, &Value)| ConfigKey {
        name: join(section, key),
        is_required: mapping["required"].as_array().is_some_and(|keys| keys.contains(&key.as_str().into())),
        schema: schema.clone(),
    };
    let mut keys: Vec<_> = properties(mapping).map(to_key).collect();
    let named_section = &mapping["additionalProperties"];
    if is_section(named_section) {
        keys.push(to_key((&NAME_PLACEHOLDER.to_owned(), named_section)));
    }
    let nested: Vec<_> = keys.iter().flat_map(|key| keys_below(&key.name, &key.schema)).collect();
    keys.into_iter().chain(nested).collect()
}

/// Returns whether `schema` describes a mapping with known keys.
pub(super) fn is_section(schema: &Value) -> bool {
    schema.get("properties").is_some()
}

pub(super) fn properties(schema: &Value) -> impl Iterator<Item = (&String, &Value)> {
    schema["properties"].as_object().into_iter().flatten()
}

pub(super) fn json_type(schema: &Value) -> &str {
    // An optional value has the two types `[type, "null"]`.
    let types = &schema["type"];
    let name = if types[1] == "null" { &types[0] } else { types };
    name.as_str().unwrap_or("string")
}

pub(super) fn string_constants(schema: &Value) -> Vec<&str> {
    let alternatives =
        ["anyOf", "oneOf", "enum"].into_iter().filter_map(|keyword| schema[keyword].as_array());
    let constant = schema.as_str().or(schema["const"].as_str());
    constant.into_iter().chain(alternatives.flatten().flat_map(string_constants)).collect()
}

/// Returns the dotted name of `key` in the mapping `section`.
pub(super) fn join(section: &str, key: &str) -> String {
    match section {
        "" => key.to_owned(),
        section => format!("{section}.{key}"),
    }
}
