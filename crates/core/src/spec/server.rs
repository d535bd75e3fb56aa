//! The `server` section of the forest spec and of agent.yaml: options that are passed to nats-server.
//!
//! nats-server ignores the case of option names and accepts several names for many options. The parser replaces them
//! with one canonical name, so that no spelling avoids the list of refused options and later code compares names as they
//! are. It does not know which options exist. The forest's own nats-server decides that.

mod names;

use std::collections::BTreeSet;

use forest_basics::env_var;
use forest_basics::yaml::{ConfigField, ConfigProblem, raw, serialize_with_plain_numbers};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::nats::names::NODE_TAG_PREFIX;

pub use names::{OPTION_BLOCKS, REFUSED_SERVER_OPTIONS, RefusedServerOptions};

const SECRET_SOURCES: &str = "export NAME or set it with `morpheus env FOREST NAME`";

/// Options of nats-server, by name. `${NAME}` in a value stands for the secret `NAME`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct ServerOptions(#[serde(serialize_with = "serialize_with_plain_numbers")] pub Map<String, Value>);

impl ServerOptions {
    /// Reads the section. Whole numbers and booleans become typed values, and every other scalar stays text.
    ///
    /// # Errors
    /// Returns [`ConfigProblem`] for the first option that is refused, is set twice, or contains a literal secret.
    pub fn parse(field: &ConfigField<'_>) -> Result<Self, ConfigProblem> {
        parse_block(field, None).map(Self)
    }

    /// Returns whether no option is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the names of the secrets that the options refer to.
    #[must_use]
    pub fn secret_names(&self) -> BTreeSet<&str> {
        let mut names = BTreeSet::new();
        let mut values: Vec<&Value> = self.0.values().collect();
        while let Some(value) = values.pop() {
            match value {
                Value::String(text) => names.extend(secret_references(text)),
                Value::Array(items) => values.extend(items),
                Value::Object(entries) => values.extend(entries.values()),
                _ => {}
            }
        }
        names
    }
}

/// Returns the name in each `${NAME}` of `text`. The name is empty if the closing brace is missing.
fn secret_references(text: &str) -> impl Iterator<Item = &str> {
    text.split("${").skip(1).map(|rest| rest.split_once('}').map_or("", |(name, _)| name))
}

/// Parses the top level of the section, or one of the [`OPTION_BLOCKS`].
fn parse_block(field: &ConfigField<'_>, block: Option<&str>) -> Result<Map<String, Value>, ConfigProblem> {
    let mut options = Map::new();
    for (written_name, field) in field.pairs()? {
        if !env_var::is_valid_name(written_name) {
            let remedy = "use letters, digits and underscores, and write a block as a nested mapping";
            return Err(field.problem("has an invalid option name", remedy));
        }

        let dotted_name = names::canonical_name(block, written_name);
        if let Some(refused) = names::find_refusal(&dotted_name) {
            return Err(field.problem(format!("cannot be set, because {}", refused.reason), refused.remedy));
        }

        let name = dotted_name.rsplit('.').next().unwrap_or_default();
        let value = match dotted_name.as_str() {
            block if OPTION_BLOCKS.contains(&block) => parse_block(&field, Some(block))?.into(),
            "jetstream.key" => parse_secret(&field)?,
            "server_tags" => parse_tags(&field)?,
            // The operator chooses the keys of these, so none of them implies a secret.
            "mappings" | "server_metadata" => parse_value(&field, &[])?,
            _ => parse_value(&field, names::SECRET_KEYS)?,
        };

        if options.insert(name.to_owned(), value).is_some() {
            return Err(
                field.problem(format!("sets `{dotted_name}` a second time"), "keep only one of its names")
            );
        }
    }
    Ok(options)
}

/// Parses a value of any shape. Below it, the values of `secret_keys` must be references to secrets.
fn parse_value(field: &ConfigField<'_>, secret_keys: &[&str]) -> Result<Value, ConfigProblem> {
    if let Ok(items) = field.list() {
        return items.iter().map(|item| parse_value(item, secret_keys)).collect();
    }
    let Ok(pairs) = field.pairs() else { return parse_scalar(field) };
    let mut entries = Map::new();
    for (key, field) in pairs {
        if !is_valid_key(key) {
            return Err(field.problem("has an invalid key", "use printable ASCII without `\"` and `\\`"));
        }
        let is_secret = secret_keys.contains(&key.to_ascii_lowercase().as_str());
        let value = if is_secret { parse_secret(&field)? } else { parse_value(&field, secret_keys)? };
        entries.insert(key.to_owned(), value);
    }
    Ok(entries.into())
}

/// nats-server has no escape sequences in keys.
fn is_valid_key(key: &str) -> bool {
    let is_printable = key.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    is_printable && !key.is_empty() && !key.contains(['"', '\\'])
}

fn parse_scalar(field: &ConfigField<'_>) -> Result<Value, ConfigProblem> {
    let text = field.text()?;
    if secret_references(text).any(|name| env_var::name_error(name).is_some()) {
        let remedy = "write `${NAME}`, with a name that the `env` command accepts";
        return Err(field.problem("has an invalid reference to a secret", remedy));
    }
    if url_credential(text).is_some_and(|credential| secret_name(credential).is_none()) {
        return Err(literal_secret_problem(field, SECRET_SOURCES));
    }

    // Text such as `007` would lose its zeros as a number.
    if let Ok(number) = text.parse::<i64>()
        && number.to_string() == text
    {
        return Ok(number.into());
    }
    Ok(raw::parse_bool(text).map_or_else(|| text.into(), Value::from))
}

/// Returns the password or token in a URL.
fn url_credential(text: &str) -> Option<&str> {
    let (_, after_scheme) = text.split_once("://")?;
    // A pasted password may contain a slash, so the search does not end at the first one.
    let (user_info, _) = after_scheme.rsplit_once('@')?;
    Some(user_info.split_once(':').map_or(user_info, |(_, password)| password))
}

/// Returns the name in `text` if all of it has the form `${NAME}`.
pub(super) fn secret_name(text: &str) -> Option<&str> {
    text.strip_prefix("${")?.strip_suffix('}').filter(|name| env_var::is_valid_name(name))
}

/// Checks that a value is `${NAME}`, for a secret that comes from the operator's environment.
pub(super) fn check_secret_reference(field: &ConfigField<'_>) -> Result<(), ConfigProblem> {
    match secret_name(field.text()?) {
        Some(name) if env_var::name_error(name).is_none() => Ok(()),
        _ => Err(literal_secret_problem(field, "export NAME")),
    }
}

fn parse_secret(field: &ConfigField<'_>) -> Result<Value, ConfigProblem> {
    match secret_name(field.text()?) {
        Some(_) => parse_scalar(field),
        None => Err(literal_secret_problem(field, SECRET_SOURCES)),
    }
}

/// Refuses a secret in the file. `source` says how to supply its value instead.
fn literal_secret_problem(field: &ConfigField<'_>, source: &str) -> ConfigProblem {
    field.problem(
        "holds a secret, which must not be written in this file",
        format!("write \"${{NAME}}\" in its place, and {source}"),
    )
}

/// Parses one tag or a list of tags into a list.
fn parse_tags(field: &ConfigField<'_>) -> Result<Value, ConfigProblem> {
    let parse_tag = |tag: &ConfigField<'_>| {
        if tag.text()?.trim().to_ascii_lowercase().starts_with(NODE_TAG_PREFIX) {
            let message = format!("cannot start with `{NODE_TAG_PREFIX}`, because the agent sets that tag");
            return Err(tag.problem(message, "choose another tag"));
        }
        parse_scalar(tag)
    };
    match field.list() {
        Ok(tags) => tags.iter().map(parse_tag).collect(),
        Err(_) => Ok(vec![parse_tag(field)?].into()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::spec::ForestSpec;

    fn parse(section: &str) -> Result<ServerOptions, ConfigProblem> {
        ForestSpec::parse(&format!("name: grove\nserver: {section}\n")).map(|spec| spec.server)
    }

    #[test]
    fn option_names_are_made_canonical_but_subjects_keep_their_case() {
        let options = parse("{ Max_Conn: 50, maps: { Orders.*: b }, JetStream: { EK: '${KEY}' } }").unwrap();
        let expected =
            json!({"max_connections": 50, "mappings": {"Orders.*": "b"}, "jetstream": {"key": "${KEY}"}});
        assert_eq!(json!(options), expected);
        assert_eq!(options.secret_names(), ["KEY"].into());
        assert!(parse("").unwrap().is_empty());
    }

    #[test]
    fn owned_options_are_refused_under_any_alias_case_or_nesting() {
        for (section, key) in [
            ("{ ACCOUNTS: {} }", "server.ACCOUNTS"),
            ("{ root_operators: x }", "server.root_operators"),
            ("{ gateway: { name: x } }", "server.gateway"),
            ("{ net: 0.0.0.0 }", "server.net"),
            ("{ Include: other.conf }", "server.Include"),
            ("{ Jetstream: { Store: /tmp } }", "server.Jetstream.Store"),
            ("{ jetstream: { max_mem: 1G } }", "server.jetstream.max_mem"),
            ("{ cluster: { cluster_advertise: x } }", "server.cluster.cluster_advertise"),
            ("{ ws: { Authentication: {} } }", "server.ws.Authentication"),
            ("{ leaf: { port: 7422 } }", "server.leaf.port"),
            ("{ tls: { certificates: [] } }", "server.tls.certificates"),
        ] {
            let problem = parse(section).unwrap_err();
            assert_eq!((problem.key.as_str(), problem.position.line), (key, 2));
            assert!(problem.message.starts_with("cannot be set, because"), "{}", problem.message);
        }
    }

    #[test]
    fn feature_that_no_setting_provides_is_called_unsupported() {
        for (section, feature) in [
            ("{ tls: { verify: true } }", "client certificates"),
            ("{ tls: { ca_file: ca.pem, verify_and_map: true } }", "client certificates"),
            ("{ authorization: { auth_callout: { issuer: A } } }", "auth callout"),
            ("{ auth_callout: { issuer: A } }", "auth callout"),
        ] {
            let message = parse(section).unwrap_err().message;
            assert!(message.contains(feature) && message.ends_with("not supported"), "{section}: {message}");
        }
    }

    #[test]
    fn malformed_options_and_literal_secrets_are_refused_without_repeating_them() {
        for (section, message) in [
            ("{ jetstream: false }", "is a single value"),
            ("{ jetstream.store_dir: x }", "invalid option name"),
            ("{ max_subs: 5, max_subscriptions: 6 }", "a second time"),
            ("{ mappings: { 'a\": canary': b } }", "invalid key"),
            ("{ server_tags: 'Node:a' }", "the agent sets that tag"),
            ("{ pid_file: '${canary' }", "invalid reference"),
            ("{ jetstream: { encryption_key: canary } }", "holds a secret"),
            ("{ leafnodes: { remotes: [{ url: 'nats://me:canary@hub' }] } }", "holds a secret"),
            ("{ leafnodes: { remotes: [{ url: 'nats://me:a/canary@hub' }] } }", "holds a secret"),
            ("{ leafnodes: { remotes: [{ Seed: canary }] } }", "holds a secret"),
        ] {
            let problem = format!("{:?}", parse(section).unwrap_err());
            assert!(problem.contains(message) && !problem.contains("canary"), "{section}: {problem}");
        }
    }
}
