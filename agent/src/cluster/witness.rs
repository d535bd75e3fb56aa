//! The witness: a small second nats-server that votes in the meta group but holds no streams.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use forest_core::address::Address;
use forest_core::reason::Reason;
use forest_core::secrets::{Credentials, Record};

use crate::engine::certificate::Tls;
use crate::engine::nats_config::{Cluster, Dial, NatsConfig, Role};
use crate::engine::planned::Planned;
use crate::engine::writer::witnesses;
use crate::engine::{nats_server, routes};
use crate::fault::{Fault, chain};
use crate::files::{FileError, open_passage};
use crate::node::Limits;
use crate::settings::{EngineKind, Program, Settings};

pub mod note;

/// The smallest JetStream limits that both the oldest and the newest supported version accept.
const LIMITS: Limits = Limits { max_memory: 1 << 20, max_file: 1 << 20 };

/// Returns the path of the witness's configuration file.
pub fn file(settings: &Settings) -> PathBuf {
    settings.runtime_dir.join("witness.conf")
}

/// Returns the store directory of the witness `name`.
pub fn store_dir(settings: &Settings, name: &str) -> PathBuf {
    witnesses(settings).join(name)
}

/// Returns whether this node has a witness store, or a witness configuration, which contains the forest's credentials.
pub fn is_stored(settings: &Settings) -> bool {
    witnesses(settings).exists() || file(settings).exists()
}

/// Deletes all witness stores on this node. It also deletes the configuration, whose passwords would no longer be
/// rotated. No witness may be running.
pub fn delete_stores(settings: &Settings) -> Result<(), Fault> {
    let (root, file) = (witnesses(settings), file(settings));
    for (path, deleted) in [(&root, std::fs::remove_dir_all(&root)), (&file, std::fs::remove_file(&file))] {
        if let Err(err) = deleted
            && err.kind() != std::io::ErrorKind::NotFound
        {
            return Err(Fault::new(Reason::StateDir, format!("failed to delete {}: {err}", path.display())));
        }
    }
    Ok(())
}

/// Creates the store directory of the witness `name` before its first start.
pub fn make_store(settings: &Settings, name: &str) -> Result<(), Fault> {
    let made = crate::files::private_dir(&store_dir(settings, name)).and_then(|()| open(settings));
    made.map_err(|err| Fault::new(Reason::StateDir, chain(&err)))
}

/// Lets the service user traverse the parent directory of the witness stores, if it exists.
pub fn open(settings: &Settings) -> Result<(), FileError> {
    let root = witnesses(settings);
    if settings.engine.user.is_some() && root.exists() { open_passage(&root) } else { Ok(()) }
}

/// Returns the witness's binary. In order of preference, this is the configured one, the engine's if that is a
/// nats-server, the standby server's, or the first `nats-server` in `path`.
///
/// # Errors
/// Fails with `no_witness` if there is none.
pub fn program(settings: &Settings, path: Option<&std::ffi::OsStr>) -> Result<Program, Fault> {
    if settings.engine.kind == EngineKind::NatsServer {
        let binary = settings.witness.binary.clone().unwrap_or_else(|| settings.engine.binary.clone());
        return Ok(Program { path: binary, download: settings.witness.download.clone() });
    }
    let given = settings.witness.program().or_else(|| settings.engine.server.clone());
    given.map_or_else(|| in_path(path), Ok)
}

/// Returns the binary of NimsForest's standby server. In order of preference, this is the configured one, the
/// witness's, or the first `nats-server` in `path`.
///
/// # Errors
/// Fails with `no_witness` if there is none.
pub fn stand_in(settings: &Settings, path: Option<&std::ffi::OsStr>) -> Result<Program, Fault> {
    let given = settings.engine.server.clone().or_else(|| settings.witness.program());
    given.map_or_else(|| in_path(path), Ok)
}

fn in_path(path: Option<&std::ffi::OsStr>) -> Result<Program, Fault> {
    let dirs = path.map(|path| std::env::split_paths(path).collect::<Vec<_>>()).unwrap_or_default();
    let found = dirs.iter().map(|dir| dir.join("nats-server")).find(|file| file.is_file());
    found.map(|path| Program { path, download: None }).ok_or_else(|| {
        Fault::new(Reason::NoWitness, "no nats-server found in PATH; NimsForest needs one for the witness").advise(
            "install nats-server in PATH or set witness.binary; it must have the same minor version as \
             NimsForest's embedded server (see /health)",
        )
    })
}

/// Inputs for the witness's command line and configuration.
#[derive(Debug, Clone, Copy)]
pub struct Plan<'a> {
    pub settings: &'a Settings,
    pub binary: &'a Path,
    pub name: &'a str,
    pub record: &'a Record,
    pub address: Address,
    /// TLS material for encrypting the routes.
    pub tls: Option<&'a Tls>,
}

impl Plan<'_> {
    /// Returns the launch spec for a nats-server cluster, where routes require the forest's password.
    pub fn beside_nats_server(&self, routes: &[SocketAddr]) -> Planned {
        let dial = routes::dials_of_witness(self.record);
        self.planned(routes, Some((self.record.in_force().accept, &dial)))
    }

    /// Returns the launch spec for a NimsForest cluster, which is also named after the forest but has no route
    /// password.
    pub fn beside_nimsforest(&self, routes: &[SocketAddr]) -> Planned {
        self.planned(routes, None)
    }

    fn planned(&self, routes: &[SocketAddr], route: Option<(&Credentials, &[Dial<'_>])>) -> Planned {
        let listen = self.settings.witness_listen();
        let store_dir = store_dir(self.settings, self.name);
        let config = NatsConfig {
            name: self.name,
            role: Role::Witness,
            client: listen.client,
            store_dir: &store_dir,
            limits: LIMITS,
            cluster: Some(Cluster {
                name: self.settings.forest.as_str(),
                listen: listen.cluster,
                advertise: SocketAddr::new(self.address.ip(), listen.cluster.port()),
                routes,
                expects: 0,
                route: route.map(|(accept, _)| accept),
                dial: route.map_or(&[], |(_, dial)| dial),
                sys: self.record.in_force().sys,
                tls: self.tls,
            }),
        };
        let file = file(self.settings);
        let command = nats_server::command(self.binary, &file, &store_dir)
            .run_by(self.settings.engine.user.as_deref(), Some(&store_dir));
        let beside = self.tls.map(Tls::files).unwrap_or_default();
        Planned { command, text: config.render(), file, beside }
    }
}
