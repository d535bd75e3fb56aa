//! The reconcile steps of `run`, each with a check and an apply. [`all`] assembles them for the reconciler and for
//! `check`.

mod address;
mod binaries;
mod disk;
mod engine;
mod files;
mod firewall;
mod front;
mod kept;
mod leave;
mod local;
mod queue;
mod registry;
mod secrets;
mod server;
mod share;
mod step;
mod take_over;
mod witness;

use std::ffi::OsStr;
use std::path::Path;
use std::sync::Arc;

use forest_core::registry::Limits;
use sha2::{Digest, Sha256};

use crate::engine::certificate::Certificates;
use crate::engine::program::Versions;
use crate::firewall::tools::System;
use crate::node::Wants;
use crate::settings::{EngineKind, Settings};
use crate::share::lane::Lane;

pub use address::AddressStep;
pub use binaries::BinariesStep;
pub use disk::can_make;
pub use engine::EngineStep;
pub use firewall::{FirewallStep, take_out as take_out_firewall};
pub use front::FrontStep;
pub use kept::Kept;
pub use leave::LeaveStep;
pub use local::{DataDirStep, NodeInfoStep};
pub use queue::path as queue_of;
pub use registry::{Registrar, RegistryStep, read_fault};
pub use secrets::{SecretsKeeper, SecretsStep, kept as kept_secrets};
pub use server::ServerProgram;
pub use share::DirStep;
pub use step::{Look, Looked, Step, StepName, Verdict};
pub use take_over::TakeOverStep;
pub use witness::WitnessStep;

/// The steps in execution order.
pub type Steps = Vec<(StepName, Arc<dyn Step>)>;

/// The dependencies of the steps, other than the settings.
pub struct Means<'a> {
    pub limits: Limits,
    /// The registry cache from previous agent runs.
    pub kept: Kept,
    /// The `PATH` in which binaries are searched.
    pub path: Option<&'a OsStr>,
    pub versions: &'a Versions,
    /// Socket of the mount helper, if this process is not allowed to mount the share itself.
    pub share_socket: Option<&'a Path>,
}

/// Builds all steps for the daemon, in order, and also returns the I/O worker that updates the registry. The steps send
/// the desired state of child processes to `supervisor_tx`.
pub fn all(settings: &Arc<Settings>, means: Means<'_>, wants: &Wants) -> (Steps, Arc<Lane>) {
    let address = AddressStep::new(settings, means.kept.registry().as_deref());
    make(settings, means, wants, address, BinariesStep::new(settings))
}

/// Builds all steps for a command that checks only once. These steps do not wait, and assume that the share is mounted.
pub fn to_look_at(settings: &Arc<Settings>, means: Means<'_>) -> Steps {
    let address = AddressStep::seen_once(settings, means.kept.registry().as_deref());
    let nobody = tokio::sync::mpsc::unbounded_channel().0;
    make(settings, means, &nobody, address, BinariesStep::new(settings).once_mounted()).0
}

fn make(
    settings: &Arc<Settings>,
    means: Means<'_>,
    wants: &Wants,
    address: AddressStep,
    binaries: BinariesStep,
) -> (Steps, Arc<Lane>) {
    let Means { limits, kept, path, versions, share_socket } = means;
    let lane = Arc::new(Lane::new("registry-read"));
    let registrar = Registrar::new(Arc::clone(settings), limits, Arc::clone(&lane));
    let keeper = SecretsKeeper::new(registrar.clone());
    let certificates = Certificates::new(Arc::clone(settings));
    let program = ServerProgram::new(settings, crate::cluster::witness::program(settings, path));
    let server = match settings.engine.kind {
        EngineKind::NatsServer => program.clone(),
        EngineKind::Nimsforest => {
            ServerProgram::new(settings, crate::cluster::witness::stand_in(settings, path))
        }
    };
    let keepers = || (keeper.clone(), certificates.clone());
    let witness = WitnessStep::new(Arc::clone(settings), program.clone(), keepers(), wants.clone(), versions);
    let engine = EngineStep::new(Arc::clone(settings), server, keepers(), wants.clone(), versions);
    let front = FrontStep::new(Arc::clone(settings), program, keepers(), wants.clone(), versions);
    let leave = LeaveStep::new(Arc::clone(settings), registrar.clone(), keeper.clone());
    let firewall = FirewallStep::new(Arc::clone(settings), Arc::new(System::new(path)));
    let (forest, node) = (settings.forest.clone(), settings.node.clone());
    let updates = Arc::clone(&registrar.updates);
    let steps: Steps = vec![
        (StepName::Address, Arc::new(address)),
        (StepName::Share, Arc::new(DirStep::new(settings, lane).asking(share_socket))),
        (StepName::NodeInfo, Arc::new(NodeInfoStep::new(settings.node_info.clone(), forest, node))),
        (StepName::DataDir, Arc::new(DataDirStep::new(settings))),
        (StepName::Binaries, Arc::new(binaries)),
        (StepName::Secrets, Arc::new(SecretsStep::new(keeper))),
        (StepName::Registry, Arc::new(RegistryStep::new(registrar, kept))),
        (StepName::Firewall, Arc::new(firewall)),
        (StepName::Leave, Arc::new(leave)),
        (StepName::TakeOver, Arc::new(TakeOverStep::new(settings))),
        (StepName::Witness, Arc::new(witness)),
        (StepName::Engine, Arc::new(engine)),
        (StepName::Front, Arc::new(front)),
    ];
    (steps, updates)
}

/// Returns a digest of the machine id and `state_dir` that distinguishes installations with the same node id.
///
/// A rebuilt machine has a new machine id, and two agents on one machine have different state directories. Without a
/// machine id, the digest also includes the installation id once the daemon has created it.
pub fn instance(state_dir: &Path) -> String {
    digest(&std::fs::read_to_string("/etc/machine-id").unwrap_or_default(), state_dir)
}

fn digest(machine: &str, state_dir: &Path) -> String {
    let machine = machine.trim();
    let mut digest = Sha256::new()
        .chain_update(machine)
        .chain_update([0])
        .chain_update(state_dir.as_os_str().as_encoded_bytes());
    if matches!(machine, "" | "uninitialized")
        && let Ok(Some(id)) = crate::instance::of(state_dir, false)
    {
        digest.update([0]);
        digest.update(id);
    }
    const_hex::encode(&digest.finalize()[..8])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_instance_is_a_stable_digest_of_its_state_dir() {
        let one = instance(Path::new("/var/lib/forest-agent"));
        assert_eq!(one.len(), 16);
        assert_eq!(one, instance(Path::new("/var/lib/forest-agent")));
        assert_ne!(one, instance(Path::new("/var/lib/other")));
    }

    #[test]
    fn instance_includes_the_installation_id_only_without_a_machine_id() {
        let dir = tempfile::tempdir().unwrap();
        for machine in ["", "\n", "uninitialized\n", "3d1219c7c4c5404aaa1f6d2a48adfda4\n"] {
            let _ = std::fs::remove_file(dir.path().join("instance"));
            let without = digest(machine, dir.path());
            crate::instance::of(dir.path(), true).unwrap();
            let with = digest(machine, dir.path());
            assert_eq!(with == without, machine.len() > 20, "{machine:?}");
        }
    }
}
