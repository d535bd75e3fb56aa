//! Converts the YAML tree to [`Settings`], applying the defaults and all cross-field rules.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use forest_core::agent_yaml::VOCABULARY;
use forest_core::authority::LIFETIME;
use forest_core::yaml::raw::Node;
use forest_core::yaml::{Field, Problem, Table};

use super::{
    AddressChoice, Download, Engine, EngineKind, Firewall, Listen, Program, ServerListen, Settings, Share,
    Sources, Witness,
};
use super::{gifts, share, taken, value};

/// Validates the whole file, stopping at the first problem.
pub(super) fn settings(node: &Node) -> Result<Settings, Problem> {
    let root = Table::root(node, &VOCABULARY)?;
    let share = root.get("share").map(share::settings).transpose()?;
    // With a share, the registry defaults to a file at its mountpoint.
    let registry = match &share {
        Some(share) => share.mountpoint.join("registry.json"),
        None => PathBuf::from("/mnt/forest/registry.json"),
    };
    let mut settings = Settings {
        forest: root.require("forest_id", "grove")?.parse("")?,
        node: root.require("node_id", "grove-node-1")?.parse("")?,
        address: root.get("address").map_or(Ok(AddressChoice::Auto), |field| address(&field))?,
        registry: path_or(&root, "registry", registry)?,
        poll_interval: root
            .get("poll_interval")
            .map_or(Ok(value::POLL_INTERVAL), |field| value::interval(&field))?,
        hung_after: root.get("hung_after").map_or(Ok(value::HUNG_AFTER), |field| value::patience(&field))?,
        certificate_lifetime: root
            .get("certificate_lifetime")
            .map_or(Ok(LIFETIME), |field| value::lifetime(&field))?,
        share,
        engine: engine(&root.section("engine")?)?,
        witness: witness(&root.section("witness")?)?,
        listen: listen(&root.section("listen")?)?,
        outside: root.get("ingress").map(beside).transpose()?,
        firewall: firewall(&root.section("firewall")?)?,
        state_dir: path_or(&root, "state_dir", "/var/lib/forest-agent")?,
        runtime_dir: path_or(&root, "runtime_dir", "/run/forest-agent")?,
        node_info: path_or(&root, "node_info", "/etc/morpheus/node-info.json")?,
    };
    // Check the cross-field rules only after each value is known to be valid.
    ports(&root, &settings)?;
    paths(&root, &settings)?;
    witness_download(&root, &settings)?;
    server_program(&root, &settings)?;
    let server = settings.engine.server.as_ref().map(|server| &server.path);
    let programs = [Some(&settings.engine.binary), settings.witness.binary.as_ref(), server];
    if let Some(share) = &mut settings.share
        && programs.into_iter().flatten().any(|program| program.starts_with(&share.mountpoint))
    {
        // Insert it first, so that the configured options override it.
        share.options.insert(0, "exec".to_owned());
    }
    Ok(settings)
}

/// Returns the path at `key`, or the default.
pub(super) fn path_or(
    table: &Table<'_>,
    key: &'static str,
    default: impl Into<PathBuf>,
) -> Result<PathBuf, Problem> {
    table.get(key).map_or_else(|| Ok(default.into()), |field| value::path(&field))
}

fn address(field: &Field<'_>) -> Result<AddressChoice, Problem> {
    match field.text()? {
        "auto" => Ok(AddressChoice::Auto),
        _ => field.parse("use an IP address of this machine, or `auto`").map(AddressChoice::Given),
    }
}

/// Parses the `engine` section. The default binary depends on the kind.
fn engine(table: &Table<'_>) -> Result<Engine, Problem> {
    let kind = table.get("kind").map_or(Ok(EngineKind::NatsServer), |field| engine_kind(&field))?;
    let binary = match kind {
        EngineKind::NatsServer => "/opt/nimsforest/bin/nats-server",
        EngineKind::Nimsforest => "/opt/nimsforest/bin/forest",
    };
    Ok(Engine {
        kind,
        binary: path_or(table, "binary", binary)?,
        download: table.get("download").map(download).transpose()?,
        server: table.get("server").map(server).transpose()?.flatten(),
        data_dir: path_or(table, "data_dir", "/var/lib/nimsforest/jetstream")?,
        user: table.get("user").map(|field| user(&field)).transpose()?,
        gifts: gifts::gifts(table, kind)?,
    })
}

fn server(field: Field<'_>) -> Result<Option<Program>, Problem> {
    let table = field.table()?;
    let binary = table.get("binary").map(|field| value::path(&field)).transpose()?;
    Ok(Program::given(binary, table.get("download").map(download).transpose()?))
}

fn user(field: &Field<'_>) -> Result<String, Problem> {
    let text = field.text()?;
    let plain = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
    match !text.is_empty() && text.chars().all(plain) {
        true => Ok(text.to_owned()),
        false => Err(field.problem("is not a valid user name", "use a user from /etc/passwd, such as nimsforest")),
    }
}

fn engine_kind(field: &Field<'_>) -> Result<EngineKind, Problem> {
    let text = field.text()?;
    EngineKind::named(text).ok_or_else(|| {
        let remedy = format!("use {}", EngineKind::NAMES.join(" or "));
        field.problem(format!("`{text}` is not a supported engine kind"), remedy)
    })
}

/// Parses a download source. The digest is mandatory, because the file is executed as root.
fn download(field: Field<'_>) -> Result<Download, Problem> {
    let table = field.table()?;
    Ok(Download {
        url: value::url(&table.require("url", "https://…")?)?,
        sha256: value::sha256(&table.require("sha256", "…")?)?,
    })
}

/// Parses the `witness` section. Omitted values are derived later from the engine and `listen`.
fn witness(table: &Table<'_>) -> Result<Witness, Problem> {
    Ok(Witness {
        binary: table.get("binary").map(|field| value::path(&field)).transpose()?,
        download: table.get("download").map(download).transpose()?,
        listen: table.get("listen").map(beside).transpose()?,
    })
}

/// Rejects a witness download that targets the engine's binary, because two downloads would keep overwriting each
/// other.
fn witness_download(root: &Table<'_>, settings: &Settings) -> Result<(), Problem> {
    let (engine, witness) = (&settings.engine, &settings.witness);
    let own = witness.binary.as_ref().is_some_and(|binary| *binary != engine.binary);
    if witness.download.is_none() || own || engine.kind == EngineKind::Nimsforest && witness.binary.is_none()
    {
        return Ok(());
    }
    let what = "would overwrite the engine's binary, which the witness also uses";
    Err(root.problem(
        "witness.download",
        what,
        "move it to engine.download, or set a separate witness.binary",
    ))
}

/// Validates `engine.server`. Only NimsForest has a standby server, and its download must not conflict with the
/// witness's.
fn server_program(root: &Table<'_>, settings: &Settings) -> Result<(), Problem> {
    let Some(server) = &settings.engine.server else { return Ok(()) };
    if settings.engine.kind == EngineKind::NatsServer {
        let what = "configures the standby server, which only `engine.kind: nimsforest` uses";
        return Err(root.problem("engine.server", what, "remove it, and set the nats-server path in engine.binary"));
    }
    match settings.witness.program() {
        Some(witness)
            if witness.path == server.path
                && witness.download.is_some()
                && server.download.is_some()
                && witness.download != server.download =>
        {
            let what = "conflicts with witness.download, which downloads to the same path";
            Err(root.problem("engine.server.download", what, "remove one of them; both servers use the same binary"))
        }
        _ => Ok(()),
    }
}

/// Parses the listen addresses of the witness or the ingress server.
fn beside(field: Field<'_>) -> Result<ServerListen, Problem> {
    let table = field.table()?;
    Ok(ServerListen {
        client: value::socket(&table.require("client", "\"127.0.0.1:4223\"")?)?,
        cluster: value::socket(&table.require("cluster", "\"[::]:6223\"")?)?,
    })
}

/// Parses `listen`. By default the client port is bound to loopback, and the other ports to all addresses.
fn listen(table: &Table<'_>) -> Result<Listen, Problem> {
    let get = |key, default: SocketAddr| table.get(key).map_or(Ok(default), |field| value::socket(&field));
    let (loopback, any) = ([127, 0, 0, 1], [0; 8]);
    Ok(Listen {
        client: get("client", (loopback, 4222).into())?,
        cluster: get("cluster", (any, 6222).into())?,
        monitor: get("monitor", (any, 8222).into())?,
        health: get("health", (any, 8223).into())?,
    })
}

/// Parses the `firewall` section. An empty `monitoring_from` is valid and allows only peers.
fn firewall(table: &Table<'_>) -> Result<Firewall, Problem> {
    Ok(Firewall {
        manage: table.get("manage").map_or(Ok(true), |field| field.flag())?,
        monitoring_from: table.get("monitoring_from").map_or(Ok(Sources::Any), |field| sources(&field))?,
    })
}

fn sources(field: &Field<'_>) -> Result<Sources, Problem> {
    let given = field.list()?;
    let (peers, given): (Vec<_>, Vec<_>) =
        given.iter().partition(|item| item.text().is_ok_and(|text| text == "peers"));
    let given: Vec<_> = given.into_iter().map(value::network).collect::<Result<_, _>>()?;
    let nets = if peers.is_empty() { Sources::Nets } else { Sources::Peers };
    // A `None` item means `any`, which allows every source regardless of the other items.
    Ok(given.into_iter().collect::<Option<Vec<_>>>().map_or(Sources::Any, nets))
}

/// Checks that no two listen addresses conflict. The error names a key that the file sets in preference to a default.
fn ports(root: &Table<'_>, settings: &Settings) -> Result<(), Problem> {
    let Listen { client, cluster, monitor, health } = settings.listen;
    let witness = settings.witness_listen();
    let outside = settings
        .outside
        .map(|outside| [("ingress.client", outside.client), ("ingress.cluster", outside.cluster)]);
    let own = [
        ("listen.client", client),
        ("listen.cluster", cluster),
        ("listen.monitor", monitor),
        ("listen.health", health),
        ("witness.listen.client", witness.client),
        ("witness.listen.cluster", witness.cluster),
    ];
    let all: Vec<_> = own.into_iter().chain(outside.into_iter().flatten()).collect();
    for (index, (name, address)) in all.iter().enumerate().rev() {
        for (other, taken) in &all[..index] {
            if overlap(*address, *taken) {
                let (key, against) = if root.find(name).is_some() { (name, other) } else { (other, name) };
                return Err(root.problem(
                    key,
                    format!("port {} conflicts with {against}", taken.port()),
                    "use different ports",
                ));
            }
        }
    }
    taken::beside_nimsforest(root, settings, &all)
}

/// Returns whether binding both addresses would fail. `::` also covers IPv4.
pub(super) fn overlap(a: SocketAddr, b: SocketAddr) -> bool {
    let takes = |a: IpAddr, b: IpAddr| a == b || (a.is_unspecified() && (a.is_ipv6() || b.is_ipv4()));
    a.port() == b.port() && (takes(a.ip(), b.ip()) || takes(b.ip(), a.ip()))
}

/// Checks that the state and runtime directories differ, that the registry is on the share if there is one, and that no
/// node-local path is. Errors do not show the mountpoint, because it comes from another line.
fn paths(root: &Table<'_>, settings: &Settings) -> Result<(), Problem> {
    if settings.state_dir == settings.runtime_dir {
        let key = if root.find("runtime_dir").is_some() { "runtime_dir" } else { "state_dir" };
        return Err(root.problem(
            key,
            "state_dir and runtime_dir are the same directory",
            "use different directories",
        ));
    }
    let Some(Share { mountpoint, password_file, .. }) = &settings.share else {
        return Ok(());
    };
    let below = |path: &Path| path.starts_with(mountpoint);
    if !below(&settings.registry) || settings.registry == *mountpoint {
        let what = format!("`{}` is not below the share's mountpoint", settings.registry.display());
        return Err(root.problem("registry", what, "put it below share.mountpoint, or remove the `share` section"));
    }
    let own = [
        ("state_dir", &settings.state_dir),
        ("runtime_dir", &settings.runtime_dir),
        ("node_info", &settings.node_info),
        ("engine.data_dir", &settings.engine.data_dir),
        ("share.password_file", password_file),
    ];
    let env_file = settings.engine.gifts.env_file.as_ref().map(|path| ("engine.env_file", path));
    let own = own.into_iter().chain(env_file);
    match own.into_iter().find(|(_, path)| below(path)) {
        Some((key, path)) => {
            let what = format!("`{}` is on the share, which every node can write to", path.display());
            Err(root.problem(key, what, "use a path on a local disk"))
        }
        None => Ok(()),
    }
}
