//! Finds the binaries for the nodes on the CLI host, validates them before any cost is incurred, and provides them for
//! upload to the share.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use forest_core::program::{Sha256, printable};
use forest_core::reason::Reason;
use forest_core::version::Version;

use crate::args;
use crate::config::{Download, Engine, EngineKind};
use crate::elf::{self, Architecture};
use crate::environment::Environment;
use crate::failure::Failure;
use crate::forest::server_download::{ObtainedServer, ServerDownloader};
use crate::forest::shelf::{Programs, Shelved};
use crate::forest::{engines, fetch};
use crate::nats_release;
use crate::ui::progress::Progress;

/// Directory of binaries on the share.
pub const BIN: &str = "bin";
/// Number of bytes of a binary's SHA-256 that appear in its file name.
const PREFIX: usize = 8;

/// The target platform that the binaries must run on.
#[derive(Debug, Clone)]
pub struct Wanted {
    pub architecture: Architecture,
    pub image: String,
}

/// Source of a binary.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Source {
    File(PathBuf),
    /// The binary is already on the share.
    Share,
    Url(Download),
}

/// A binary and its source.
#[derive(Debug, Clone)]
pub struct Program {
    /// File name and digest on the share.
    pub shelved: Shelved,
    /// The validated contents, or `None` if the binary has not been loaded or downloaded.
    bytes: Option<Arc<Vec<u8>>>,
    source: Source,
    name: &'static str,
}

/// The binaries for new nodes.
#[derive(Debug, Clone)]
pub struct Supplies {
    wanted: Wanted,
    kind: EngineKind,
    agent: Program,
    engine: Program,
    witness: Option<Program>,
}

impl Supplies {
    /// Finds and validates the binaries. The command line takes precedence, then the configuration, then the directory
    /// of morpheus and `PATH`. If that yields no supported nats-server, `downloader` provides one.
    ///
    /// # Errors
    /// Returns a [`Failure`] that names the binary that is missing or cannot run on the target platform.
    pub(crate) async fn find(
        args: &args::Programs,
        engine: &Engine,
        wanted: Wanted,
        env: &Environment,
        downloader: ServerDownloader<'_>,
    ) -> Result<Self, Failure> {
        let find = |name, given: Option<(&Path, &str)>| -> Result<Program, Failure> {
            let path = match given {
                Some((path, by)) => named(path, by)?,
                None => search(name, &wanted, env)?,
            };
            Program::of_file(name, path, &wanted)
        };
        let agent = find("forest-agent", args.agent_binary.as_deref().map(|path| (path, "--agent-binary")))?;
        let server = |version| find_or_download_server(version, &wanted, env, downloader);
        let (kind, program) = match (&args.forest_binary, &args.engine_binary) {
            (Some(path), _) => (EngineKind::Nimsforest, find("forest", Some((path, "--forest-binary")))?),
            (None, Some(path)) => {
                (EngineKind::NatsServer, find("nats-server", Some((path, "--engine-binary")))?)
            }
            (None, None) => {
                let kind = kind(engine);
                let name = program_name(kind);
                match (&engine.download, &engine.binary, kind) {
                    (Some(download), _, _) => (kind, Program::of_url(name, download, &wanted)),
                    (None, Some(path), _) => (kind, find(name, Some((path, "engine.binary")))?),
                    (None, None, EngineKind::NatsServer) => {
                        (kind, server(nats_release::DEFAULT_VERSION).await?)
                    }
                    (None, None, EngineKind::Nimsforest) => {
                        let message = "engine.kind is nimsforest but no binary is configured; set \
                                       engine.binary or engine.download_url, or pass --forest-binary";
                        return Err(Failure::new(Reason::ProgramMissing, message));
                    }
                }
            }
        };
        let witness = match kind {
            EngineKind::NatsServer => None,
            EngineKind::Nimsforest => Some(server(nats_release::NIMSFOREST_VERSION).await?),
        };
        Ok(Self { kind, agent, engine: program, witness, wanted })
    }

    /// Returns the binaries for an upgrade from `current`. The given files are validated and replace their
    /// counterparts, and the rest are unchanged.
    ///
    /// # Errors
    /// Returns a [`Failure`] that names the binary that cannot run on the target platform.
    pub fn newer(
        before: &Programs,
        agent: Option<&Path>,
        engine: Option<&Path>,
        wanted: Wanted,
    ) -> Result<Self, Failure> {
        let program = |name, file: Option<&Path>, by, known: &Shelved| match file {
            Some(file) => Program::of_file(name, named(file, by)?, &wanted),
            // This binary is already on the share.
            None => Ok(Program::known(name, known)),
        };
        let kind = before.engine_kind;
        Ok(Self {
            kind,
            agent: program("forest-agent", agent, "--agent-binary", &before.agent)?,
            engine: program(program_name(kind), engine, "--engine-binary", &before.engine)?,
            witness: before.witness.as_ref().map(|known| Program::known("nats-server", known)),
            wanted,
        })
    }

    /// Returns the binaries in the form that the registry stores.
    pub fn record(&self) -> Programs {
        Programs {
            architecture: self.wanted.architecture.name().to_owned(),
            agent: self.agent.shelved.clone(),
            engine_kind: self.kind,
            engine: self.engine.shelved.clone(),
            witness: self.witness.as_ref().map(|program| program.shelved.clone()),
        }
    }

    pub fn all(&self) -> impl Iterator<Item = &Program> {
        [&self.agent, &self.engine].into_iter().chain(&self.witness)
    }

    /// Returns the contents of the binary `artifact`, downloading and validating it if necessary.
    ///
    /// # Errors
    /// Returns a [`Failure`] if the CLI host does not have the binary or cannot download it.
    pub async fn bytes(&self, due: &Shelved, progress: &mut Progress) -> Result<Arc<Vec<u8>>, Failure> {
        let Some(program) = self.all().find(|program| program.shelved == *due) else {
            let message = format!(
                "{} is not on the share yet, and this machine has different binaries; rerun the command on \
                 the machine that started it, or tear down the forest",
                due.file
            );
            return Err(Failure::new(Reason::ProgramMissing, message));
        };
        match (&program.bytes, &program.source) {
            (Some(bytes), _) => Ok(Arc::clone(bytes)),
            (None, Source::File(path)) => read(path).map(Arc::new),
            (None, Source::Share) => {
                let message = format!("{} is no longer on the share", due.file);
                Err(Failure::new(Reason::ProgramMissing, message))
            }
            (None, Source::Url(download)) => {
                let bytes = fetch::fetch(program.name, download, progress).await?;
                check(program.name, &printable(&download.url), &bytes, &self.wanted)?;
                Ok(Arc::new(bytes))
            }
        }
    }
}

impl Program {
    fn of_file(name: &'static str, path: PathBuf, wanted: &Wanted) -> Result<Self, Failure> {
        let bytes = read(&path)?;
        check(name, &path.display().to_string(), &bytes, wanted)?;
        Ok(Self {
            shelved: shelved(name, wanted, Sha256::of(&bytes)),
            bytes: Some(Arc::new(bytes)),
            source: Source::File(path),
            name,
        })
    }

    fn known(name: &'static str, known: &Shelved) -> Self {
        Self { shelved: known.clone(), bytes: None, source: Source::Share, name }
    }

    fn of_url(name: &'static str, download: &Download, wanted: &Wanted) -> Self {
        let shelved = shelved(name, wanted, download.sha256);
        Self { shelved, bytes: None, source: Source::Url(download.clone()), name }
    }

    /// Describes the binary's source for display.
    pub fn from(&self) -> String {
        match &self.source {
            Source::File(path) => path.display().to_string(),
            Source::Share => "the share".to_owned(),
            Source::Url(download) => printable(&download.url),
        }
    }
}

/// Returns a supported nats-server for the nodes from this machine, or else the official release of `version`.
async fn find_or_download_server(
    version: Version,
    wanted: &Wanted,
    env: &Environment,
    downloader: ServerDownloader<'_>,
) -> Result<Program, Failure> {
    let name = "nats-server";
    let not_found = match search(name, wanted, env) {
        Ok(path) => return Program::of_file(name, path, wanted),
        Err(not_found) => not_found,
    };
    match downloader.obtain(version, wanted.architecture.name(), not_found).await? {
        ObtainedServer::Cached(path) => Program::of_file(name, path, wanted),
        // The digest is unknown until the download, so the dry run shows zeros. They match no file.
        ObtainedServer::Planned(url) => {
            Ok(Program::of_url(name, &Download { url, sha256: Sha256([0; 32]) }, wanted))
        }
    }
}

/// Returns the configured engine kind, or infers it from the file name of the binary or download.
fn kind(engine: &Engine) -> EngineKind {
    let named = engine
        .binary
        .as_ref()
        .and_then(|path| path.file_name())
        .map(|name| name.to_string_lossy().into_owned());
    let url = engine
        .download
        .as_ref()
        .and_then(|download| download.url.path().rsplit('/').next().map(str::to_owned));
    let name = named.or(url);
    engine.kind.unwrap_or(match name {
        Some(name) if !name.starts_with("nats-server") => EngineKind::Nimsforest,
        _ => EngineKind::NatsServer,
    })
}

fn program_name(kind: EngineKind) -> &'static str {
    match kind {
        EngineKind::NatsServer => "nats-server",
        EngineKind::Nimsforest => "forest",
    }
}

fn shelved(name: &str, wanted: &Wanted, sha256: Sha256) -> Shelved {
    Shelved {
        file: format!("{name}-{}-{}", wanted.architecture, sha256.prefix(PREFIX)),
        sha256: sha256.to_string(),
    }
}

/// Resolves an explicitly specified file. `option` is the option or key that specified it.
fn named(path: &Path, by: &str) -> Result<PathBuf, Failure> {
    let full = std::path::absolute(path).map_err(|err| Failure::state("find", path, &err))?;
    match full.is_file() {
        true => Ok(full),
        false => {
            let message = format!("{} is not a file; {by} must be the path of a binary", full.display());
            Err(Failure::new(Reason::ProgramMissing, message))
        }
    }
}

/// Searches the directory of morpheus, then `PATH`. In each directory a name with the architecture suffix takes
/// precedence over the plain name. Binaries for other architectures and unsupported nats-server versions are skipped.
fn search(name: &str, wanted: &Wanted, env: &Environment) -> Result<PathBuf, Failure> {
    let beside = std::env::current_exe().ok().and_then(|exe| exe.parent().map(Path::to_owned));
    let mut others = Vec::new();
    let mut unsupported = None;
    for dir in beside.into_iter().chain(env.binary_directories()) {
        for file in [format!("{name}-{}", wanted.architecture), name.to_owned()] {
            let path = dir.join(file);
            let is_executable =
                path.metadata().is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0);
            if !is_executable {
                continue;
            }
            let contents = read(&path)?;
            match elf::needs(&contents) {
                Ok(needs) if needs.architecture == wanted.architecture => {
                    match engines::require_supported_contents(&path.display().to_string(), &contents) {
                        Err(too_old) if name == "nats-server" => unsupported = Some(too_old),
                        _ => return Ok(path),
                    }
                }
                Ok(needs) => others.push(format!("{} is built for {}", path.display(), needs.architecture)),
                Err(err) => others.push(format!("{} {err}", path.display())),
            }
        }
    }
    Err(unsupported.unwrap_or_else(|| missing(name, wanted, &others)))
}

fn missing(name: &str, wanted: &Wanted, others: &[String]) -> Failure {
    let arch = wanted.architecture;
    let seen = if others.is_empty() { String::new() } else { format!(" ({})", others.join("; ")) };
    let way = match name {
        "nats-server" => format!(
            "download the {arch} release (https://github.com/nats-io/nats-server/releases) and put it in \
             PATH as nats-server-{arch}, pass its path with --engine-binary, or set engine.download_url and \
             engine.sha256"
        ),
        _ => format!(
            "build it (cargo build --release -p forest-agent --target {arch}-unknown-linux-gnu) and put it \
             next to morpheus as {name}-{arch}, or pass its path with --agent-binary"
        ),
    };
    let reason = if others.is_empty() { Reason::ProgramMissing } else { Reason::ProgramArchitecture };
    Failure::new(
        reason,
        format!("no {name} binary for the nodes' architecture {arch} found on this machine{seen}; {way}"),
    )
}

/// Checks that the binary can run on the target platform and, for an engine, that its version is supported.
fn check(name: &str, from: &str, bytes: &[u8], wanted: &Wanted) -> Result<(), Failure> {
    let needs = elf::needs(bytes)
        .map_err(|err| Failure::new(Reason::ProgramArchitecture, format!("{name}: {from} {err}")))?;
    if needs.architecture != wanted.architecture {
        let message = format!(
            "{name}: {from} is built for {}, but the nodes are {} machines; {}",
            needs.architecture,
            wanted.architecture,
            Reason::ProgramArchitecture.remedy()
        );
        return Err(Failure::new(Reason::ProgramArchitecture, message));
    }
    if name != "forest-agent" {
        engines::require_supported_contents(from, bytes)?;
    }
    match (needs.glibc, elf::glibc_of_image(&wanted.image)) {
        (Some(due), Some(there)) if due > there => {
            let message = format!(
                "{name}: {from} needs glibc {due}, but {} has {there}; {}",
                wanted.image,
                Reason::ProgramGlibc.remedy()
            );
            Err(Failure::new(Reason::ProgramGlibc, message))
        }
        _ => Ok(()),
    }
}

fn read(path: &Path) -> Result<Vec<u8>, Failure> {
    std::fs::read(path).map_err(|err| Failure::state("read", path, &err))
}

#[cfg(test)]
mod tests;
