//! The engine: the child process that contains the NATS server, either nats-server itself or NimsForest.
//!
//! Everything that differs between the two is behind the [`Engine`] trait, which [`nats_server`] and [`nimsforest`]
//! implement. Apart from `config`, other code calls its methods or reads an [`EngineProperties`] field, and never asks
//! which engine it has. The other submodules are shared:
//!
//! - the binary ([`binary`], [`download`], [`version`]) and the generated configuration ([`nats_config`])
//! - the kind of store on disk ([`store`]) and the downgrade guard ([`downgrade_guard`])
//! - the node's [`certificate`], and the files that servers reload ([`tls_files`], [`staged_config`])
//! - the diagnosis of exits ([`diagnose`], [`ports`])
//!
//! The supervisor runs the process, and the reconciler decides when. Nothing here deletes a store or a stream's
//! messages. The share is read only if a configured path, such as the source of a download, is on it.
//!
//! Use [`configured_engine`] for decisions about the cluster. For decisions about the process or its log, use the observed
//! `running_program`, which may be a nats-server that repairs the store of NimsForest.

pub mod binary;
pub mod certificate;
mod config_comments;
pub mod config_files;
pub mod diagnose;
pub mod downgrade_guard;
pub mod download;
pub mod files;
pub mod lame_duck;
pub mod launch_digest;
pub mod launch_options;
pub mod launch_spec;
pub mod log_cursor;
mod login_option;
pub mod nats_config;
pub mod nats_server;
pub mod nimsforest;
pub mod ports;
mod properties;
pub mod restart_request;
pub mod route_pooling;
pub mod server_options;
pub mod staged_config;
pub mod store;
pub mod tls_files;
pub mod version;

use std::fmt;
use std::path::Path;

use forest_basics::address::NodeAddress;
use forest_basics::binary::EngineKind;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::version::NatsVersion;
use forest_core::registry::RegisteredNode;
use forest_core::spec::ForestSpec;
use forest_host::supervisor::RetainedLogLine;

use self::diagnose::EngineLogDiagnosisRule;
use self::launch_spec::ServerLaunchSpec;
use self::version::BinaryVersionCache;
use crate::config::AgentSettings;
pub use properties::EngineProperties;

/// Returns the engine that agent.yaml selects. The process that runs at a given moment may be a nats-server
/// instead; see [`Engine::identify_process`].
pub fn configured_engine(settings: &AgentSettings) -> &'static dyn Engine {
    match settings.engine.kind {
        EngineKind::NatsServer => &nats_server::NatsServerEngine,
        EngineKind::Nimsforest => &nimsforest::NimsforestEngine,
    }
}

/// Returns the spec of a forest that this node founds without an operator. It names only the engine, which decides whether
/// the plain registry entries of other tools count.
pub fn open_forest_spec(settings: &AgentSettings) -> ForestSpec {
    let mut spec = ForestSpec::new(settings.forest.clone());
    spec.engine.kind = Some(settings.engine.kind);
    spec
}

/// A program that provides a node's NATS server. Implementations have no state.
pub trait Engine: fmt::Debug + Sync {
    /// Returns the fixed facts about this program.
    fn properties(&self) -> &'static EngineProperties;

    /// Returns the NATS server version in `binary`, or `None` if it cannot be determined. This call blocks, so use it
    /// through `BinaryVersionCache`.
    ///
    /// # Errors
    /// Fails with `engine_not_executable` if the version may be available on a later attempt.
    fn read_version(&self, binary: &Path) -> Result<Option<NatsVersion>, Fault>;

    /// Returns the command and files that start this program on a node with `address` and `peers`. Returns `None` if
    /// the program reads the generated configuration (`reads_generated_config`), in which case the
    /// cluster's state determines its launch spec.
    ///
    /// # Errors
    /// Fails if the program cannot run on this host.
    fn application_launch_spec(
        &self,
        settings: &AgentSettings,
        address: NodeAddress,
        peers: &[RegisteredNode],
        expected_voters: usize,
    ) -> Result<Option<ServerLaunchSpec>, Fault>;

    /// Returns the program that the engine process `pid` runs: this one or a nats-server. Returns `None` during an
    /// exec, and the caller should then retry.
    fn identify_process(&self, settings: &AgentSettings, pid: u32) -> Option<&'static dyn Engine>;

    /// Checks that the nats-server `binary` can be in one cluster with this engine, or on its store.
    /// This call blocks.
    ///
    /// # Errors
    /// Fails if the versions are incompatible, or if they matter and `binary` is missing or cannot be queried now.
    fn check_server_compatible(
        &self,
        settings: &AgentSettings,
        versions: &BinaryVersionCache,
        binary: &Path,
    ) -> Result<(), Fault>;

    /// Returns the index of the line in `log_tail` with which this program's last run began, if it is still there.
    fn find_run_start(&self, log_tail: &[String]) -> Option<usize>;

    /// Returns the groups of rules that explain a failure from this program's log, most informative first.
    fn diagnosis_rules(&self) -> &'static [&'static [EngineLogDiagnosisRule]];

    /// Returns the most severe advisory warning that this program has logged. `retained_lines` are the lines of
    /// its current run that `classify_line` marks as significant.
    fn find_warnings(&self, retained_lines: &[RetainedLogLine]) -> Vec<Fault>;
}

/// Checks that `contents` can be a binary of the engine that agent.yaml selects. The error calls it `display_name`.
///
/// # Errors
/// Fails with `binary_kind` if it is another program, and with `nimsforest_cannot_be_held`.
pub fn require_configured_engine(
    settings: &AgentSettings,
    display_name: &str,
    contents: &[u8],
) -> Result<(), Fault> {
    settings.engine.kind.require_matching_binary(display_name, contents).map_err(|err| {
        let fault = Fault::new(err.reason(), err.to_string());
        match fault.reason {
            Reason::BinaryKind => {
                fault.with_remedy("pass a binary of the engine that engine.kind in agent.yaml selects")
            }
            _ => fault,
        }
    })
}
