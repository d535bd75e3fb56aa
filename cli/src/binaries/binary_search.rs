//! Finds the binaries on this machine that run on the nodes, whose operating system and CPU may be different. It
//! changes nothing. An architecture is `x86_64` or `aarch64`.
//!
//! A release includes the agent for both architectures. The archives, `packaging/install.sh` and the Debian package all
//! have this layout:
//!
//! ```text
//! PREFIX/bin/morpheus
//! PREFIX/lib/morpheus/forest-agent-aarch64
//! PREFIX/lib/morpheus/forest-agent-x86_64
//! ```

use std::env::consts::ARCH;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use forest_basics::reason::Reason;
use forest_core::nats::quirks::has_known_data_losses;

use crate::binaries::file::read_binary;
use crate::binaries::{elf, server_version};
use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;
use crate::record::artifacts::NodeBinaryKind;

/// The directory of the agents that a release includes, relative to the installation prefix.
const BUNDLE_DIR: &str = "lib/morpheus";

/// Returns the executables called `name` that belong to the directory of morpheus, and then to each one in `PATH`. For
/// each directory, a name with the architecture as its suffix takes precedence over the plain name.
pub(crate) fn candidate_paths(name: &str, architecture: &str, env: &EnvironmentVariables) -> Vec<PathBuf> {
    // On macOS, `current_exe` returns the symbolic link through which morpheus was started.
    let morpheus = std::env::current_exe().and_then(std::fs::canonicalize).ok();
    let own_dir = morpheus.as_deref().and_then(Path::parent).map(Path::to_owned);
    let suffixed = format!("{name}-{architecture}");
    let mut candidates = Vec::new();
    for dir in own_dir.into_iter().chain(env.binary_directories()) {
        for path in [dir.join(&suffixed), dir.with_file_name(BUNDLE_DIR).join(&suffixed), dir.join(name)] {
            let is_executable =
                path.metadata().is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0);
            if is_executable && !candidates.contains(&path) {
                candidates.push(path);
            }
        }
    }
    candidates
}

/// Returns whether an executable from this machine is one for Linux on `architecture`. A script counts as built for
/// this machine, because it usually wraps a local program.
pub(crate) fn runs_on_linux(contents: &[u8], architecture: &str) -> bool {
    match elf::parse_requirements(contents) {
        Ok(requirements) => requirements.architecture.name() == architecture,
        Err(_) => contents.starts_with(b"#!") && forest_basics::platform::is_linux() && ARCH == architecture,
    }
}

/// Returns the first of the [`candidate_paths`] that is a Linux binary for `architecture`. `name` is `forest-agent` or
/// `nats-server`, of which unsupported versions are skipped.
///
/// # Errors
/// Fails with `binary_missing` if there is no candidate, and with `binary_architecture` or `engine_unsupported` if all
/// were skipped.
pub(crate) fn search_binary(
    name: &str,
    architecture: &str,
    env: &EnvironmentVariables,
) -> Result<PathBuf, CliError> {
    let mut rejected = Vec::new();
    let mut unsupported = None;
    for path in candidate_paths(name, architecture, env) {
        let contents = read_binary(&path)?;
        match elf::parse_requirements(&contents) {
            Ok(requirements) if requirements.architecture.name() == architecture => {
                match server_version::require_supported_contents(&path.display().to_string(), &contents) {
                    Err(too_old) if name == "nats-server" => unsupported = Some(too_old),
                    _ => return Ok(path),
                }
            }
            Ok(requirements) => {
                rejected.push(format!("{} is built for {}", path.display(), requirements.architecture));
            }
            Err(err) => rejected.push(format!("{}: {err}", path.display())),
        }
    }
    Err(unsupported.unwrap_or_else(|| missing_binary_error(name, architecture, &rejected)))
}

/// Returns the first of the [`candidate_paths`] for nodes on this machine. A nats-server that is too old is skipped.
///
/// # Errors
/// Fails with `binary_missing` if there is no candidate, and with `engine_unsupported` if all were skipped.
pub(crate) async fn search_local_binary(
    role: NodeBinaryKind,
    env: &EnvironmentVariables,
) -> Result<PathBuf, CliError> {
    let name = role.program_name();
    let mut not_found = CliError::new(Reason::BinaryMissing, format!("{name} is not in PATH"));
    for path in candidate_paths(name, ARCH, env) {
        if role == NodeBinaryKind::Agent {
            return Ok(path);
        }
        match server_version::query_binary_version(&path)
            .await
            .map(|version| version.require_supported(path.display()))
        {
            Some(Err(too_old)) => not_found = CliError::new(Reason::EngineUnsupported, too_old.to_string()),
            // The caller reports a binary that prints no version.
            Some(Ok(())) | None => return Ok(path),
        }
    }
    let option = role.cli_option();
    let spec_key = if matches!(role, NodeBinaryKind::Engine(_)) { " (engine.binary in a spec)" } else { "" };

    let installation = match role {
        NodeBinaryKind::Agent => "run `make install` in a checkout",
        _ => "put a current release in PATH",
    };
    let next = format!("{installation}, or pass its path with {option}{spec_key}");
    Err(not_found.with_next(next))
}

/// Returns the first of the [`candidate_paths`] for nats-server that suits the nodes and has no known data losses.
/// `are_nodes_local` says whether the nodes run on this machine.
pub(crate) async fn search_safe_server(
    architecture: &str,
    are_nodes_local: bool,
    env: &EnvironmentVariables,
) -> Option<PathBuf> {
    for path in candidate_paths("nats-server", architecture, env) {
        let is_safe = if are_nodes_local {
            // The caller reports a binary that prints no version.
            !server_version::query_binary_version(&path).await.is_some_and(has_known_data_losses)
        } else {
            read_binary(&path).is_ok_and(|contents| {
                elf::parse_requirements(&contents)
                    .is_ok_and(|found| found.architecture.name() == architecture)
                    && !server_version::has_known_data_losses_in(&contents)
            })
        };
        if is_safe {
            return Some(path);
        }
    }
    None
}

fn missing_binary_error(name: &str, architecture: &str, rejected: &[String]) -> CliError {
    let rejected_list =
        if rejected.is_empty() { String::new() } else { format!(" ({})", rejected.join("; ")) };
    let remedy = match name {
        "nats-server" => format!(
            "download the Linux {architecture} release (https://github.com/nats-io/nats-server/releases) and put it \
             in PATH as nats-server-{architecture}, or pass its path with --engine-binary (engine.binary in a \
             spec)"
        ),
        _ => format!(
            "run `make install` in a checkout on Linux for {architecture}, and copy its {name} next to morpheus as \
             {name}-{architecture} or pass it with --agent-binary; docs/guides/install.md shows how to cross-compile it"
        ),
    };

    let reason = if rejected.is_empty() { Reason::BinaryMissing } else { Reason::BinaryArchitecture };
    let message = format!(
        "no {name} binary for the nodes' architecture {architecture} found on this machine{rejected_list}"
    );
    CliError::new(reason, message).with_next(remedy)
}
