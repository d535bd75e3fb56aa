//! Converts the YAML tree to [`AgentSettings`], applying the defaults and all cross-field rules.

use std::path::Path;

use forest_core::agent_yaml::AgentYaml;
use forest_core::binary::EngineKind;
use forest_core::jetstream_config::{EMBEDDED_SERVER_RESTRICTION, JetStreamSection, StoreSizeLimit};
use forest_core::signed_document::{InvalidOperatorKey, OperatorPins};
use forest_core::spec::ServerOptions;
use forest_core::yaml::raw::YamlNode;
use forest_core::yaml::{ConfigField, ConfigFile, ConfigProblem, KeyCheckedYamlMapping};

use super::reserved_ports::{self, addresses_conflict};
use super::{
    AgentSettings, AuxServerListenAddresses, BinaryDownloadUrlAndDigest, BinaryPathAndDownloadSource,
    EngineSettings, FirewallAllowedSources, FirewallSettings, IngressClientLimits, IngressServerSettings,
    ListenAddresses, NodeAddressSetting, QuorumWitnessSettings, ShareSettings, launch_options, share, value,
};

/// Validates all of agent.yaml, stopping at the first problem.
pub(super) fn parse_settings(node: &YamlNode) -> Result<AgentSettings, ConfigProblem> {
    let keys = AgentYaml::key_schema();
    let root = KeyCheckedYamlMapping::root(node, &keys)?;
    let share = root.get("share").map(share::parse_share).transpose()?;
    let path = |key| value::parse_absolute_path(&root.get_or_default(key));
    let mut settings = AgentSettings {
        forest: root.require("forest_id", "grove")?.parse("")?,
        node: root.require("node_id", "grove-node-1")?.parse("")?,
        address: parse_address(&root.get_or_default("address"))?,
        registry: match &share {
            Some(share) if root.get("registry").is_none() => share.mountpoint.join("registry.json"),
            _ => path("registry")?,
        },
        poll_interval: value::parse_poll_interval(&root.get_or_default("poll_interval"))?,
        hung_after: value::parse_hang_timeout(&root.get_or_default("hung_after"))?,
        certificate_lifetime: value::parse_certificate_lifetime(
            &root.get_or_default("certificate_lifetime"),
        )?,
        operator: root.get("operator").map(parse_operator).transpose()?.unwrap_or_default(),
        share,
        has_built_in_share: root.get_or_default("built_in_share").as_bool()?,
        engine: parse_engine(&root)?,
        witness: parse_witness(&root.section("witness")?)?,
        listen: parse_listen(&root.section("listen")?)?,
        ingress: parse_ingress(&root.section("ingress")?)?,
        firewall: parse_firewall(&root.section("firewall")?)?,
        state_dir: path("state_dir")?,
        runtime_dir: path("runtime_dir")?,
        node_info: path("node_info")?,
    };
    // Check the cross-field rules only after each value is known to be valid.
    if settings.has_built_in_share && (settings.share.is_some() || settings.operator.keys.is_empty()) {
        let message = "needs an `operator` section, and excludes a `share` section";
        return Err(root.problem(
            "built_in_share",
            message,
            "remove it, unless `morpheus plant ssh` has set it",
        ));
    }
    check_port_conflicts(&root, &settings)?;
    check_paths(&root, &settings)?;
    check_witness_download(&root, &settings)?;
    check_standby_server(&root, &settings)?;
    check_server_is_configurable(&root, &settings)?;
    let server = settings.engine.server.as_ref().map(|server| &server.path);
    let binaries = [Some(&settings.engine.binary), settings.witness.binary.as_ref(), server];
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

fn parse_operator(field: ConfigField<'_>) -> Result<OperatorPins, ConfigProblem> {
    const KEY_REMEDY: &str = "list the keys that `morpheus auth operator list FOREST` prints";
    let table = field.table()?;
    let keys_field = table.require("keys", "[OPERATOR_KEY]")?;
    // The generic error for a value would repeat it, and it may be a seed that was pasted by mistake.
    let keys = keys_field.parse_list(|key| {
        key.text()?.parse().map_err(|err: InvalidOperatorKey| key.problem(err.to_string(), KEY_REMEDY))
    })?;
    if keys.is_empty() {
        return Err(keys_field.problem("is empty", KEY_REMEDY));
    }
    Ok(OperatorPins {
        keys,
        instance: table.get("instance").map(|field| field.text().map(str::to_owned)).transpose()?,
        min_counter: table.get_or_default("min_counter").parse("use a whole number")?,
    })
}

/// Parses the `engine` section of agent.yaml, with `jetstream` and `server`. The default binary depends on the kind.
fn parse_engine(root: &KeyCheckedYamlMapping<'_>) -> Result<EngineSettings, ConfigProblem> {
    let table = &root.section("engine")?;
    let kind = parse_engine_kind(&table.get_or_default("kind"))?;
    let binary = match kind {
        EngineKind::NatsServer => {
            launch_options::check_nats_server_options(table)?;
            "/opt/nimsforest/bin/nats-server"
        }
        EngineKind::Nimsforest => "/opt/nimsforest/bin/forest",
    };
    Ok(EngineSettings {
        kind,
        binary: value::parse_optional_path(table, "binary")?.unwrap_or_else(|| binary.into()),
        download: table.get("download").map(parse_download).transpose()?,
        server: table.get("server").map(parse_standby_server).transpose()?.flatten(),
        data_dir: value::parse_absolute_path(&table.get_or_default("data_dir"))?,
        jetstream: parse_jetstream(&root.section("jetstream")?)?,
        options: root
            .get("server")
            .map(|field| ServerOptions::parse(&field))
            .transpose()?
            .unwrap_or_default(),
        user: table.get("user").map(|field| parse_user(&field)).transpose()?,
        launch_options: launch_options::parse_launch_options(table)?,
    })
}

fn parse_jetstream(table: &KeyCheckedYamlMapping<'_>) -> Result<JetStreamSection, ConfigProblem> {
    JetStreamSection::parse(table, |field| field.text().map(str::to_owned))
}

/// Rejects server settings that NimsForest would ignore, so that the operator does not rely on them.
fn check_server_is_configurable(
    root: &KeyCheckedYamlMapping<'_>,
    settings: &AgentSettings,
) -> Result<(), ConfigProblem> {
    let server_key = (!settings.engine.options.is_empty()).then_some("server");
    match settings.engine.jetstream.key_ignored_by_embedded_server().or(server_key) {
        Some(key) if settings.engine.kind == EngineKind::Nimsforest => Err(root.problem(
            key,
            if key == "server" {
                "NimsForest's embedded server cannot be configured"
            } else {
                EMBEDDED_SERVER_RESTRICTION
            },
            "remove the key, or set engine.kind to nats-server",
        )),
        _ => Ok(()),
    }
}

fn parse_standby_server(
    field: ConfigField<'_>,
) -> Result<Option<BinaryPathAndDownloadSource>, ConfigProblem> {
    let table = field.table()?;
    let binary = value::parse_optional_path(&table, "binary")?;
    Ok(BinaryPathAndDownloadSource::from_keys(binary, table.get("download").map(parse_download).transpose()?))
}

fn parse_user(field: &ConfigField<'_>) -> Result<String, ConfigProblem> {
    let text = field.text()?;
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
    match !text.is_empty() && text.chars().all(is_allowed) {
        true => Ok(text.to_owned()),
        false => {
            Err(field.problem("is not a valid user name", "use a user from /etc/passwd, such as nimsforest"))
        }
    }
}

fn parse_engine_kind(field: &ConfigField<'_>) -> Result<EngineKind, ConfigProblem> {
    let text = field.text()?;
    EngineKind::from_name(text).ok_or_else(|| {
        let remedy = format!("use {}", EngineKind::NAMES.join(" or "));
        field.problem(format!("`{text}` is not a supported engine kind"), remedy)
    })
}

/// Parses a download source. The SHA-256 digest is mandatory, because the file is executed as root.
fn parse_download(field: ConfigField<'_>) -> Result<BinaryDownloadUrlAndDigest, ConfigProblem> {
    let table = field.table()?;
    Ok(BinaryDownloadUrlAndDigest {
        url: value::parse_download_url(&table.require("url", "https://…")?)?,
        sha256: value::parse_sha256(&table.require("sha256", "…")?)?,
    })
}

/// Parses the `witness` section of agent.yaml. Omitted values are derived later from the engine and `listen`.
fn parse_witness(table: &KeyCheckedYamlMapping<'_>) -> Result<QuorumWitnessSettings, ConfigProblem> {
    Ok(QuorumWitnessSettings {
        binary: value::parse_optional_path(table, "binary")?,
        download: table.get("download").map(parse_download).transpose()?,
        listen: table.get("listen").map(parse_aux_addresses).transpose()?,
    })
}

/// Rejects a witness download that targets the engine's binary, because two downloads would keep overwriting each
/// other.
fn check_witness_download(
    root: &KeyCheckedYamlMapping<'_>,
    settings: &AgentSettings,
) -> Result<(), ConfigProblem> {
    let engine = &settings.engine;
    let witness = &settings.witness;
    let has_own_binary = witness.binary.as_ref().is_some_and(|binary| *binary != engine.binary);
    if witness.download.is_none()
        || has_own_binary
        || engine.kind == EngineKind::Nimsforest && witness.binary.is_none()
    {
        return Ok(());
    }
    let message = "the download would overwrite the engine's binary, which the witness also uses";
    Err(root.problem(
        "witness.download",
        message,
        "move witness.download to engine.download, or set a separate witness.binary",
    ))
}

/// Validates `engine.server`. Only NimsForest has a standby server, and its download must not conflict with the
/// witness's.
fn check_standby_server(
    root: &KeyCheckedYamlMapping<'_>,
    settings: &AgentSettings,
) -> Result<(), ConfigProblem> {
    let Some(server) = &settings.engine.server else { return Ok(()) };
    if settings.engine.kind == EngineKind::NatsServer {
        let message = "configures the standby server, which only `engine.kind: nimsforest` uses";
        return Err(root.problem(
            "engine.server",
            message,
            "remove engine.server, and set the nats-server path in engine.binary",
        ));
    }
    match settings.witness.configured_binary() {
        Some(witness)
            if witness.path == server.path
                && witness.download.is_some()
                && server.download.is_some()
                && witness.download != server.download =>
        {
            let message = "conflicts with witness.download, which downloads to the same path";
            Err(root.problem(
                "engine.server.download",
                message,
                "remove one of the two downloads; the witness and the standby server use the same binary",
            ))
        }
        _ => Ok(()),
    }
}

/// Parses the listen addresses of the witness or the ingress server.
fn parse_aux_addresses(field: ConfigField<'_>) -> Result<AuxServerListenAddresses, ConfigProblem> {
    let table = field.table()?;
    Ok(AuxServerListenAddresses {
        client: value::parse_listen_address(&table.require("client", "\"127.0.0.1:4223\"")?)?,
        cluster: value::parse_listen_address(&table.require("cluster", "\"[::]:6223\"")?)?,
    })
}

fn parse_ingress(table: &KeyCheckedYamlMapping<'_>) -> Result<IngressServerSettings, ConfigProblem> {
    let address = |key| table.get(key).map(|field| value::parse_listen_address(&field)).transpose();
    let max_connections = table.get_or_default("max_connections");
    let count = max_connections.text()?.parse().ok().filter(|count| (1..=1_000_000).contains(count));
    let count = count.ok_or_else(|| {
        max_connections.problem("the value is not a connection limit", "use a number from 1 to 1000000")
    })?;
    // nats-server refuses a limit below its maximum payload of 1 MiB, which is also the smallest store limit.
    let max_pending = table.get_or_default("max_pending");
    let Ok(StoreSizeLimit::Bytes(max_pending_bytes)) = max_pending.text()?.parse::<StoreSizeLimit>() else {
        return Err(max_pending.problem("the value is not a valid size", "use at least 1MiB, such as 64MiB"));
    };
    Ok(IngressServerSettings {
        client: address("client")?,
        cluster: address("cluster")?,
        user: table.get("user").map(|field| parse_user(&field)).transpose()?,
        limits: IngressClientLimits { max_connections: count, max_pending_bytes },
    })
}

fn parse_listen(table: &KeyCheckedYamlMapping<'_>) -> Result<ListenAddresses, ConfigProblem> {
    let get = |key| value::parse_listen_address(&table.get_or_default(key));
    Ok(ListenAddresses {
        client: get("client")?,
        cluster: get("cluster")?,
        monitor: get("monitor")?,
        health: get("health")?,
    })
}

/// Parses the `firewall` section of agent.yaml. An empty `monitoring_from` is valid and allows only peers.
fn parse_firewall(table: &KeyCheckedYamlMapping<'_>) -> Result<FirewallSettings, ConfigProblem> {
    Ok(FirewallSettings {
        manage: table.get_or_default("manage").as_bool()?,
        monitoring_from: parse_allowed_sources(&table.get_or_default("monitoring_from"))?,
    })
}

fn parse_allowed_sources(field: &ConfigField<'_>) -> Result<FirewallAllowedSources, ConfigProblem> {
    let items = field.list()?;
    let (peers, items): (Vec<_>, Vec<_>) =
        items.iter().partition(|item| item.text().is_ok_and(|text| text == "peers"));
    let items: Vec<_> = items.into_iter().map(value::parse_network).collect::<Result<_, _>>()?;
    let nets = if peers.is_empty() { FirewallAllowedSources::Nets } else { FirewallAllowedSources::Peers };
    // A `None` item means `any`, which allows every source regardless of the other items.
    Ok(items.into_iter().collect::<Option<Vec<_>>>().map_or(FirewallAllowedSources::Any, nets))
}

/// Checks that no two listen addresses conflict. The error names a key that agent.yaml sets in preference to a default.
fn check_port_conflicts(
    root: &KeyCheckedYamlMapping<'_>,
    settings: &AgentSettings,
) -> Result<(), ConfigProblem> {
    let ListenAddresses { client, cluster, monitor, health } = settings.listen;
    let witness = settings.witness_listen();
    let ingress = settings.ingress_listen();
    let ingress = (settings.ingress.client.is_some() || settings.ingress.cluster.is_some())
        .then_some([("ingress.client", ingress.client), ("ingress.cluster", ingress.cluster)]);
    let node_addresses = [
        ("listen.client", client),
        ("listen.cluster", cluster),
        ("listen.monitor", monitor),
        ("listen.health", health),
        ("witness.listen.client", witness.client),
        ("witness.listen.cluster", witness.cluster),
    ];
    let addresses: Vec<_> = node_addresses.into_iter().chain(ingress.into_iter().flatten()).collect();
    for (index, (name, address)) in addresses.iter().enumerate().rev() {
        for (other, other_address) in &addresses[..index] {
            if addresses_conflict(*address, *other_address) {
                let (key, conflicting_key) =
                    if root.find(name).is_some() { (name, other) } else { (other, name) };
                return Err(root.problem(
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
fn check_paths(root: &KeyCheckedYamlMapping<'_>, settings: &AgentSettings) -> Result<(), ConfigProblem> {
    if settings.state_dir == settings.runtime_dir {
        let key = if root.find("runtime_dir").is_some() { "runtime_dir" } else { "state_dir" };
        return Err(root.problem(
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
        return Err(root.problem(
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
            Err(root.problem(key, message, "use a path on a local disk"))
        }
        None => Ok(()),
    }
}

/// Checks that no file that the agent trusts is inside `engine.data_dir`, where the engine's user could replace it.
fn check_outside_data_dir(
    root: &KeyCheckedYamlMapping<'_>,
    settings: &AgentSettings,
) -> Result<(), ConfigProblem> {
    let engine = &settings.engine;
    let trusted_paths = [
        ("state_dir", Some(&settings.state_dir)),
        ("runtime_dir", Some(&settings.runtime_dir)),
        ("node_info", Some(&settings.node_info)),
        ("registry", Some(&settings.registry)),
        ("engine.binary", Some(&engine.binary)),
        ("engine.server", engine.server.as_ref().map(|server| &server.path)),
        ("engine.env_file", engine.launch_options.env_file.as_ref()),
        ("witness.binary", settings.witness.binary.as_ref()),
        ("share.password_file", settings.share.as_ref().map(|share| &share.password_file)),
    ];
    let is_inside = |path: &Path| path.starts_with(&engine.data_dir);
    match trusted_paths.into_iter().find(|(_, path)| path.is_some_and(|path| is_inside(path))) {
        Some((key, _)) => {
            let message = format!(
                "`{}` contains {key}, which the engine's user must not control",
                engine.data_dir.display()
            );
            Err(root.problem("engine.data_dir", message, "give the store a directory of its own"))
        }
        None => Ok(()),
    }
}
