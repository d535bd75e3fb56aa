//! Typed access to the mappings of a configuration file. Each value has its dotted key and position, so that validation
//! errors can name both.

use std::fmt::Display;
use std::str::FromStr;

use super::error::{ConfigProblem, YamlLineAndColumn};
use super::raw::{self, YamlKey, YamlNode, YamlValue};
use super::schema::{ConfigKey, ConfigKeySchema, NAME_PLACEHOLDER, join};
use crate::env_var::is_valid_name;
use crate::format_version;
use crate::suggest::closest_match;

/// Stands in for a value that is neither in the file nor has a default.
static ABSENT: YamlNode = YamlNode { position: YamlLineAndColumn::START, kind: YamlValue::Empty };

/// A mapping of a configuration file that has been checked to contain only known keys.
#[derive(Debug)]
pub struct KeyCheckedYamlMapping<'a> {
    schema: &'a ConfigKeySchema,
    path: String,
    position: YamlLineAndColumn,
    node: &'a YamlNode,
}

/// A value in a configuration file, with its dotted key.
#[derive(Debug, Clone)]
pub struct ConfigField<'a> {
    schema: &'a ConfigKeySchema,
    path: String,
    node: &'a YamlNode,
}

impl<'a> KeyCheckedYamlMapping<'a> {
    /// Returns the configuration file's top-level mapping. `schema` defines its keys and those of all nested mappings.
    ///
    /// # Errors
    /// Returns [`ConfigProblem`] if the top level is not a mapping, declares another format or has an unknown key.
    pub fn root(node: &'a YamlNode, schema: &'a ConfigKeySchema) -> Result<Self, ConfigProblem> {
        // The version comes first, because the keys of a later format would be reported as mistakes.
        if let Some(version) = node.find(format_version::KEY) {
            let field = ConfigField { schema, path: format_version::KEY.to_owned(), node: version };
            format_version::check(field.text()?)
                .map_err(|err| field.problem(err.to_string(), "install a release that reads this format"))?;
        }
        let path = String::new();
        ConfigField { schema, path, node }.table()
    }

    /// Returns the value of `key`, if present. An empty mapping counts as absent, because all its lines may be
    /// commented out. Any other empty value is returned, and fails when it is read.
    pub fn get(&self, key: &str) -> Option<ConfigField<'a>> {
        let field =
            ConfigField { schema: self.schema, path: join(&self.path, key), node: self.node.find(key)? };
        let is_empty = matches!(field.node.kind, YamlValue::Empty);
        (!is_empty || valid_keys(self.schema, &field.path).is_empty()).then_some(field)
    }

    /// Returns the value of `key`, or else the default in its definition. Without either, reading the value fails.
    pub fn get_or_default(&self, key: &'static str) -> ConfigField<'a> {
        self.get(key).unwrap_or_else(|| {
            let path = join(&self.path, key);
            let node = self.schema.key(&path).map_or(&ABSENT, |key| &key.default);
            ConfigField { schema: self.schema, path, node }
        })
    }

    /// Returns the mapping at `key`. An absent mapping is returned as empty, so that its keys use their defaults.
    ///
    /// # Errors
    /// Returns [`ConfigProblem`] if the value is not a mapping or has an unknown key.
    pub fn section(&self, key: &'static str) -> Result<Self, ConfigProblem> {
        match self.get(key) {
            Some(field) => field.table(),
            None => Ok(Self { path: join(&self.path, key), node: &ABSENT, ..*self }),
        }
    }

    /// Checks the keys and the types of all values in this mapping at any depth, but not the content of strings. It
    /// supports sections, strings, booleans and lists of strings.
    ///
    /// # Errors
    /// Returns [`ConfigProblem`] for the first unknown key or value of the wrong type.
    pub fn check_types(&self) -> Result<(), ConfigProblem> {
        let keys = valid_keys(self.schema, &self.path);
        keys.into_iter().filter_map(|key| self.get(key)).try_for_each(ConfigField::check_type)
    }

    /// Returns the configuration value at the dotted `name`, if present. Use it for cross-field rules after each value
    /// has been validated.
    pub fn find(&self, name: &str) -> Option<ConfigField<'a>> {
        self.node.find(name).map(|node| ConfigField { schema: self.schema, path: name.to_owned(), node })
    }

    /// Creates a configuration error for the value at `name`. If the value is a default, the position is that of this
    /// mapping.
    pub fn problem(
        &self,
        name: &str,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) -> ConfigProblem {
        ConfigProblem {
            position: self.find(name).map_or(self.position, |field| field.node.position),
            key: name.to_owned(),
            message: message.into(),
            remedy: remedy.into(),
        }
    }

    /// Returns the value of the required `key`. `example` is a sample value for the error message.
    ///
    /// # Errors
    /// Returns [`ConfigProblem`] if the key is missing.
    pub fn require(&self, key: &'static str, example: &str) -> Result<ConfigField<'a>, ConfigProblem> {
        self.get(key).ok_or_else(|| ConfigProblem {
            position: self.position,
            key: join(&self.path, key),
            message: "missing".to_owned(),
            remedy: match self.path.as_str() {
                "" => format!("add a line `{key}: {example}` at the top level"),
                path => format!("add `{key}: {example}` under `{path}`"),
            },
        })
    }
}

impl<'a> ConfigField<'a> {
    /// Returns the definition of this value's key, or `None` inside a mapping with arbitrary keys.
    #[must_use]
    pub fn key(&self) -> Option<&'a ConfigKey> {
        self.schema.key(&self.path)
    }

    /// Returns whether the key has no value, as when all lines of a mapping are commented out.
    #[must_use]
    pub fn is_unset(&self) -> bool {
        matches!(self.node.kind, YamlValue::Empty)
    }

    /// Creates a configuration error for this value.
    pub fn problem(&self, message: impl Into<String>, remedy: impl Into<String>) -> ConfigProblem {
        ConfigProblem {
            position: self.node.position,
            key: self.path.clone(),
            message: message.into(),
            remedy: remedy.into(),
        }
    }

    /// Returns the configuration value as a non-empty, single-line string.
    ///
    /// # Errors
    /// Returns [`ConfigProblem`] if the value is empty or not a plain scalar.
    pub fn text(&self) -> Result<&'a str, ConfigProblem> {
        match &self.node.kind {
            YamlValue::Text(text) if !text.is_empty() => Ok(text),
            YamlValue::Text(_) => Err(self.problem("is empty", "set a value, or remove the key")),
            _ => Err(self.type_mismatch("a single value")),
        }
    }

    /// Parses the configuration value. An error combines the parser's message with `remedy`.
    ///
    /// # Errors
    /// Returns [`ConfigProblem`] if the value is not a plain scalar or does not parse.
    pub fn parse<T>(&self, remedy: &str) -> Result<T, ConfigProblem>
    where
        T: FromStr,
        T::Err: Display,
    {
        self.text()?.parse().map_err(|err: T::Err| self.problem(err.to_string(), remedy))
    }

    /// Returns the configuration value as a boolean.
    ///
    /// # Errors
    /// Returns [`ConfigProblem`] if the value is neither `true` nor `false`.
    pub fn as_bool(&self) -> Result<bool, ConfigProblem> {
        match self.text()? {
            "true" => Ok(true),
            "false" => Ok(false),
            _ => Err(self.problem("is neither true nor false", "write true or false")),
        }
    }

    /// Returns the items of a configuration value that is a list.
    ///
    /// # Errors
    /// Returns [`ConfigProblem`] if the value is not a list.
    pub fn list(&self) -> Result<Vec<Self>, ConfigProblem> {
        let YamlValue::List(items) = &self.node.kind else {
            return Err(self.type_mismatch("a list such as [a, b]"));
        };
        let item = |node: &'a YamlNode| Self { schema: self.schema, path: self.path.clone(), node };
        Ok(items.iter().map(item).collect())
    }

    /// Converts each item of a list with `parse`.
    ///
    /// # Errors
    /// Returns [`ConfigProblem`] if the value is not a list or `parse` rejects an item.
    pub fn parse_list<T>(
        &self,
        parse: impl Fn(&Self) -> Result<T, ConfigProblem>,
    ) -> Result<Vec<T>, ConfigProblem> {
        self.list()?.iter().map(parse).collect()
    }

    /// Returns the names and values of a mapping with arbitrary keys, in file order.
    ///
    /// # Errors
    /// Returns [`ConfigProblem`] if the value is not a mapping.
    pub fn pairs(&self) -> Result<Vec<(&'a str, Self)>, ConfigProblem> {
        let YamlValue::Map(entries) = &self.node.kind else {
            return Err(self.type_mismatch("a mapping of `NAME: value` lines"));
        };
        let value = |(key, node): &'a (YamlKey, YamlNode)| {
            // Put only valid variable names in error messages. Anything else may be a misplaced secret, such as an API
            // key with dashes.
            let path = if is_valid_name(&key.name) { join(&self.path, &key.name) } else { self.path.clone() };
            (key.name.as_str(), Self { schema: self.schema, path, node })
        };
        Ok(entries.iter().map(value).collect())
    }

    /// Converts a mapping from names that the operator chooses to sections with known keys, in file order.
    ///
    /// # Errors
    /// Returns [`ConfigProblem`] if the value is not a mapping, a name is invalid, or `parse` rejects a section.
    pub fn parse_named_sections<N, T>(
        &self,
        parse: impl Fn(&KeyCheckedYamlMapping<'a>) -> Result<T, ConfigProblem>,
    ) -> Result<Vec<(N, T)>, ConfigProblem>
    where
        N: FromStr,
        N::Err: Display,
    {
        let YamlValue::Map(entries) = &self.node.kind else {
            return Err(self.type_mismatch("a mapping of `NAME: { key: value }` lines"));
        };
        let mut sections = Vec::new();
        for (key, node) in entries {
            let name = key.name.parse::<N>().map_err(|err| ConfigProblem {
                position: key.position,
                ..self.problem("invalid name", err.to_string())
            })?;
            let field = Self { schema: self.schema, path: join(&self.path, NAME_PLACEHOLDER), node };
            // The path may have the placeholders of outer sections, which their own callers replace.
            let section =
                field.clone().table().and_then(|table| parse(&table)).map_err(|problem| ConfigProblem {
                    key: problem.key.replacen(&field.path, &join(&self.path, &key.name), 1),
                    ..problem
                })?;
            sections.push((name, section));
        }
        Ok(sections)
    }

    /// Returns the configuration value as a mapping with known keys.
    ///
    /// # Errors
    /// Returns [`ConfigProblem`] if the value is not a mapping or has an unknown key.
    pub fn table(self) -> Result<KeyCheckedYamlMapping<'a>, ConfigProblem> {
        let YamlValue::Map(entries) = &self.node.kind else {
            return Err(self.type_mismatch("a mapping of `key: value` lines"));
        };
        let valid_keys = valid_keys(self.schema, &self.path);
        let is_valid =
            |name: &str| valid_keys.contains(&name) || (self.path.is_empty() && name == format_version::KEY);
        match entries.iter().find(|(key, _)| !is_valid(&key.name)) {
            Some((key, _)) => Err(unknown_key_problem(self.schema, &self.path, key, &valid_keys)),
            None => Ok(KeyCheckedYamlMapping {
                schema: self.schema,
                path: self.path,
                position: self.node.position,
                node: self.node,
            }),
        }
    }

    fn check_type(self) -> Result<(), ConfigProblem> {
        match self.key().map_or("string", ConfigKey::json_type) {
            "object" => self.table()?.check_types(),
            "array" => self.parse_list(Self::text).map(drop),
            "boolean" => self.as_bool().map(drop),
            _ => self.text().map(drop),
        }
    }

    fn type_mismatch(&self, expected: &str) -> ConfigProblem {
        let actual = match &self.node.kind {
            YamlValue::Empty if self.path.is_empty() => {
                return self.problem("the file contains no settings", self.schema.empty_file_remedy);
            }
            YamlValue::Empty => return self.problem("has no value", "set one, or remove the key"),
            YamlValue::RejectedScalar => {
                return self.problem(
                    "is not plain text on one line",
                    "write it on one line, without control characters",
                );
            }
            YamlValue::Text(_) => "a single value",
            YamlValue::List(_) => "a list",
            YamlValue::Map(_) => "a mapping",
        };
        let subject = if self.path.is_empty() { "the file " } else { "" };
        self.problem(format!("{subject}is {actual}"), format!("expected {expected}"))
    }
}

/// Returns the keys that the mapping with the dotted name `path` may contain.
fn valid_keys<'a>(schema: &'a ConfigKeySchema, path: &str) -> Vec<&'a str> {
    let keys = schema.keys.iter().map(ConfigKey::split_name);
    keys.filter(|(section, _)| *section == path).map(|(_, key)| key).collect()
}

fn unknown_key_problem(
    schema: &ConfigKeySchema,
    path: &str,
    key: &YamlKey,
    valid_keys: &[&str],
) -> ConfigProblem {
    if !raw::is_plain_key(&key.name) {
        return ConfigProblem::without_key(
            key.position,
            "invalid key",
            format!("valid keys: {}", valid_keys.join(", ")),
        );
    }
    ConfigProblem {
        position: key.position,
        key: join(path, &key.name),
        message: "unknown key".to_owned(),
        remedy: unknown_key_remedy(schema, path, &key.name, valid_keys),
    }
}

fn unknown_key_remedy(schema: &ConfigKeySchema, path: &str, key: &str, valid_keys: &[&str]) -> String {
    if let Some((_, remedy)) = schema.unsupported_keys.iter().find(|(name, _)| *name == key) {
        return (*remedy).to_owned();
    }
    if let Some(suggestion) = closest_match(key, valid_keys.iter().copied()) {
        return format!("did you mean `{suggestion}`?");
    }
    match schema.keys.iter().map(ConfigKey::split_name).find(|(_, name)| *name == key) {
        Some(("", _)) => format!("`{key}` belongs at the top level"),
        Some((table, _)) => format!("`{key}` belongs under `{table}`"),
        // The options under `server` are passed through, so there is no list in which to look the key up.
        None if path.is_empty() && valid_keys.contains(&"server") => format!(
            "valid keys: {}; if `{key}` is an option of nats-server, put it under `server:`",
            valid_keys.join(", ")
        ),
        None => format!("valid keys: {}", valid_keys.join(", ")),
    }
}
