//! `morpheus rollback`: deploys the files that NimsForest had before.

use clap::{Args, value_parser};
use forest_basics::time::rfc3339;

use crate::args::TimeoutArg;
use crate::commands::change::Change;
use crate::execute::ExecutionOptions;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::plan::engine_files::last_good;
use crate::record::launch_options::EngineEnvAndFiles;
use crate::share::earlier_files;
use crate::ui::CommandResult;

/// Arguments of `morpheus rollback`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus rollback grove
  morpheus rollback grove --earlier 2 --dry-run")]
pub struct RollbackArgs {
    /// Name of the forest; optional if `MORPHEUS_FOREST` is set
    pub forest: String,
    /// Return to the deployment that is this many before the current one, up to 5
    #[arg(long, value_name = "N", value_parser = value_parser!(u8).range(1..))]
    pub earlier: Option<u8>,
    /// Show the plan, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Return to those files although they open a webhook to everyone without a secret or a random path
    #[arg(long)]
    pub accept_exposure: bool,
    /// How long to wait until NimsForest is operational
    #[command(flatten)]
    pub timeout: TimeoutArg,
}

impl RollbackArgs {
    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let options = ExecutionOptions {
            timeout: self.timeout,
            accept_open_webhooks: self.accept_exposure,
            accept_old_files: true,
            ..ExecutionOptions::with_dry_run(self.dry_run)
        };
        let id = &opened.record.id;
        let mut change = Change::open(&opened.provider, id, cx, options).await?;
        let document = &change.observed.document;

        let mut files = last_good(document).previous_files;
        let is_unfinished = files != document.engine_files;
        let origin = if is_unfinished && self.earlier.is_none() {
            "these are the files from before the unfinished deployment".to_owned()
        } else {
            let storage = &opened.provider.registry_client().storage;
            let earlier;
            (earlier, files) = earlier_files::read(storage, document, self.earlier.unwrap_or(1))?;
            format!("these files ran until {}", rfc3339(earlier.replaced_at))
        };

        let shown = files.iter().map(|(path, _)| path.to_owned()).collect();
        change.target.set_engine_files(EngineEnvAndFiles { files, ..EngineEnvAndFiles::default() });
        change.show_diffs(&shown);
        change.target.edits_webhooks = true;
        change.target.returns_to_earlier_files = true;
        change.target.summary.notes.push(format!("{origin}; the variables stay as they are"));

        let mut report = change.run().await?;
        if report.has_succeeded() {
            report.add_line(format!(
                "NimsForest runs with the earlier files; `morpheus export {id} --dir DIR` writes them"
            ));
        }
        Ok(report.into_result())
    }
}
