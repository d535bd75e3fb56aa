//! `morpheus start`: starts a local forest after `morpheus stop` or a reboot. It is a repair with a shorter report, so
//! it has the same safety check, waits for the replicas, and prints the same JSON.

use clap::Args;
use forest_core::registry::Registry;

use super::grow::DEFAULT_CPU_THRESHOLD;
use super::repair::RepairForestArgs;
use super::stop::require_local;
use crate::args::{DataSafetyArgs, NodeBinaryAndMachineArgs, TimeoutArg};
use crate::converge::plant::format_client_hint;
use crate::error::CliError;
use crate::forest::provider::Provider;
use crate::forest::record::ForestRegistryRecord;
use crate::forest::report::client_urls;
use crate::provider::{CliCommandContext, ExistingForestCommand};
use crate::ui::CliCommandResult;

/// Arguments of `morpheus start`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus start grove
  morpheus start grove --timeout 5m")]
pub struct StartForestArgs {
    /// Name of the forest; optional if there is a default (see `morpheus use`)
    pub forest: String,
    /// How long to wait until the nodes are healthy, and then until the replicas have caught up
    #[command(flatten)]
    pub timeout: TimeoutArg,
    /// Options of the safety check, which matters if a node's directory has been deleted
    #[command(flatten)]
    pub safety: DataSafetyArgs,
}

impl ExistingForestCommand for StartForestArgs {
    async fn run<P: Provider>(
        &self,
        provider: &P,
        registry: Registry,
        record: ForestRegistryRecord<P::Binaries>,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let id = record.id.clone();
        require_local::<P>(&id, &format!("to bring its nodes back, run `morpheus repair {id}`"))?;
        let targets = provider.locate(&registry, &record).await.targets;
        let repair = RepairForestArgs {
            forest: self.forest.clone(),
            threshold: DEFAULT_CPU_THRESHOLD,
            timeout: self.timeout,
            binaries: NodeBinaryAndMachineArgs::default(),
            safety: self.safety,
        };
        let mut result = repair.run(provider, registry, record, cx).await?;
        // After an accepted loss, the full report says what became of the streams.
        if result.error.is_none() && !self.safety.dry_run && !self.safety.accept_data_loss {
            let urls = client_urls(&provider.http().probe_all(&targets).await);
            result.text = format!("{id} is running{}", format_client_hint(&urls));
        }
        Ok(result)
    }
}
