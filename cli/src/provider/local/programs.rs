//! Finds the binaries that local nodes run.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use forest_core::reason::Reason;

use serde::{Deserialize, Serialize};

use crate::args;
use crate::config::{Download, Engine, EngineKind};
use crate::environment::Environment;
use crate::failure::Failure;
use crate::forest::server_download::{ObtainedServer, ServerDownloader};
use crate::forest::{engines, record};
use crate::nats_release;

/// Error message that explains why a host can run only one NimsForest node.
pub const ONE_NIMSFOREST: &str =
    "a local NimsForest forest can have only one node, because NimsForest binds monitoring port 8222 on all \
     addresses; plant `small`, or use nats-server with --engine-binary";

/// The binaries that a local forest's nodes run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Programs {
    /// Path of the `forest-agent` binary.
    pub agent: PathBuf,
    pub engine: EngineKind,
    /// Path of the engine binary, or `None` if each node downloads its own.
    pub binary: Option<PathBuf>,
    /// Download URL and checksum of the engine binary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub download: Option<Download>,
}

impl record::Programs for Programs {
    fn engine(&self) -> Option<EngineKind> {
        Some(self.engine)
    }
}

/// Finds the binaries for a new forest of `count` nodes. The command line takes precedence, then the configuration,
/// then a search of this host.
///
/// # Errors
/// Returns a [`Failure`] that names the missing binary and how to get it.
pub(crate) async fn find(
    args: &args::Programs,
    engine: &Engine,
    count: usize,
    env: &Environment,
    downloader: ServerDownloader<'_>,
) -> Result<Programs, Failure> {
    let agent = agent(args, env)?;
    let (kind, binary, download) = if let Some(path) = &args.forest_binary {
        (EngineKind::Nimsforest, Some(given(path, "--forest-binary")?), None)
    } else if let Some(path) = &args.engine_binary {
        (EngineKind::NatsServer, Some(given(path, "--engine-binary")?), None)
    } else {
        configured(engine, env, downloader).await?
    };
    if kind == EngineKind::Nimsforest && count > 1 {
        return Err(Failure::new(Reason::NotSupported, ONE_NIMSFOREST));
    }
    Ok(Programs { agent, engine: kind, binary, download })
}

type Chosen = (EngineKind, Option<PathBuf>, Option<Download>);

async fn configured(
    engine: &Engine,
    env: &Environment,
    downloader: ServerDownloader<'_>,
) -> Result<Chosen, Failure> {
    let kind = engine.kind.unwrap_or(EngineKind::NatsServer);
    match (&engine.binary, &engine.download, kind) {
        (Some(path), None, _) => Ok((kind, Some(given(path, "engine.binary")?), None)),
        (binary, Some(download), _) => Ok((kind, binary.clone(), Some(download.clone()))),
        (None, None, EngineKind::NatsServer) => {
            Ok((kind, find_or_download_server(env, downloader).await?, None))
        }
        (None, None, EngineKind::Nimsforest) => Err(Failure::new(
            Reason::ProgramMissing,
            "engine.kind is nimsforest but no binary is configured; set engine.binary or pass \
             --forest-binary",
        )),
    }
}

/// Returns the first supported nats-server in PATH, or else a downloaded one. A dry run that would have to download it
/// gets `None`.
async fn find_or_download_server(
    env: &Environment,
    downloader: ServerDownloader<'_>,
) -> Result<Option<PathBuf>, Failure> {
    let mut not_found = Failure::new(Reason::ProgramMissing, "nats-server is not in PATH");
    for path in in_path("nats-server", env) {
        match engines::version(&path).await.map(|version| version.require_supported(path.display())) {
            Some(Err(unsupported)) => {
                not_found = Failure::new(Reason::EngineUnsupported, unsupported.to_string());
            }
            // The caller reports a binary that prints no version.
            Some(Ok(())) | None => return Ok(Some(path)),
        }
    }
    not_found.message.push_str(". Put a current release in PATH, or pass its path with --engine-binary");
    match downloader.obtain(nats_release::DEFAULT_VERSION, std::env::consts::ARCH, not_found).await? {
        ObtainedServer::Cached(path) => Ok(Some(path)),
        ObtainedServer::Planned(_) => Ok(None),
    }
}

fn agent(args: &args::Programs, env: &Environment) -> Result<PathBuf, Failure> {
    if let Some(path) = &args.agent_binary {
        return given(path, "--agent-binary");
    }
    let beside = std::env::current_exe().ok().map(|exe| exe.with_file_name("forest-agent"));
    let found = beside.filter(|path| is_executable(path)).or_else(|| in_path("forest-agent", env).next());
    found.ok_or_else(|| {
        Failure::new(
            Reason::ProgramMissing,
            "forest-agent was not found next to morpheus or in PATH; install it there, or pass its path \
             with --agent-binary",
        )
    })
}

/// Resolves an explicitly specified executable. `option` is the option or key that specified it.
pub fn given(path: &Path, by: &str) -> Result<PathBuf, Failure> {
    let full = std::path::absolute(path).map_err(|err| Failure::state("find", path, &err))?;
    if is_executable(&full) {
        return Ok(full);
    }
    let what = if full.exists() { "is not executable" } else { "does not exist" };
    let message = format!("{} {what}; {by} must be the path of an executable", full.display());
    Err(Failure::new(Reason::ProgramMissing, message))
}

/// Returns every executable called `name` in PATH, in order.
fn in_path(name: &str, env: &Environment) -> impl Iterator<Item = PathBuf> {
    env.binary_directories().into_iter().map(move |dir| dir.join(name)).filter(|path| is_executable(path))
}

/// Returns whether `path` is a file with any execute bit set.
pub(super) fn is_executable(path: &Path) -> bool {
    path.metadata().is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ui::Ui;

    fn agent_is_true() -> args::Programs {
        args::Programs { agent_binary: Some("/bin/true".into()), ..args::Programs::default() }
    }

    fn find(
        args: &args::Programs,
        engine: &Engine,
        count: usize,
        env: &Environment,
    ) -> Result<Programs, Failure> {
        let downloader = ServerDownloader { ui: &Ui::non_interactive(), env, dry_run: false };
        tokio::runtime::Runtime::new().unwrap().block_on(super::find(args, engine, count, env, downloader))
    }

    #[test]
    fn missing_binary_error_names_the_binary_or_a_remedy() {
        let env = Environment::from([("PATH", "/nonexistent:relative"), ("HOME", "/nonexistent")]);
        let err = find(&agent_is_true(), &Engine::default(), 1, &env).unwrap_err();
        assert!(err.reason == Reason::ProgramMissing && err.message.contains("nats-server/releases"));
        let args =
            args::Programs { agent_binary: Some("/nonexistent/a".into()), ..args::Programs::default() };
        let err = find(&args, &Engine::default(), 1, &env).unwrap_err();
        assert!(err.message.starts_with("/nonexistent/a does not exist"), "{err}");
    }

    #[test]
    fn command_line_overrides_the_configuration() {
        let env = Environment::default();
        let engine =
            Engine { kind: Some(EngineKind::Nimsforest), binary: Some("/bin/true".into()), download: None };
        assert_eq!(find(&agent_is_true(), &engine, 1, &env).unwrap().engine, EngineKind::Nimsforest);
        assert_eq!(find(&agent_is_true(), &engine, 3, &env).unwrap_err().reason, Reason::NotSupported);
        let args = args::Programs { engine_binary: Some("/bin/sh".into()), ..agent_is_true() };
        let found = find(&args, &engine, 3, &env).unwrap();
        assert_eq!((found.engine, found.binary), (EngineKind::NatsServer, Some("/bin/sh".into())));
    }
}
