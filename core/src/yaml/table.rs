//! Typed access to the mappings of a configuration file. Each value has its dotted key and position, so that validation
//! errors can name both.

use std::fmt::Display;
use std::str::FromStr;

use super::error::{Place, Problem};
use super::raw::{self, Key, Kind, Node};
use crate::suggest::nearest;
use crate::variable::is_name;

/// The valid keys of one kind of configuration file.
#[derive(Debug)]
pub struct Vocabulary {
    /// The dotted name and the keys of every mapping. The top level has the empty name.
    pub tables: &'static [(&'static str, &'static [&'static str])],
    /// The remedy to suggest for an empty file.
    pub nothing: &'static str,
    /// Returns the remedy for a key that is deliberately unsupported. For `None`, the error suggests a similar key.
    pub instead: fn(&str) -> Option<&'static str>,
}

impl Vocabulary {
    /// Returns the keys of the mapping at `path`, or `None` if there is no such mapping.
    #[must_use]
    pub fn keys(&self, path: &str) -> Option<&'static [&'static str]> {
        self.tables.iter().find(|(name, _)| *name == path).map(|(_, keys)| *keys)
    }

    /// Returns the dotted names of all values that are not mappings, in order.
    pub fn names(&self) -> impl Iterator<Item = String> {
        let all = self.tables.iter().flat_map(|(table, keys)| keys.iter().map(move |key| join(table, key)));
        all.filter(|name| self.keys(name).is_none())
    }
}

/// A mapping that has been checked to contain only known keys.
#[derive(Debug)]
pub struct Table<'a> {
    vocabulary: &'static Vocabulary,
    path: String,
    at: Place,
    entries: &'a [(Key, Node)],
}

/// A value in the file, with its dotted key.
#[derive(Debug)]
pub struct Field<'a> {
    vocabulary: &'static Vocabulary,
    path: String,
    node: &'a Node,
}

impl<'a> Table<'a> {
    /// Returns the file's top-level mapping. `schema` defines its keys and those of all nested mappings.
    ///
    /// # Errors
    /// Returns [`Problem`] if the top level is not a mapping or has an unknown key.
    pub fn root(node: &'a Node, vocabulary: &'static Vocabulary) -> Result<Self, Problem> {
        let path = String::new();
        Field { vocabulary, path, node }.table()
    }

    /// Returns the value of `key`, if present. An empty mapping counts as absent, because all its lines may be
    /// commented out. Any other empty value is returned, and fails when it is read.
    pub fn get(&self, key: &'static str) -> Option<Field<'a>> {
        let path = join(&self.path, key);
        let vocabulary = self.vocabulary;
        let is_table = vocabulary.keys(&path).is_some();
        self.entries
            .iter()
            .find(|(found, _)| found.name == key)
            .filter(|(_, node)| !(is_table && matches!(node.kind, Kind::Empty)))
            .map(|(_, node)| Field { vocabulary, path, node })
    }

    /// Returns the mapping at `key`. An absent mapping is returned as empty, so that its keys use their defaults.
    ///
    /// # Errors
    /// Returns [`Problem`] if the value is not a mapping or has an unknown key.
    pub fn section(&self, key: &'static str) -> Result<Self, Problem> {
        self.get(key).map_or_else(
            || {
                Ok(Self {
                    vocabulary: self.vocabulary,
                    path: join(&self.path, key),
                    at: self.at,
                    entries: &[],
                })
            },
            Field::table,
        )
    }

    /// Returns the value at the dotted `name`, if present. Use it for cross-field rules after each value has been
    /// validated.
    pub fn find(&self, name: &str) -> Option<Field<'a>> {
        let mut entries = self.entries;
        let mut found = None;
        for part in name.split('.') {
            let (_, node) = entries.iter().find(|(key, _)| key.name == part)?;
            found = Some(node);
            entries = match &node.kind {
                Kind::Map(entries) => entries,
                _ => &[],
            };
        }
        found.map(|node| Field { vocabulary: self.vocabulary, path: name.to_owned(), node })
    }

    /// Creates a problem for the value at `name`. If the value is a default, the position is that of this mapping.
    pub fn problem(&self, name: &str, what: impl Into<String>, remedy: impl Into<String>) -> Problem {
        Problem {
            at: self.find(name).map_or(self.at, |field| field.node.at),
            key: name.to_owned(),
            what: what.into(),
            remedy: remedy.into(),
        }
    }

    /// Returns the value of the required `key`. `example` is a sample value for the error message.
    ///
    /// # Errors
    /// Returns [`Problem`] if the key is missing.
    pub fn require(&self, key: &'static str, example: &str) -> Result<Field<'a>, Problem> {
        self.get(key).ok_or_else(|| Problem {
            at: self.at,
            key: join(&self.path, key),
            what: "missing".to_owned(),
            remedy: match self.path.as_str() {
                "" => format!("add a line `{key}: {example}` at the top level"),
                path => format!("add `{key}: {example}` under `{path}`"),
            },
        })
    }
}

impl<'a> Field<'a> {
    /// Creates a problem for this value.
    pub fn problem(&self, what: impl Into<String>, remedy: impl Into<String>) -> Problem {
        Problem { at: self.node.at, key: self.path.clone(), what: what.into(), remedy: remedy.into() }
    }

    /// Returns the value as a non-empty, single-line string.
    ///
    /// # Errors
    /// Returns [`Problem`] if the value is empty or not a plain scalar.
    pub fn text(&self) -> Result<&'a str, Problem> {
        match &self.node.kind {
            Kind::Text(text) if !text.is_empty() => Ok(text),
            Kind::Text(_) => Err(self.problem("is empty", "set a value, or remove the key")),
            _ => Err(self.wrong_kind("a single value")),
        }
    }

    /// Parses the value. An error combines the parser's message with `remedy`.
    ///
    /// # Errors
    /// Returns [`Problem`] if the value is not a plain scalar or does not parse.
    pub fn parse<T>(&self, remedy: &str) -> Result<T, Problem>
    where
        T: FromStr,
        T::Err: Display,
    {
        self.text()?.parse().map_err(|err: T::Err| self.problem(err.to_string(), remedy))
    }

    /// Returns the value as a boolean.
    ///
    /// # Errors
    /// Returns [`Problem`] if the value is neither `true` nor `false`.
    pub fn flag(&self) -> Result<bool, Problem> {
        match self.text()? {
            "true" => Ok(true),
            "false" => Ok(false),
            _ => Err(self.problem("is neither true nor false", "write true or false")),
        }
    }

    /// Returns the items of a list.
    ///
    /// # Errors
    /// Returns [`Problem`] if the value is not a list.
    pub fn list(&self) -> Result<Vec<Self>, Problem> {
        let Kind::List(items) = &self.node.kind else {
            return Err(self.wrong_kind("a list such as [a, b]"));
        };
        let item = |node: &'a Node| Self { vocabulary: self.vocabulary, path: self.path.clone(), node };
        Ok(items.iter().map(item).collect())
    }

    /// Returns the names and values of a mapping with arbitrary keys, in file order.
    ///
    /// # Errors
    /// Returns [`Problem`] if the value is not a mapping.
    pub fn pairs(&self) -> Result<Vec<(&'a str, Self)>, Problem> {
        let Kind::Map(entries) = &self.node.kind else {
            return Err(self.wrong_kind("a mapping of `NAME: value` lines"));
        };
        let value = |(key, node): &'a (Key, Node)| {
            // Put only valid variable names in error messages. Anything else may be a misplaced secret, such as an API
            // key with dashes.
            let path = if is_name(&key.name) { join(&self.path, &key.name) } else { self.path.clone() };
            (key.name.as_str(), Self { vocabulary: self.vocabulary, path, node })
        };
        Ok(entries.iter().map(value).collect())
    }

    /// Returns the value as a mapping with known keys.
    ///
    /// # Errors
    /// Returns [`Problem`] if the value is not a mapping or has an unknown key.
    pub fn table(self) -> Result<Table<'a>, Problem> {
        let Kind::Map(entries) = &self.node.kind else {
            return Err(self.wrong_kind("a mapping of `key: value` lines"));
        };
        let known = self.vocabulary.keys(&self.path).unwrap_or_default();
        match entries.iter().find(|(key, _)| !known.contains(&key.name.as_str())) {
            Some((key, _)) => Err(unknown(self.vocabulary, &self.path, key)),
            None => Ok(Table { vocabulary: self.vocabulary, path: self.path, at: self.node.at, entries }),
        }
    }

    fn wrong_kind(&self, wanted: &str) -> Problem {
        let found = match &self.node.kind {
            Kind::Empty if self.path.is_empty() => {
                return self.problem("the file contains no settings", self.vocabulary.nothing);
            }
            Kind::Empty => return self.problem("has no value", "set one, or remove the key"),
            Kind::Unplain => {
                return self.problem(
                    "is not plain text on one line",
                    "write it on one line, without control characters",
                );
            }
            Kind::Text(_) => "a single value",
            Kind::List(_) => "a list",
            Kind::Map(_) => "a mapping",
        };
        let subject = if self.path.is_empty() { "the file " } else { "" };
        self.problem(format!("{subject}is {found}"), format!("expected {wanted}"))
    }
}

fn join(path: &str, key: &str) -> String {
    match path {
        "" => key.to_owned(),
        path => format!("{path}.{key}"),
    }
}

fn unknown(vocabulary: &Vocabulary, path: &str, key: &Key) -> Problem {
    let known = vocabulary.keys(path).unwrap_or_default();
    if !raw::is_word(&key.name) {
        return Problem::of_the_file(
            key.at,
            "invalid key",
            format!("valid keys: {}", known.join(", ")),
        );
    }
    Problem {
        at: key.at,
        key: join(path, &key.name),
        what: "unknown key".to_owned(),
        remedy: remedy(vocabulary, path, &key.name, known),
    }
}

fn remedy(vocabulary: &Vocabulary, path: &str, key: &str, known: &[&str]) -> String {
    if let Some(instead) = (vocabulary.instead)(key) {
        return instead.to_owned();
    }
    if let Some(near) = nearest(key, known.iter().copied()) {
        return format!("did you mean `{near}`?");
    }
    let elsewhere = vocabulary.tables.iter().find(|(table, keys)| *table != path && keys.contains(&key));
    match elsewhere {
        Some(("", _)) => format!("`{key}` belongs at the top level"),
        Some((table, _)) => format!("`{key}` belongs under `{table}`"),
        None => format!("valid keys: {}", known.join(", ")),
    }
}
