//! Server options with their final types and the values of their secrets.

use std::collections::{BTreeMap, BTreeSet};

use forest_basics::binary::Sha256;
use forest_basics::secret::Secret;
use serde::{Deserialize, Serialize};
use serde_json::{Number, Value};

use super::scope::{ConfiguredServer, is_reloadable};
use super::syntax::{quote, render_entry};
use crate::nats::jetstream_config::parse_size;
use crate::spec::{OPTION_BLOCKS, ServerOptions};

/// The keys below which a value is text even if it looks like a number or a boolean.
const TEXT_KEYS: &[&str] = &[
    "server_metadata",
    "server_tags",
    "headers",
    "domain",
    "js_domain",
    "min_version",
    "exports",
    "imports",
];
/// nats-server's default `max_payload`, in bytes.
pub const DEFAULT_MAX_PAYLOAD: u64 = 1 << 20;
/// nats-server's default `max_pending`, in bytes.
pub const DEFAULT_MAX_PENDING: u64 = 64 << 20;
/// The option that keeps a server from telling leaf nodes the addresses of its cluster.
pub const NO_LEAF_ADVERTISE: &str = "leafnodes.no_advertise";
/// Number of messages of the largest size that may wait for an external client, unless `max_pending` is set.
const MIN_PENDING_MESSAGES: u64 = 2;
/// The lowest values of the limits that also apply to the agent's own connections. A reload accepts lower ones, and the
/// node then looks healthy until the agent next connects or sends a larger request.
const MIN_LIMITS: [(&str, i64); 3] =
    [("max_connections", 10), ("max_control_line", 512), ("max_payload", 1000)];

/// The reason why options cannot be given to a server.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidServerOptions {
    /// A referenced secret has no value.
    #[error("the server options refer to the secret {0}, which is empty or not set")]
    MissingSecret(String),
    /// The named limit is below its minimum.
    #[error("server.{0} must be at least {1}, because it also limits the agent's own connections")]
    LimitTooLow(&'static str, i64),
    /// The server would not start, although `nats-server -t` accepts the options.
    #[error(
        "server.max_payload ({payload} bytes) exceeds server.max_pending ({pending} bytes); lower the former or raise \
         the latter"
    )]
    PayloadExceedsPending {
        /// The effective `max_payload`, in bytes.
        payload: u64,
        /// The effective `max_pending`, in bytes.
        pending: u64,
    },
}

/// Options as nats-server gets them, by dotted name. The type has no `Debug`, because it contains secrets.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ResolvedServerOptions(BTreeMap<String, Value>);

impl ResolvedServerOptions {
    /// Inserts `secrets` into `options`, and converts sizes such as `8MB` to numbers.
    ///
    /// # Errors
    /// Fails if a referenced secret is missing or empty. An empty key would silently disable encryption.
    pub fn new(
        options: &ServerOptions,
        secrets: &BTreeMap<String, Secret>,
    ) -> Result<Self, InvalidServerOptions> {
        let mut resolved = BTreeMap::new();
        for (name, value) in &options.0 {
            match resolve_value(value, TEXT_KEYS.contains(&name.as_str()), secrets)? {
                Value::Object(block) if OPTION_BLOCKS.contains(&name.as_str()) => {
                    resolved.extend(block.into_iter().map(|(key, value)| (format!("{name}.{key}"), value)));
                }
                value => {
                    resolved.insert(name.clone(), value);
                }
            }
        }
        Ok(Self(resolved))
    }

    /// Checks the rules that `nats-server -t` does not.
    ///
    /// # Errors
    /// Fails if a limit would lock the agent out, or if `max_payload` exceeds `max_pending`.
    pub fn check_consistency(&self) -> Result<(), InvalidServerOptions> {
        for (name, minimum) in MIN_LIMITS {
            if self.get(name).and_then(Value::as_i64).is_some_and(|limit| limit < minimum) {
                return Err(InvalidServerOptions::LimitTooLow(name, minimum));
            }
        }
        let payload = self.number("max_payload").unwrap_or(DEFAULT_MAX_PAYLOAD);
        let pending = self.number("max_pending").filter(|bytes| *bytes > 0).unwrap_or(DEFAULT_MAX_PENDING);
        if payload > pending {
            Err(InvalidServerOptions::PayloadExceedsPending { payload, pending })
        } else {
            Ok(())
        }
    }

    /// Returns the `max_pending` in bytes that an ingress server needs for `max_payload`, if the operator has set none and
    /// the server's own `limit` in bytes is too low.
    #[must_use]
    pub fn raised_ingress_pending(&self, limit: u64) -> Option<u64> {
        let required = self.number("max_payload")?.saturating_mul(MIN_PENDING_MESSAGES);
        if self.get("max_pending").is_some() || required <= limit {
            return None;
        }
        Some(required)
    }

    /// Returns these options together with `overrides`, which take precedence.
    #[must_use]
    pub fn overridden_by(mut self, overrides: Self) -> Self {
        self.0.extend(overrides.0);
        self
    }

    /// Returns the options that `server` gets.
    #[must_use]
    pub fn for_server(&self, server: ConfiguredServer) -> Self {
        let mut options = self.clone();
        options.0.retain(|name, _| server.takes(name));
        options
    }

    /// Returns the dotted names of all options.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Returns the value of the option with the dotted `name`.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Value> {
        self.0.get(name)
    }

    /// Returns the value of an option, if it is a whole number that is not negative.
    #[must_use]
    pub fn number(&self, name: &str) -> Option<u64> {
        self.get(name)?.as_u64()
    }

    /// Sets the option with the dotted `name`.
    pub fn set(&mut self, name: &str, value: impl Into<Value>) {
        self.0.insert(name.to_owned(), value.into());
    }

    /// Removes the option with the dotted `name`, and returns its value.
    pub fn remove(&mut self, name: &str) -> Option<Value> {
        self.0.remove(name)
    }

    /// Returns one line of configuration for each option in `block`, or for each at the top level. `block` may also
    /// name an option whose value is a mapping.
    #[must_use]
    pub fn lines(&self, block: Option<&str>) -> Vec<String> {
        if let Some(entries) = block.and_then(|block| self.get(block)?.as_object()) {
            return entries.iter().map(|(key, value)| render_entry(key, value)).collect();
        }

        let mut lines = Vec::new();
        for (name, value) in &self.0 {
            let (own_block, key) = match name.split_once('.') {
                Some((own_block, key)) => (Some(own_block), key),
                None => (None, name.as_str()),
            };
            if own_block == block {
                lines.push(render_entry(key, value));
            }
        }
        lines
    }

    /// Returns a configuration file with these options and no others, for `nats-server -t`.
    #[must_use]
    pub fn to_config_file(&self) -> String {
        // Some versions reject a file without options.
        let mut lines = vec![render_entry("server_name", &"check".into())];
        lines.extend(self.lines(None));
        for block in OPTION_BLOCKS {
            let entries = self.lines(Some(block));
            if !entries.is_empty() {
                lines.push(format!("{}: {{\n{}\n}}", quote(block.as_bytes()), entries.join("\n")));
            }
        }
        lines.join("\n") + "\n"
    }

    /// Returns a digest of the key and the cipher of encryption at rest, or `None` if there is no key.
    #[must_use]
    pub fn encryption_digest(&self) -> Option<String> {
        let key = self.get("jetstream.key")?;
        // The only other cipher is the default, which has two names.
        let cipher = self.get("jetstream.cipher").and_then(Value::as_str);
        let is_aes = cipher.is_some_and(|cipher| cipher.eq_ignore_ascii_case("aes"));
        Some(Sha256::digest(format!("store encryption {is_aes} {key}")).to_string())
    }

    /// Returns the part of these options that a reload cannot change.
    #[must_use]
    pub fn start_only(&self) -> StartOnlyOptions {
        let digest = |(name, value): (&String, &Value)| {
            (name.clone(), Sha256::digest(render_entry(name, value)).to_string())
        };
        let mappings = self.get("mappings").and_then(Value::as_object);
        StartOnlyOptions {
            digests: self.0.iter().filter(|(name, _)| !is_reloadable(name)).map(digest).collect(),
            mapped_subjects: mappings.into_iter().flatten().map(|(subject, _)| subject.clone()).collect(),
        }
    }
}

/// The part of a server's options that only a restart changes. It holds digests instead of values.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartOnlyOptions {
    digests: BTreeMap<String, String>,
    /// A reload adds and changes mappings, but reports success without removing one
    /// (`findings/nats-server-keeps-mappings-at-a-reload.sh`).
    mapped_subjects: BTreeSet<String>,
}

impl StartOnlyOptions {
    /// Returns the dotted names of the options that keep a server with these options from reloading `next`.
    #[must_use]
    pub fn changes_to(&self, next: &Self) -> BTreeSet<String> {
        let names = self.digests.keys().chain(next.digests.keys());
        let mut changed: BTreeSet<String> =
            names.filter(|name| self.digests.get(*name) != next.digests.get(*name)).cloned().collect();

        let loses_mapping = !self.mapped_subjects.is_subset(&next.mapped_subjects);
        if loses_mapping {
            changed.insert("mappings".to_owned());
        }
        changed
    }
}

fn resolve_value(
    value: &Value,
    is_text: bool,
    secrets: &BTreeMap<String, Secret>,
) -> Result<Value, InvalidServerOptions> {
    match value {
        Value::Array(items) => items.iter().map(|item| resolve_value(item, is_text, secrets)).collect(),
        Value::Object(entries) => {
            let mut resolved = serde_json::Map::new();
            for (key, value) in entries {
                let is_text = is_text || TEXT_KEYS.contains(&key.as_str());
                resolved.insert(key.clone(), resolve_value(value, is_text, secrets)?);
            }
            Ok(resolved.into())
        }
        Value::String(text) => match parse_number(text) {
            Some(number) if !is_text => Ok(number.into()),
            _ => insert_secrets(text, secrets).map(Value::from),
        },
        scalar if is_text => Ok(scalar.to_string().into()),
        scalar => Ok(scalar.clone()),
    }
}

/// Parses a size or a decimal fraction. `2m` is left alone: nats-server would read it as two million unless it is
/// quoted, but in YAML it is meant as two minutes.
fn parse_number(text: &str) -> Option<Number> {
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    match text.split_once('.') {
        Some((whole, fraction)) if is_digits(whole) && is_digits(fraction) => text.parse().ok(),
        _ if text.ends_with('m') => None,
        _ => parse_size(text).map(Number::from),
    }
}

/// Replaces each `${NAME}` in `text`. The inserted values are not searched for further references.
fn insert_secrets(text: &str, secrets: &BTreeMap<String, Secret>) -> Result<String, InvalidServerOptions> {
    let mut parts = text.split("${");
    let mut result = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (name, rest) = part.split_once('}').unwrap_or_default();
        let secret = secrets.get(name).map(Secret::expose).filter(|value| !value.is_empty());
        result.push_str(secret.ok_or_else(|| InvalidServerOptions::MissingSecret(name.to_owned()))?);
        result.push_str(rest);
    }
    Ok(result)
}
