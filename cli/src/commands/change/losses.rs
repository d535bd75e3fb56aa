//! Names the backups of the streams that a change loses: in its plan, and with the command to restore them in its report.

use std::collections::BTreeSet;

use forest_core::streams::DataEffectKind;
use jiff::Timestamp;

use super::{Change, ChangeReport};
use crate::observe::lost_streams::LostStreamBackups;
use crate::plan::summary::PlanSummary;
use crate::ui::Text;

impl Change<'_> {
    pub(super) fn note_backups_of_losses(&self, summary: &mut PlanSummary) {
        let backups = self.find_backups(announced_losses(summary), Timestamp::now());
        summary.notes.extend(backups.describe());
    }

    /// Says how to restore the streams that the execution, which began at `began_at`, has emptied.
    pub(super) async fn advise_on_losses(&self, report: &mut ChangeReport, began_at: Timestamp) {
        // The plan of a rescue cannot list the streams of which no survivor has a replica.
        let mut streams: BTreeSet<_> = report.results.emptied_streams.iter().flatten().cloned().collect();
        if report.has_succeeded() {
            streams.extend(announced_losses(&report.plan));

            // Nothing records which streams the interrupted attempt has emptied, so all are checked.
            if report.plan.resumes_rescue {
                match self.executor.read_streams().await {
                    Ok(inventory) => streams.extend(inventory.streams.into_iter().map(|stream| stream.name)),
                    Err(_) => report.add_line(Text::note(format!(
                        "it is unknown which streams the rescue has emptied; see `morpheus stream list {}`",
                        report.forest_id
                    ))),
                }
            }
        }

        let mut backups = self.find_backups(streams, began_at);
        if backups.is_empty() {
            return;
        }

        let sentences = match self.executor.read_streams().await {
            Ok(inventory) => {
                backups.retain_emptied(&inventory);
                backups.advise(report.forest_id.as_str())
            }
            Err(_) => backups.describe(),
        };

        for sentence in sentences {
            report.add_line(Text::note(&sentence));
            if !report.plan.notes.contains(&sentence) {
                report.plan.notes.push(sentence);
            }
        }
    }

    fn find_backups(&self, streams: BTreeSet<String>, began_at: Timestamp) -> LostStreamBackups {
        let share = self.executor.forest.provider.registry_client();
        LostStreamBackups::find(share, &self.observed.document, streams, began_at)
    }
}

/// Returns the streams whose messages the plan lists as lost.
fn announced_losses(summary: &PlanSummary) -> BTreeSet<String> {
    let effects = summary.streams.iter().flat_map(|streams| &streams.effects);
    let losses = effects.filter(|effect| effect.kind == DataEffectKind::Lost && effect.consumer.is_none());
    losses.map(|effect| effect.stream.clone()).collect()
}
