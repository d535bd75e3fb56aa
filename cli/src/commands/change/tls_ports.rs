//! The end of `apply` for a forest with further ports: it verifies the automatic certificates, and reports the URLs.

use futures::FutureExt as _;
use schemars::JsonSchema;
use serde::Serialize;

use crate::clients::https_urls::HttpsUrls;
use crate::commands::change::{Change, ChangeReport, ChangeResult};
use crate::execute::Executor;
use crate::execute::certificates::{CertificateDemand, verify_certificates};
use crate::plan::Plan;
use crate::ui::Text;

/// The results of `apply` for a forest with TLS ports or a private port.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct ApplyOutput {
    https_urls: HttpsUrls,
    /// The URLs of the port of `clients.private`. They are absent without one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    private_port_urls: Vec<String>,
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

    /// Adds the URLs of the TLS ports and of the private port to `report`, if the forest has any.
    pub(in crate::commands) async fn report_urls(&self, report: &mut ChangeReport) {
        let Executor { forest, document, .. } = &self.executor;
        let spec = &document.spec;
        let private_port_urls = forest.private_port_urls(&document.clients()).await;
        if !spec.has_tls_ports() && private_port_urls.is_empty() {
            return;
        }

        let mut probes = Vec::new();
        if spec.has_tls_ports() && spec.clients.hostnames.is_empty() {
            probes = forest.probe_all().await;
        }
        let https_urls = HttpsUrls::of(spec, &probes);
        report.add_line(https_urls.lines());
        if !private_port_urls.is_empty() {
            report.add_line(Text::field("no tls", private_port_urls.join(",")));
        }
        report.details = serde_json::json!(ApplyOutput { https_urls, private_port_urls });
    }
}
