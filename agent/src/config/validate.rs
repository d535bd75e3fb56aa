//! Converts the YAML tree to [`AgentSettings`], applying the defaults and all cross-field rules.

use std::path::{Path, PathBuf};

use forest_basics::binary::EngineKind;
use forest_basics::yaml::raw::YamlNode;
use forest_basics::yaml::{ConfigField, ConfigFile, ConfigProblem};
use forest_core::nats::jetstream_config::{EMBEDDED_SERVER_RESTRICTION, StoreSizeLimit};
use forest_core::node_files::agent_yaml::AgentYaml;
use forest_core::signed_document::OperatorPins;
use forest_core::spec::ServerOptions;
use forest_host::share::ShareSettings;

use super::reserved_ports::{self, addresses_conflict};
use super::{
    AgentSettings, BinaryPathAndDownloadSource, EngineSettings, IngressClientLimits, IngressServerSettings,
    ListenAddresses, NodeAddressSetting, launch_options, share, value,
};

/// Validates all of agent.yaml, stopping at the first problem.
pub(super) fn parse_settings(node: &YamlNode) -> Result<AgentSettings, ConfigProblem> {
    let keys = AgentYaml::key_schema();
    let root = keys.check(node)?;
    value::check_by_type(&keys, &root)?;

    let share = root.get("share").as_ref().map(share::parse_share).transpose()?;
    let mut settings = AgentSettings {
        forest: root.at("forest_id").decode()?,
        node: root.at("node_id").decode()?,
        address: parse_address(&root.at("address"))?,
        registry: match &share {
            Some(share) if root.get("registry").is_none() => share.mountpoint.join("registry.json"),
            _ => root.at("registry").decode()?,
        },
        poll_interval: value::parse_poll_interval(&root.at("poll_interval"))?,
        hung_after: value::parse_hang_timeout(&root.at("hung_after"))?,
        certificate_lifetime: value::parse_certificate_lifetime(&root.at("certificate_lifetime"))?,
        operator: root.at("operator").decode::<Option<OperatorPins>>()?.unwrap_or_default(),
        share,
        has_built_in_share: root.at("built_in_share").decode()?,
        engine: parse_engine(&root)?,
        witness: root.at("witness").decode()?,
        listen: root.at("listen").decode()?,
        ingress: parse_ingress(&root.at("ingress"))?,
        firewall: root.at("firewall").decode()?,
        state_dir: root.at("state_dir").decode()?,
        runtime_dir: root.at("runtime_dir").decode()?,
        node_info: root.at("node_info").decode()?,
    };

    // Check the cross-field rules only after each value is known to be valid.
    if settings.has_built_in_share && (settings.share.is_some() || settings.operator.keys.is_empty()) {
        let message = "needs an `operator` section, and excludes a `share` section";
        return Err(root.problem_at("built_in_share", message, "remove it, unless morpheus has set it"));
    }
    check_port_conflicts(&root, &settings)?;
    check_paths(&root, &settings)?;
    check_standby_server(&root, &settings)?;
    check_server_is_configurable(&root, &settings)?;

    let server = settings.engine.server.as_ref().map(|server| &server.path);
    let binaries = [Some(&settings.engine.binary), server];
    if let Some(share) = &mut settings.share
        && binaries.into_iter().flatten().any(|binary| binary.starts_with(&share.mountpoint))
    {
        // Insert it first, so that the configured options override it.
        share.options.insert(0, "exec".to_owned());
    }
    Ok(settings)
}

fn parse_address(field: &ConfigField<'_>) -> Result<NodeAddressSetting, ConfigProblem> {
    match field.text()? {
        "auto" => Ok(NodeAddressSetting::Auto),
        _ => field.parse("use an IP address of this machine, or `auto`").map(NodeAddressSetting::Explicit),
    }
}

/// Parses the `engine` section of agent.yaml, with `jetstream` and `server`. The default binary depends on the kind.
fn parse_engine(root: &ConfigField<'_>) -> Result<EngineSettings, ConfigProblem> {
    let table = &root.at("engine");
    let kind = table.at("kind").decode()?;
    let binary = match kind {
        EngineKind::NatsServer => "/opt/nimsforest/bin/nats-server",
        EngineKind::Nimsforest => "/opt/nimsforest/bin/forest",
    };
    Ok(EngineSettings {
        kind,
        binary: table.at("binary").decode::<Option<PathBuf>>()?.unwrap_or_else(|| binary.into()),
        download: table.at("download").decode()?,
        server: BinaryPathAndDownloadSource::from_keys(
            table.at("server.binary").decode()?,
            table.at("server.download").decode()?,
        ),
        data_dir: table.at("data_dir").decode()?,
        jetstream: root.at("jetstream").decode()?,
        options: ServerOptions::parse(&root.at("server"))?,
        user: table.get("user").map(|field| parse_user(&field)).transpose()?,
        launch_options: launch_options::parse_launch_options(table)?,
        encrypt_routes: table.at("encrypt_routes").decode()?,
    })
}

/// Rejects server settings that NimsForest would ignore, so that the operator does not rely on them.
fn check_server_is_configurable(
    root: &ConfigField<'_>,
    settings: &AgentSettings,
) -> Result<(), ConfigProblem> {
    if settings.engine.kind != EngineKind::Nimsforest {
        return Ok(());
    }

    let remedy = "remove the key, or set engine.kind to nats-server";
    if let Some(key) = settings.engine.jetstream.key_ignored_by_embedded_server() {
        return Err(root.problem_at(key, EMBEDDED_SERVER_RESTRICTION, remedy));
    }
    if !settings.engine.options.is_empty() {
        return Err(root.problem_at("server", "NimsForest's embedded server cannot be configured", remedy));
    }
    Ok(())
}

fn parse_user(field: &ConfigField<'_>) -> Result<String, ConfigProblem> {
    let text = field.text()?;
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
    match text.chars().all(is_allowed) {
        true => Ok(text.to_owned()),
        false => {
            Err(field.problem("is not a valid user name", "use a user from /etc/passwd, such as nimsforest"))
        }
    }
}

/// Validates `engine.server`. Only NimsForest has a nats-server beside it.
fn check_standby_server(root: &ConfigField<'_>, settings: &AgentSettings) -> Result<(), ConfigProblem> {
    if settings.engine.server.is_some() && settings.engine.kind == EngineKind::NatsServer {
        let message =
            "configures the nats-server beside NimsForest, which only `engine.kind: nimsforest` uses";
        return Err(root.problem_at(
            "engine.server",
            message,
            "remove engine.server, and set the nats-server path in engine.binary",
        ));
    }
    Ok(())
}

fn parse_ingress(table: &ConfigField<'_>) -> Result<IngressServerSettings, ConfigProblem> {
    // nats-server refuses a limit below its maximum payload of 1 MiB, which is also the smallest store limit.
    let max_pending = table.at("max_pending");
    let Ok(StoreSizeLimit::Bytes(max_pending_bytes)) = max_pending.text()?.parse::<StoreSizeLimit>() else {
        return Err(max_pending.problem("the value is not a valid size", "use at least 1MiB, such as 64MiB"));
    };
    Ok(IngressServerSettings {
        client: table.at("client").decode()?,
        cluster: table.at("cluster").decode()?,
        user: table.get("user").map(|field| parse_user(&field)).transpose()?,
        limits: IngressClientLimits {
            max_connections: table.at("max_connections").decode()?,
            max_pending_bytes,
        },
    })
}

/// Checks that no two listen addresses conflict. The error names a key that agent.yaml sets in preference to a default.
fn check_port_conflicts(root: &ConfigField<'_>, settings: &AgentSettings) -> Result<(), ConfigProblem> {
    let ListenAddresses { client, cluster, monitor, health } = settings.listen;
    let witness = settings.witness_listen();
    let ingress = settings.ingress_listen();
    let mut addresses = vec![
        ("listen.client", client),
        ("listen.cluster", cluster),
        ("listen.monitor", monitor),
        ("listen.health", health),
        ("witness.listen.client", witness.client),
        ("witness.listen.cluster", witness.cluster),
    ];
    if settings.ingress.client.is_some() || settings.ingress.cluster.is_some() {
        addresses.extend([("ingress.client", ingress.client), ("ingress.cluster", ingress.cluster)]);
    }

    for (index, (name, address)) in addresses.iter().enumerate().rev() {
        for (other, other_address) in &addresses[..index] {
            if addresses_conflict(*address, *other_address) {
                let (key, conflicting_key) =
                    if root.get(name).is_some() { (name, other) } else { (other, name) };
                return Err(root.problem_at(
                    key,
                    format!("port {} conflicts with {conflicting_key}", other_address.port()),
                    "use different ports",
                ));
            }
        }
    }

    match settings.engine.kind {
        EngineKind::NatsServer => Ok(()),
        EngineKind::Nimsforest => reserved_ports::check_nimsforest_ports(root, settings, &addresses),
    }
}

/// Checks that the state and runtime directories differ, that the registry is on the share if there is one, and that no
/// node-local path is. Errors do not show the mountpoint, because it comes from another line of agent.yaml.
fn check_paths(root: &ConfigField<'_>, settings: &AgentSettings) -> Result<(), ConfigProblem> {
    if settings.state_dir == settings.runtime_dir {
        let key = if root.get("runtime_dir").is_some() { "runtime_dir" } else { "state_dir" };
        return Err(root.problem_at(
            key,
            "state_dir and runtime_dir are the same directory",
            "use different directories",
        ));
    }
    check_outside_data_dir(root, settings)?;

    let Some(ShareSettings { mountpoint, password_file, .. }) = &settings.share else {
        return Ok(());
    };
    let is_on_share = |path: &Path| path.starts_with(mountpoint);
    if !is_on_share(&settings.registry) || settings.registry == *mountpoint {
        let message = format!("`{}` is not below the share's mountpoint", settings.registry.display());
        return Err(root.problem_at(
            "registry",
            message,
            "put it below share.mountpoint, or remove the `share` section",
        ));
    }

    let local_paths = [
        ("state_dir", &settings.state_dir),
        ("runtime_dir", &settings.runtime_dir),
        ("node_info", &settings.node_info),
        ("engine.data_dir", &settings.engine.data_dir),
        ("share.password_file", password_file),
    ];
    let env_file = settings.engine.launch_options.env_file.as_ref().map(|path| ("engine.env_file", path));
    let local_paths = local_paths.into_iter().chain(env_file);
    match local_paths.into_iter().find(|(_, path)| is_on_share(path)) {
        Some((key, path)) => {
            let message = format!("`{}` is on the share, which every node can write to", path.display());
            Err(root.problem_at(key, message, "use a path on a local disk"))
        }
        None => Ok(()),
    }
}

/// Checks that no file that the agent trusts is inside `engine.data_dir`, where the engine's user could replace it.
fn check_outside_data_dir(root: &ConfigField<'_>, settings: &AgentSettings) -> Result<(), ConfigProblem> {
    let engine = &settings.engine;
    let trusted_paths = [
        ("state_dir", Some(&settings.state_dir)),
        ("runtime_dir", Some(&settings.runtime_dir)),
        ("node_info", Some(&settings.node_info)),
        ("registry", Some(&settings.registry)),
        ("engine.binary", Some(&engine.binary)),
        ("engine.server", engine.server.as_ref().map(|server| &server.path)),
        ("engine.env_file", engine.launch_options.env_file.as_ref()),
        ("share.password_file", settings.share.as_ref().map(|share| &share.password_file)),
    ];
    let is_inside = |path: &Path| path.starts_with(&engine.data_dir);
    match trusted_paths.into_iter().find(|(_, path)| path.is_some_and(|path| is_inside(path))) {
        Some((key, _)) => {
            let message = format!(
                "`{}` contains {key}, which the engine's user must not control",
                engine.data_dir.display()
            );
            Err(root.problem_at("engine.data_dir", message, "give the store a directory of its own"))
        }
        None => Ok(()),
    }
}
