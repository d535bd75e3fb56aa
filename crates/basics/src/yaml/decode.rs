//! Checks a configuration file against its JSON schema, and decodes its values with their derived `Deserialize`.
//!
//! The schema rejects unknown keys, so that the types need not: an agent must ignore them in the spec that a later
//! release has signed. It also rejects wrong types and unknown variants, whose values serde's messages would quote.

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use serde_path_to_error::Segment;

use super::error::ConfigProblem;
use super::field::ConfigField;
use super::raw::{self, YamlKey, YamlNode, YamlValue};
use super::schema::{ConfigKey, ConfigKeySchema, is_section, json_type, properties, string_constants};
use crate::format_version;
use crate::suggest::closest_match;

/// The beginnings of serde's own messages that quote a value. They occur only if a type disagrees with its schema.
const QUOTING_MESSAGES: [&str; 3] = ["invalid type", "invalid value", "unknown variant"];

/// Returns the text that a scalar stands for.
type TextOf<'a> = &'a dyn Fn(&ConfigField<'_>) -> Result<String, ConfigProblem>;

impl ConfigKeySchema {
    /// Checks the structure of a whole file, but not the content of its strings, and returns its top level.
    ///
    /// # Errors
    /// Returns [`ConfigProblem`] if the file declares another format, and for the first unknown key, missing key, value
    /// of the wrong type or number out of range.
    pub fn check<'a>(&'a self, node: &'a YamlNode) -> Result<ConfigField<'a>, ConfigProblem> {
        let root = ConfigField {
            schema: &self.schema,
            path: String::new(),
            position: node.position,
            node: Some(node),
        };
        if matches!(node.kind, YamlValue::Empty) {
            return Err(root.problem("the file contains no settings", self.empty_file_remedy));
        }
        // The version comes first, because the keys of a later format would be reported as mistakes.
        if let Some(field) = root.get(format_version::KEY) {
            format_version::check(field.text()?)
                .map_err(|err| field.problem(err.to_string(), "install a release that reads this format"))?;
        }
        self.check_field(&root)?;
        Ok(root)
    }

    fn check_field(&self, field: &ConfigField<'_>) -> Result<(), ConfigProblem> {
        match json_type(field.schema) {
            _ if !field.schema.is_object() => Ok(()),
            "object" => {
                for (key, _) in field.entries()? {
                    self.check_key(field, key)?;
                }
                for (_, value) in field.pairs()? {
                    self.check_field(&value)?;
                }

                let required = field.schema["required"].as_array().into_iter().flatten();
                for key in required.filter_map(Value::as_str) {
                    field.require(key)?;
                }
                Ok(())
            }
            "array" if field.schema["minItems"] == 1 && field.list()?.is_empty() => {
                let remedy = field.remedy().unwrap_or("list at least one, or remove the key");
                Err(field.problem("is empty", remedy))
            }
            "array" => {
                for item in field.list()? {
                    self.check_field(&item)?;
                }
                Ok(())
            }
            _ => field.scalar(field.text()?).map(drop),
        }
    }

    fn check_key(&self, section: &ConfigField<'_>, key: &YamlKey) -> Result<(), ConfigProblem> {
        let name = key.name.as_str();
        let is_version = section.path.is_empty() && name == format_version::KEY;
        if !is_section(section.schema) || section.schema["properties"].get(name).is_some() || is_version {
            return Ok(());
        }

        let valid_keys: Vec<_> = properties(section.schema).map(|(name, _)| name.as_str()).collect();
        let listing = format!("valid keys: {}", valid_keys.join(", "));
        if !raw::is_plain_key(name) {
            return Err(ConfigProblem::without_key(key.position, "invalid key", listing));
        }

        let remedy = if let Some((_, remedy)) = self.unsupported_keys.iter().find(|(key, _)| *key == name) {
            (*remedy).to_owned()
        } else if let Some(suggestion) = closest_match(name, valid_keys.iter().copied()) {
            format!("did you mean `{suggestion}`?")
        } else {
            match self.keys.iter().map(ConfigKey::split_name).find(|(_, key)| *key == name) {
                Some(("", _)) => format!("`{name}` belongs at the top level"),
                Some((other, _)) => format!("`{name}` belongs under `{other}`"),
                // The options under `server` are passed through, so there is no list in which to look the key up.
                None if section.path.is_empty() && valid_keys.contains(&"server") => {
                    format!("{listing}; if `{name}` is an option of nats-server, put it under `server:`")
                }
                None => listing,
            }
        };
        Err(ConfigProblem { position: key.position, ..section.problem_at(name, "unknown key", remedy) })
    }
}

impl<'a> ConfigField<'a> {
    /// Decodes the field. Omitted keys get the defaults of the schema. An omitted section is decoded like an empty one,
    /// or as `None` if it has required keys.
    ///
    /// # Errors
    /// Returns [`ConfigProblem`] for the first value that its type rejects, with the key's `x-remedy` as the remedy.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, ConfigProblem> {
        self.decode_with(&|field| field.text().map(str::to_owned))
    }

    /// Like [`Self::decode`], but takes the text of each scalar from `text_of`, which may expand variables in it.
    ///
    /// # Errors
    /// Fails like [`Self::decode`], and if `text_of` fails.
    pub fn decode_with<T: DeserializeOwned>(&self, text_of: TextOf<'_>) -> Result<T, ConfigProblem> {
        serde_path_to_error::deserialize(self.to_json(text_of)?).map_err(|err| {
            let mut field = self.clone();
            let mut remedy = self.remedy();
            for segment in err.path() {
                let Some(inner) = field.follow(segment) else { break };
                remedy = inner.remedy().or(remedy);
                field = inner;
            }
            let message = err.inner().to_string();
            let quotes_value = QUOTING_MESSAGES.iter().any(|start| message.starts_with(start));
            field.problem(if quotes_value { "is not valid" } else { &message }, remedy.unwrap_or_default())
        })
    }

    /// Returns the remedy that the schema suggests for an invalid value.
    #[must_use]
    pub fn remedy(&self) -> Option<&'a str> {
        self.schema["x-remedy"].as_str()
    }

    fn follow(&self, segment: &Segment) -> Option<Self> {
        match segment {
            Segment::Seq { index } => self.list().ok()?.into_iter().nth(*index),
            Segment::Map { key } => Some(self.pairs().ok()?.into_iter().find(|(name, _)| name == key)?.1),
            Segment::Enum { .. } | Segment::Unknown => None,
        }
    }

    fn to_json(&self, text_of: TextOf<'_>) -> Result<Value, ConfigProblem> {
        match self.value() {
            None if !is_section(self.schema) || self.schema.get("required").is_some() => {
                Ok(self.schema["default"].clone())
            }
            None | Some(YamlValue::Map(_)) => {
                let mut values: Map<_, _> = properties(self.schema)
                    .filter_map(|(key, schema)| Some((key.clone(), schema.get("default")?.clone())))
                    .collect();
                for (key, field) in self.pairs()? {
                    values.insert(key.to_owned(), field.to_json(text_of)?);
                }
                Ok(values.into())
            }
            Some(YamlValue::List(_)) => self.list()?.iter().map(|item| item.to_json(text_of)).collect(),
            Some(_) => {
                let text = text_of(self)?;
                let allowed = string_constants(self.schema);
                if allowed.is_empty() || allowed.contains(&text.as_str()) {
                    return self.scalar(&text);
                }
                let remedy = match closest_match(&text, allowed.iter().copied()) {
                    Some(suggestion) => format!("did you mean `{suggestion}`?"),
                    None => format!("valid values: {}", allowed.join(", ")),
                };
                Err(self.problem("unknown value", remedy))
            }
        }
    }

    /// Converts `text` to the type in the schema. A value that may have several types stays text.
    fn scalar(&self, text: &str) -> Result<Value, ConfigProblem> {
        match json_type(self.schema) {
            "boolean" => raw::parse_bool(text)
                .map(Value::Bool)
                .ok_or_else(|| self.problem("is neither true nor false", "write true or false")),
            "integer" => {
                let min = self.schema["minimum"].as_i64().unwrap_or(i64::MIN);
                let max = self.schema["maximum"].as_i64().unwrap_or(i64::MAX);
                let remedy = match text.parse::<i64>() {
                    Ok(number) if (min..=max).contains(&number) => return Ok(number.into()),
                    _ if max == i64::MAX => format!("use a whole number of at least {min}"),
                    _ => format!("use a whole number from {min} to {max}"),
                };
                Err(self.problem("is not a valid number", remedy))
            }
            _ => Ok(text.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::binary::EngineKind;
    use crate::yaml::ConfigFile;

    #[derive(serde::Serialize, schemars::JsonSchema)]
    struct Identity {
        forest_id: String,
        node_id: String,
    }

    impl ConfigFile for Identity {
        const EMPTY_FILE_REMEDY: &'static str = "set both ids";
    }

    #[test]
    fn value_is_not_quoted_even_if_its_type_disagrees_with_the_schema() {
        let keys = Identity::key_schema();
        let node = raw::parse("forest_id: a\nnode_id: canary").unwrap();
        let field = keys.check(&node).unwrap().at("node_id");
        for problem in
            [field.decode::<bool>().err(), field.decode::<char>().err(), field.decode::<EngineKind>().err()]
        {
            assert_eq!(problem.unwrap().to_string(), ":2:10: node_id: is not valid");
        }
    }
}
