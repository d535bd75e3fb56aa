//! A place in a configuration file: its dotted key, its position and its schema. Every error is created from one.

use std::fmt::Display;
use std::str::FromStr;

use serde_json::Value;

use super::error::{ConfigProblem, YamlLineAndColumn};
use super::raw::{self, YamlKey, YamlNode, YamlValue};
use super::schema::{NAME_PLACEHOLDER, is_section, join, json_type};
use crate::env_var;

/// A value or a section of a configuration file, which the file may omit.
#[derive(Debug, Clone)]
pub struct ConfigField<'a> {
    /// The JSON schema of the value. It is not an object below a key that takes values of any shape.
    pub(super) schema: &'a Value,
    /// The dotted key of the value, such as `machine.provider`.
    pub path: String,
    /// The position of the value, or of the closest section around it if it is omitted.
    pub(super) position: YamlLineAndColumn,
    pub(super) node: Option<&'a YamlNode>,
}

impl<'a> ConfigField<'a> {
    /// Returns the field at the dotted `key` below this one, whether or not the file has it.
    #[must_use]
    pub fn at(&self, key: &str) -> Self {
        key.split('.')
            .fold(self.clone(), |field, name| field.child(name, field.node.and_then(|node| node.find(name))))
    }

    /// Returns the field at the dotted `key` below this one, if the file has it.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<Self> {
        Some(self.at(key)).filter(|field| field.node.is_some())
    }

    /// Returns the field `key` of this section.
    ///
    /// # Errors
    /// Returns [`ConfigProblem`] if the key is missing. The remedy is the key's `x-remedy-if-missing`, or shows
    /// the first of its `examples`.
    pub fn require(&self, key: &str) -> Result<Self, ConfigProblem> {
        self.get(key).ok_or_else(|| {
            let field = self.at(key);
            if let Some(remedy) = field.schema["x-remedy-if-missing"].as_str() {
                return field.problem("missing", remedy);
            }

            let example = match &field.schema["examples"][0] {
                Value::Null => "…".to_owned(),
                Value::String(text) if !text.contains(['[', '{']) => text.clone(),
                quoted => quoted.to_string(),
            };
            let remedy = match self.path.as_str() {
                "" => format!("add a line `{key}: {example}` at the top level"),
                path => format!("add `{key}: {example}` under `{path}`"),
            };
            field.problem("missing", remedy)
        })
    }

    /// Creates a configuration error for this field.
    pub fn problem(&self, message: impl Into<String>, remedy: impl Into<String>) -> ConfigProblem {
        ConfigProblem { key: self.path.clone(), ..ConfigProblem::without_key(self.position, message, remedy) }
    }

    /// Creates a configuration error for the field at the dotted `key` below this one.
    pub fn problem_at(
        &self,
        key: &str,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) -> ConfigProblem {
        ConfigProblem { key: join(&self.path, key), ..self.at(key).problem(message, remedy) }
    }

    /// Returns the value, or else its default, as a non-empty line. A key whose schema has `x-max-bytes` takes any text of
    /// up to that length instead.
    ///
    /// # Errors
    /// Returns [`ConfigProblem`] if the value is empty, too long or not a plain scalar.
    pub fn text(&self) -> Result<&'a str, ConfigProblem> {
        if let Some(YamlValue::Text(text) | YamlValue::FreeText(text)) = self.value() {
            let own_limit = self.schema["x-max-bytes"].as_u64();
            let limit = own_limit.unwrap_or(raw::MAX_SCALAR_BYTES as u64);
            if text.len() as u64 > limit {
                let message = format!("has {} bytes, which exceeds the limit of {limit}", text.len());
                return Err(self.problem(message, "shorten it"));
            }
            if own_limit.is_some() {
                return Ok(text);
            }
        }

        match self.node.map_or(self.schema["default"].as_str(), YamlNode::text) {
            Some("") => Err(self.problem("is empty", "set a value, or remove the key")),
            Some(text) => Ok(text),
            None => Err(self.type_mismatch("a single value")),
        }
    }

    /// Parses the value. An error combines the parser's message with `remedy`.
    ///
    /// # Errors
    /// Returns [`ConfigProblem`] if the value is not a plain scalar or does not parse.
    pub fn parse<T: FromStr<Err: Display>>(&self, remedy: &str) -> Result<T, ConfigProblem> {
        self.text()?.parse().map_err(|err: T::Err| self.problem(err.to_string(), remedy))
    }

    /// Applies `rule` to the value at the dotted `key`, or to each item if that is a list, and returns the results.
    /// There are none if the file omits the key.
    ///
    /// # Errors
    /// Returns the first error of `rule`.
    pub fn check<T>(
        &self,
        key: &str,
        rule: impl FnMut(&Self) -> Result<T, ConfigProblem>,
    ) -> Result<Vec<T>, ConfigProblem> {
        let field = self.at(key);
        field.list().unwrap_or_else(|_| vec![field]).iter().map(rule).collect()
    }

    /// Checks that the names in the mapping at `key` have the syntax of `N`.
    ///
    /// # Errors
    /// Returns the position of the first invalid name.
    pub fn check_names<N: FromStr<Err: Display>>(&self, key: &str) -> Result<(), ConfigProblem> {
        let field = self.at(key);
        for (YamlKey { name, position }, _) in field.entries()? {
            if let Err(err) = name.parse::<N>() {
                return Err(ConfigProblem {
                    position: *position,
                    ..field.problem("invalid name", err.to_string())
                });
            }
        }
        Ok(())
    }

    /// Returns the items of a list. An omitted list is empty.
    ///
    /// # Errors
    /// Fails for any other value.
    pub fn list(&self) -> Result<Vec<Self>, ConfigProblem> {
        let item = |node| self.nested(&self.schema["items"], self.path.clone(), Some(node));
        match self.value() {
            None => Ok(Vec::new()),
            Some(YamlValue::List(items)) => Ok(items.iter().map(item).collect()),
            Some(_) => Err(self.type_mismatch("a list such as [a, b]")),
        }
    }

    /// Returns the names and values of a mapping, in file order. An omitted mapping is empty.
    ///
    /// # Errors
    /// Returns [`ConfigProblem`] if the value is not a mapping.
    pub fn pairs(&self) -> Result<Vec<(&'a str, Self)>, ConfigProblem> {
        let pairs =
            self.entries()?.iter().map(|(key, node)| (key.name.as_str(), self.child(&key.name, Some(node))));
        Ok(pairs.filter(|(_, field)| field.node.is_some()).collect())
    }

    pub(super) fn entries(&self) -> Result<&'a [(YamlKey, YamlNode)], ConfigProblem> {
        match self.value() {
            None => Ok(&[]),
            Some(YamlValue::Map(entries)) => Ok(entries),
            Some(_) if is_section(self.schema) => Err(self.type_mismatch("a mapping of `key: value` lines")),
            Some(_) => Err(self.type_mismatch("a mapping of `NAME: value` lines")),
        }
    }

    pub(super) fn value(&self) -> Option<&'a YamlValue> {
        self.node.map(|node| &node.kind)
    }

    fn child(&self, name: &str, node: Option<&'a YamlNode>) -> Self {
        if let Some(schema) = self.schema["properties"].get(name) {
            // A mapping without a value counts as omitted, because all its lines may be commented out.
            let has_keys =
                json_type(schema) == "object" || is_section(schema) || is_section(&schema["items"]);
            let node = node.filter(|node| !(has_keys && matches!(node.kind, YamlValue::Empty)));
            return self.nested(schema, join(&self.path, name), node);
        }
        // Errors show only what looks like a name. Anything else may be a misplaced secret, such as an API key with
        // dashes among variables.
        let schema = &self.schema["additionalProperties"];
        let path = if is_section(schema) {
            join(&self.path, if raw::is_plain_key(name) { name } else { NAME_PLACEHOLDER })
        } else if env_var::is_valid_name(name) {
            join(&self.path, name)
        } else {
            self.path.clone()
        };
        self.nested(schema, path, node)
    }

    fn nested(&self, schema: &'a Value, path: String, node: Option<&'a YamlNode>) -> Self {
        // A key that takes a mapping or another kind of value has a schema for each.
        let is_mapping = node.is_some_and(|node| matches!(node.kind, YamlValue::Map(_)));
        let shape = if is_mapping { "object" } else { "array" };
        let mut alternatives = schema["anyOf"].as_array().into_iter().flatten();
        let schema = alternatives.find(|schema| json_type(schema) == shape).unwrap_or(schema);
        Self { schema, path, position: node.map_or(self.position, |node| node.position), node }
    }

    fn type_mismatch(&self, expected: &str) -> ConfigProblem {
        let actual = match self.value() {
            None | Some(YamlValue::Empty) => {
                return self.problem("has no value", "set one, or remove the key");
            }
            Some(YamlValue::FreeText(_)) => {
                let remedy = "write it on one line, without control characters";
                return self.problem("is not plain text on one line", remedy);
            }
            Some(YamlValue::Text(_)) => "a single value",
            Some(YamlValue::List(_)) => "a list",
            Some(YamlValue::Map(_)) => "a mapping",
        };
        let subject = if self.path.is_empty() { "the file " } else { "" };
        self.problem(format!("{subject}is {actual}"), format!("expected {expected}"))
    }
}
