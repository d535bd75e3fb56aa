//! The rules that involve more than one key of the forest spec.

use super::{ClientProtocol, ForestSpec, MAX_NODES, MachineProviderKind};
use crate::binary::EngineKind;
use crate::jetstream_config::EMBEDDED_SERVER_RESTRICTION;
use crate::yaml::{ConfigProblem, KeyCheckedYamlMapping};

/// Returns the first contradiction in `spec`, at the position that its key has in the file's `root` mapping.
pub(super) fn check_combinations(
    spec: &ForestSpec,
    root: &KeyCheckedYamlMapping<'_>,
) -> Result<(), ConfigProblem> {
    check_machines(spec, root)?;
    check_server_options(spec, root)?;
    check_engine(spec, root)
}

fn check_machines(spec: &ForestSpec, root: &KeyCheckedYamlMapping<'_>) -> Result<(), ConfigProblem> {
    for (key, provider) in [("machines", MachineProviderKind::Ssh), ("hetzner", MachineProviderKind::Hetzner)]
    {
        if root.get(key).is_some() && spec.provider != Some(provider) {
            let name = provider.as_str();
            let remedy = format!("remove it, or set `provider: {name}`");
            return Err(root.problem(key, format!("applies only to the provider {name}"), remedy));
        }
    }
    let machines = spec.machines.len();
    if machines > usize::from(MAX_NODES) {
        return Err(root.problem("machines", "has too many items", format!("list at most {MAX_NODES}")));
    }
    if machines > 0 && spec.nodes.is_some_and(|nodes| usize::from(nodes) != machines) {
        let message = format!("differs from the number of machines, which is {machines}");
        return Err(root.problem("nodes", message, "remove `nodes`, because each machine becomes one node"));
    }
    Ok(())
}

fn check_server_options(spec: &ForestSpec, root: &KeyCheckedYamlMapping<'_>) -> Result<(), ConfigProblem> {
    if spec.engine.kind == Some(EngineKind::Nimsforest) && !spec.server.is_empty() {
        let message = "NimsForest's embedded server reads no configuration";
        return Err(root.problem("server", message, "remove the section, or use nats-server"));
    }
    for protocol in [ClientProtocol::WebSocket, ClientProtocol::Mqtt] {
        let key = protocol.key();
        if spec.server.0.contains_key(key) && !spec.clients.listeners().contains_key(&protocol) {
            let remedy = format!("remove it, or add `{key}: true` under `clients`");
            return Err(root.problem(
                &format!("server.{key}"),
                "configures a listener that is not enabled",
                remedy,
            ));
        }
    }
    Ok(())
}

fn check_engine(spec: &ForestSpec, root: &KeyCheckedYamlMapping<'_>) -> Result<(), ConfigProblem> {
    let engine = &spec.engine;
    if engine.version.is_some() && engine.binary.is_some() {
        return Err(root.problem("engine.version", "conflicts with engine.binary", "keep only one of them"));
    }
    if engine.kind != Some(EngineKind::Nimsforest) {
        return match ["engine.standby_binary", "engine.files"].into_iter().find_map(|key| root.find(key)) {
            Some(field) => {
                Err(field.problem("applies only to NimsForest", "remove it, or set `kind: nimsforest`"))
            }
            None => Ok(()),
        };
    }
    if engine.version.is_some() {
        return Err(root.problem(
            "engine.version",
            "applies only to nats-server",
            "set engine.binary instead",
        ));
    }
    if let Some(key) = spec.jetstream.key_ignored_by_embedded_server() {
        return Err(root.problem(key, EMBEDDED_SERVER_RESTRICTION, "remove the key, or use nats-server"));
    }
    Ok(())
}
