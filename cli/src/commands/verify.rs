//! `morpheus verify`: compares the contents of each stream's replicas, and repairs them on request. The agent of one
//! node does the work, so no message passes through the operator's machine.

use clap::Args;
use forest_core::output::ReportedError;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::streams::verification::{StreamVerification, VerificationReport};
use schemars::JsonSchema;
use serde::Serialize;

use crate::error::CliError;
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::provider::NodeAccess;
use crate::forest::record::ForestRegistryRecord;
use crate::provider::{CliCommandContext, ExistingForestCommand};
use crate::sanitize;
use crate::ui::CliCommandResult;
use crate::ui::table::render_table;

/// Arguments of `morpheus verify`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus verify grove
  morpheus verify grove --stream ORDERS --repair")]
pub struct VerifyStreamsArgs {
    /// Name of the forest; optional if there is a default (see `morpheus use`)
    pub forest: String,
    /// Verify only this stream; can be repeated
    #[arg(long, value_name = "STREAM")]
    pub stream: Vec<String>,
    /// Rebuild each replica that differs from an agreeing majority
    #[arg(long)]
    pub repair: bool,
    /// Repair even if that discards messages that the majority lacks
    #[arg(long, requires = "repair")]
    pub accept_data_loss: bool,
}

/// The result of comparing the replicas of a forest's streams.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct VerifyOutput<'a> {
    forest_id: &'a str,
    #[serde(flatten)]
    report: &'a VerificationReport,
    /// The reason why the command failed, or `null` if it succeeded.
    error: Option<ReportedError>,
}

impl ExistingForestCommand for VerifyStreamsArgs {
    async fn run<P: NodeAccess>(
        &self,
        provider: &P,
        registry: Registry,
        record: ForestRegistryRecord<P::Binaries>,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let forest = ForestWithNodeAddresses::locate(provider, &registry, record).await;
        let node = &forest.select_working_node("verify the streams").await?;
        let streams: Vec<_> = self.stream.iter().map(|stream| format!("--stream={stream}")).collect();
        let mut args = vec!["verify", "--exit-zero"];
        args.extend(streams.iter().map(String::as_str));
        args.extend(self.repair.then_some("--repair"));
        args.extend(self.accept_data_loss.then_some("--accept-data-loss"));
        let report = forest.exec(node, &args, node, &mut cx.ui.progress()).await?;
        Ok(self.build_output(&report))
    }
}

impl VerifyStreamsArgs {
    fn build_output(&self, report: &VerificationReport) -> CliCommandResult {
        let forest = &self.forest;
        let text = match report.streams.is_empty() {
            true => format!("{forest} lists no streams"),
            false => {
                let rows = report.streams.iter().map(|stream| stream.table_row().to_vec());
                render_table(&StreamVerification::TABLE_HEADERS, rows)
            }
        };
        let problem = report.problem().map(|(reason, message)| {
            let next = match reason {
                Reason::StreamDiverged if self.repair => {
                    "see \"When a repair is refused\" in docs/streams.md".to_owned()
                }
                _ => reason.remedy().replace("FOREST", forest),
            };
            CliError::new(reason, format!("{}; next: {next}", sanitize::line(&message)))
        });
        let error = problem.as_ref().map(CliError::to_reported);
        CliCommandResult::new(&VerifyOutput { forest_id: forest, report, error }, text).with_error(problem)
    }
}
