//! The rules that involve more than one key of the forest spec.

use std::collections::{BTreeMap, BTreeSet};

use forest_basics::binary::EngineKind;
use forest_basics::binary_location::BinaryLocation;
use forest_basics::size::format_bytes;
use forest_basics::yaml::{ConfigField, ConfigProblem};
use serde::Deserialize as _;

use super::accounts::SHARING_KINDS;
use super::{ClientProtocol, FieldValues, ForestSpec, MAX_NODES, MachineProviderKind, account_key};
use crate::nats::account::DEFAULT_ACCOUNT;
use crate::nats::jetstream_config::EMBEDDED_SERVER_RESTRICTION;
use crate::nats::monitor::StorageType;
use crate::nats::subjects::{find_overlap, subject_covers};

/// Returns the first contradiction in `spec`, at the position that its key has in the file's `root` mapping.
pub(super) fn check_combinations(spec: &ForestSpec, root: &ConfigField<'_>) -> Result<(), ConfigProblem> {
    check_machines(spec, root)?;
    check_server_options(spec, root)?;
    check_operators(root)?;
    check_users(spec, root)?;
    check_streams(spec, root)?;
    check_limits(spec, root)?;
    check_sharing(spec, root)?;
    check_engine(spec, root)
}

fn check_operators(root: &ConfigField<'_>) -> Result<(), ConfigProblem> {
    let mut keys = BTreeSet::new();
    for (_, key) in root.at("operators").pairs()? {
        if !keys.insert(key.text()?) {
            return Err(key.problem("repeats the key of another operator", "keep only one of them"));
        }
    }
    Ok(())
}

/// A server identifies a user by its name or its key, in whichever account it is.
fn check_users(spec: &ForestSpec, root: &ConfigField<'_>) -> Result<(), ConfigProblem> {
    let mut names = BTreeSet::new();
    let mut keys = BTreeSet::new();
    for (account, users) in spec.all_accounts().map(|(name, account)| (name, &account.users)) {
        for (name, user) in users {
            let key = account_key(account, &format!("users.{name}"));
            if !names.insert(name) {
                return Err(root.problem_at(
                    &key,
                    "has the name of a user in another account",
                    "rename one of them",
                ));
            }

            for user_key in &user.keys {
                if !keys.insert(user_key.as_str()) {
                    let remedy = "give each user its own keys";
                    return Err(root.problem_at(&format!("{key}.keys"), "repeats a key", remedy));
                }
            }

            if user.system && account != DEFAULT_ACCOUNT {
                return Err(root.problem_at(
                    &key,
                    "belongs to the system account",
                    "move it to the top-level `users`",
                ));
            }
        }
    }
    Ok(())
}

fn check_streams(spec: &ForestSpec, root: &ConfigField<'_>) -> Result<(), ConfigProblem> {
    let mut keys_by_stream = BTreeMap::new();
    let mut stored_by_account = BTreeMap::<_, Vec<_>>::new();
    for stream in spec.declared_streams() {
        let key = stream.key();
        if let Some(other) = keys_by_stream.insert(stream.stream_name(), key.clone()) {
            return Err(root.problem_at(
                &key,
                format!("is the same stream as {other}"),
                "keep only one of them",
            ));
        }

        let stored = stream.subjects().into_iter().map(|subject| (subject, key.clone()));
        stored_by_account.entry(stream.account).or_default().extend(stored);
    }

    for stored in stored_by_account.values() {
        let subjects = Vec::from_iter(stored.iter().map(|(subject, _)| subject.as_str()).enumerate());
        if let Some((later, earlier)) = find_overlap(&subjects) {
            let (subject, key) = &stored[later];
            let (theirs, other) = &stored[earlier];
            let message = format!("has the subject {subject}, which overlaps with {theirs} of {other}");
            return Err(root.problem_at(key, message, "give each subject to only one stream of an account"));
        }
    }
    Ok(())
}

/// Checks that the limits of each account have room for its own declarations.
fn check_limits(spec: &ForestSpec, root: &ConfigField<'_>) -> Result<(), ConfigProblem> {
    let nodes = spec.node_count().map_or(1, usize::from);
    for (name, account) in spec.all_accounts() {
        let limits = account.api_limits();
        // The lowest value of each limit that has room for the declarations so far.
        let mut needed: BTreeMap<&str, u64> = BTreeMap::new();
        for stream in spec.declared_streams().filter(|stream| stream.account == name) {
            let config = stream.spec.values.to_api(stream.kind.fields());
            let bytes = config["max_bytes"].as_u64().unwrap_or_default();
            let replicas =
                config["num_replicas"].as_u64().unwrap_or(stream.spec.default_replicas(nodes) as u64);
            let total = StorageType::deserialize(&config["storage"]).unwrap_or_default().account_limit_key();
            for (key, amount) in
                [("max_streams", 1), (total, bytes.saturating_mul(replicas.min(nodes as u64)))]
            {
                let sum = needed.entry(key).or_default();
                *sum = sum.saturating_add(amount);
            }

            let highest = needed.entry("max_consumers").or_default();
            *highest = (stream.spec.consumers.len() as u64).max(*highest);
        }

        if let Some((key, amount)) =
            needed.into_iter().find(|(key, amount)| limits[key].as_u64().is_some_and(|limit| limit < *amount))
        {
            let amount = match key {
                "max_file" | "max_mem" => format!("{} in all replicas", format_bytes(amount)),
                _ => amount.to_string(),
            };
            let message = format!("is below the {amount} that the account declares");
            return Err(root.problem_at(
                &account_key(name, &format!("limits.{key}")),
                message,
                "raise it, or declare less",
            ));
        }
    }
    Ok(())
}

/// Checks that exports and imports name other accounts of the spec, and that an export covers each import.
fn check_sharing(spec: &ForestSpec, root: &ConfigField<'_>) -> Result<(), ConfigProblem> {
    for (name, account) in spec.all_accounts() {
        let find_other = |other: &str, key: &str| {
            if let Some(found) = spec.account(other)
                && other != name
            {
                return Ok(found);
            }

            let others: Vec<_> =
                spec.all_accounts().map(|(other, _)| other).filter(|other| *other != name).collect();
            let remedy = if others.is_empty() {
                "add it under `accounts`".to_owned()
            } else {
                format!("the other accounts are {}", others.join(", "))
            };
            Err(root.problem_at(&account_key(name, key), format!("names the account {other}"), remedy))
        };

        for importer in account.exports.iter().flat_map(|export| export.texts("accounts")) {
            find_other(importer, "exports")?;
        }

        for kind in SHARING_KINDS {
            for origin in account.imports.iter().filter_map(|import| import.get(kind)) {
                let [exporter, subject] =
                    ["account", "subject"].map(|key| origin[key].as_str().unwrap_or_default());
                let admits = |export: &FieldValues| {
                    let exported = export.get(kind).and_then(|subject| subject.as_str());
                    exported.is_some_and(|exported| subject_covers(exported, subject))
                        && (export.get("accounts").is_none()
                            || export.texts("accounts").any(|other| other == name))
                };
                if !find_other(exporter, "imports")?.exports.iter().any(admits) {
                    return Err(root.problem_at(
                        &account_key(name, "imports"),
                        format!("has the {kind} {subject}, which {exporter} does not export to {name}"),
                        format!("add it under `{}`", account_key(exporter, "exports")),
                    ));
                }
            }
        }
    }
    Ok(())
}

fn check_machines(spec: &ForestSpec, root: &ConfigField<'_>) -> Result<(), ConfigProblem> {
    for (key, provider) in [("machines", MachineProviderKind::Ssh), ("hetzner", MachineProviderKind::Hetzner)]
    {
        if root.get(key).is_some() && spec.provider != Some(provider) {
            let name = provider.as_str();
            let remedy = format!("remove it, or set `provider: {name}`");
            return Err(root.problem_at(key, format!("applies only to the provider {name}"), remedy));
        }
    }

    let machines = spec.machines.len();
    if machines > usize::from(MAX_NODES) {
        return Err(root.problem_at("machines", "has too many items", format!("list at most {MAX_NODES}")));
    }
    if machines > 0 && spec.nodes.is_some_and(|nodes| usize::from(nodes) != machines) {
        let message = format!("differs from the number of machines, which is {machines}");
        return Err(root.problem_at(
            "nodes",
            message,
            "remove `nodes`, because each machine becomes one node",
        ));
    }
    Ok(())
}

fn check_server_options(spec: &ForestSpec, root: &ConfigField<'_>) -> Result<(), ConfigProblem> {
    if spec.engine.kind == Some(EngineKind::Nimsforest) && !spec.server.is_empty() {
        let message = "NimsForest's embedded server reads no configuration";
        return Err(root.problem_at("server", message, "remove the section, or use nats-server"));
    }
    for protocol in [ClientProtocol::WebSocket, ClientProtocol::Mqtt] {
        let key = protocol.key();
        if spec.server.0.contains_key(key) && !spec.clients.listeners().contains_key(&protocol) {
            let remedy = format!("remove it, or add `{key}: true` under `clients`");
            return Err(root.problem_at(
                &format!("server.{key}"),
                "configures a listener that is not enabled",
                remedy,
            ));
        }
    }
    Ok(())
}

fn check_engine(spec: &ForestSpec, root: &ConfigField<'_>) -> Result<(), ConfigProblem> {
    let engine = &spec.engine;
    if engine.version.is_some() && engine.binary.is_some() {
        return Err(root.problem_at(
            "engine.version",
            "conflicts with engine.binary",
            "keep only one of them",
        ));
    }

    if engine.kind != Some(EngineKind::Nimsforest) {
        if let Some(BinaryLocation::Url(_)) = engine.binary {
            let remedy = "set `kind: nimsforest`, or select a release of nats-server with engine.version";
            return Err(root.problem_at("engine.binary", "a URL applies only to NimsForest", remedy));
        }
        return match ["engine.standby_binary", "engine.files", "engine.nims", "engine.encrypt_routes"]
            .into_iter()
            .find_map(|key| root.get(key))
        {
            Some(field) => {
                Err(field.problem("applies only to NimsForest", "remove it, or set `kind: nimsforest`"))
            }
            None => Ok(()),
        };
    }

    if engine.version.is_some() {
        return Err(root.problem_at(
            "engine.version",
            "applies only to nats-server",
            "set engine.binary instead",
        ));
    }
    if let Some(key) = spec.jetstream.key_ignored_by_embedded_server() {
        return Err(root.problem_at(key, EMBEDDED_SERVER_RESTRICTION, "remove the key, or use nats-server"));
    }
    Ok(())
}
