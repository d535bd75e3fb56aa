//! The end of `apply` for a forest with TLS ports: it verifies their automatic certificates, and reports their URLs.

use futures::FutureExt as _;
use schemars::JsonSchema;
use serde::Serialize;

use crate::clients::https_urls::HttpsUrls;
use crate::commands::change::{Change, ChangeReport, ChangeResult};
use crate::execute::certificates::{CertificateDemand, verify_certificates};
use crate::plan::Plan;
use crate::ui::Text;

/// The results of `apply` for a forest with TLS ports.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct ApplyOutput {
    https_urls: HttpsUrls,
}

impl Change<'_> {
    /// Verifies the automatic certificates after `plan` has succeeded. A failure is only a warning if the plan has changed
    /// something else.
    pub(in crate::commands) async fn verify_certificates(&self, plan: &Plan, report: &mut ChangeReport) {
        let is_required = report.result == ChangeResult::Unchanged
            || self.target.is_planting()
            || plan.requests_certificates(&self.observed.document);
        let demand = if is_required { CertificateDemand::Required } else { CertificateDemand::Incidental };

        match verify_certificates(&self.executor, demand).boxed_local().await {
            Ok(notes) => {
                for note in notes {
                    report.add_line(Text::note(&note));
                    report.plan.notes.push(note);
                }
            }
            Err(error) if is_required => report.fail(error),
            Err(error) => {
                self.executor.cx.ui.print_warning(&error.to_string());
                report.plan.warnings.push(error.to_string());
            }
        }
    }

    /// Adds the URLs of the TLS ports to `report`, if the forest has any.
    pub(in crate::commands) async fn report_https_urls(&self, report: &mut ChangeReport) {
        let spec = &self.executor.document.spec;
        if !spec.has_tls_ports() {
            return;
        }

        let mut probes = Vec::new();
        if spec.clients.hostnames.is_empty() {
            probes = self.executor.forest.probe_all().await;
        }
        let https_urls = HttpsUrls::of(spec, &probes);
        report.add_line(https_urls.lines());
        report.details = serde_json::json!(ApplyOutput { https_urls });
    }
}
