//! Changes a forest so that it matches a spec.
//!
//! ```text
//!   morpheus apply ──► plan: compares the spec with the forest ──┐
//!                                                                ├──► steps ──► the signed spec, machines and nodes
//!   plant, grow, shrink, replace, upgrade, user: one change ─────┘
//! ```
//!
//! Each kind of change is a step. Its `plan` function makes the checks and changes nothing. Its `run` function makes the
//! change, records it in the spec, and resumes if it is repeated. The command asks for confirmation and holds the
//! forest's lock.

pub(crate) mod add_nodes;
pub(crate) mod edit;
mod ingress;
mod node_changes;
pub(crate) mod plan;
pub(crate) mod plant;
pub(crate) mod remove_nodes;
pub(crate) mod replace_node;
pub(crate) mod report;
mod server_config;
pub(crate) mod settings;
pub(crate) mod stored_spec;
pub(crate) mod upgrade;

use forest_core::id::{ForestId, NodeId};
use forest_core::registry::Registry;
use forest_core::signed_document::ForestDocument;

use crate::args::{DataSafetyArgs, NodeBinaryAndMachineArgs, TimeoutArg};
use crate::error::CliError;
use crate::forest::launch_options::EngineEnvAndFiles;
use crate::forest::provider::{ForestAccess, MachineProvisioning, ProviderExtras};
use crate::forest::provision::{NodeProvisioner, ProvisionOutcome};
use crate::forest::record::ForestRegistryRecord;
use crate::forest::server_download::NatsServerDownloader;
use crate::provider::CliCommandContext;
use crate::ui::interrupt::InterruptedCommandHint;
use crate::ui::progress::ProgressReporter;

/// The forest that a step changes, and the operator's options.
pub(crate) struct StepContext<'a, P> {
    pub(crate) provider: &'a P,
    pub(crate) forest: &'a ForestId,
    pub(crate) cx: &'a CliCommandContext<'a>,
    /// The binaries and machines for new nodes.
    pub(crate) binaries: NodeBinaryAndMachineArgs,
    pub(crate) timeout: TimeoutArg,
    /// The options of the safety check. A dry run downloads nothing while it plans.
    pub(crate) safety: DataSafetyArgs,
    /// The command that resumes the work after a failure or an interruption.
    pub(crate) resume_command: String,
    /// The verified document from the backup of a forest that is being recreated. It supplies the keys and secrets that
    /// the spec refers to.
    pub(crate) lost_document: Option<&'a ForestDocument>,
}

impl<'a, P: ForestAccess> StepContext<'a, P> {
    /// Returns a context with default options, whose work is resumed by repeating the command line.
    pub(crate) fn new(provider: &'a P, forest: &'a ForestId, cx: &'a CliCommandContext<'a>) -> Self {
        Self {
            provider,
            forest,
            cx,
            binaries: NodeBinaryAndMachineArgs::default(),
            timeout: TimeoutArg::default(),
            safety: DataSafetyArgs::default(),
            resume_command: cx.ui.progress().resume_command(&[]),
            lost_document: None,
        }
    }

    /// Reads the registry and the forest's current record in it. Fails if the forest is being torn down.
    pub(crate) fn read_record(&self) -> Result<(Registry, ForestRegistryRecord<P::Binaries>), CliError> {
        let registry = self.provider.registry_client().read()?;
        let record = ForestRegistryRecord::require_live(&registry, self.forest)?;
        Ok((registry, record))
    }

    pub(crate) fn downloader(&self) -> NatsServerDownloader<'a> {
        NatsServerDownloader { ui: self.cx.ui, env: self.cx.env, dry_run: self.safety.dry_run }
    }

    /// Returns a progress display that prints `notice` and the resume command after an interruption.
    fn progress_with_notice(&self, notice: &str) -> ProgressReporter {
        self.cx.ui.progress().with_resume_hint(InterruptedCommandHint {
            notice: notice.to_owned(),
            resume_command: self.resume_command.clone(),
            undo_command: None,
        })
    }

    fn with_resume_advice(&self, error: &CliError) -> CliError {
        CliError::new(error.reason, format!("{}\nnext: resume with `{}`", error.message, self.resume_command))
    }
}

impl<P: MachineProvisioning + ProviderExtras> StepContext<'_, P> {
    /// Returns a progress display for work that creates machines.
    pub(crate) fn progress(&self) -> ProgressReporter {
        self.progress_with_notice(&P::interrupt_notice(self.forest))
    }

    /// Runs the provider's preflight checks for the given number of additional nodes.
    pub(crate) async fn prepare(
        &self,
        registry: &Registry,
        record: &ForestRegistryRecord<P::Binaries>,
        additional_nodes: usize,
    ) -> Result<P::Preflight, CliError> {
        self.provider
            .prepare(registry, self.forest, Some(record), additional_nodes, &self.binaries, self.downloader())
            .await
    }

    /// Provisions the nodes that were added to the forest record, and waits until they are healthy.
    pub(crate) async fn provision(
        &self,
        recorded: (ForestRegistryRecord<P::Binaries>, Vec<NodeId>),
        prepared: &P::Preflight,
        mut progress: ProgressReporter,
    ) -> ProvisionOutcome {
        self.print_notes(prepared);
        let launch_inputs = &EngineEnvAndFiles::default();
        let timeout = self.timeout.unwrap_or(P::PROVISION_TIMEOUT);
        NodeProvisioner { provider: self.provider, prepared, launch_inputs, timeout }
            .run(recorded, &mut progress)
            .await
    }

    fn print_notes(&self, prepared: &P::Preflight) {
        for note in self.provider.notes(prepared) {
            self.cx.ui.print_info(&format!("note: {note}"));
        }
    }
}
