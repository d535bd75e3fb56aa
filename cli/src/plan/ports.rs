//! Checks the spec's `ports` against the engine and the provider, which a spec file does not have to name.

use forest_basics::binary::EngineKind;
use forest_core::spec::{MachineProviderKind, NIMSFOREST_WEBHOOK_VARIABLE, NimsforestHttpPorts, PortSpec};

use crate::error::CliError;
use crate::plan::Planner;

impl Planner<'_> {
    /// Refuses new ports or variables with which a TLS port would expose NimsForest's management API, or take one of
    /// NimsForest's ports. Each agent checks this again, because agent.yaml can set the variables too.
    pub(super) fn check_tls_ports(&self) -> Result<(), CliError> {
        let before = &self.observed.document;
        let after = &self.target.document;
        let is_unchanged = before.spec.ports == after.spec.ports && before.env == after.env;
        if is_unchanged || !self.targets_nimsforest() {
            return Ok(());
        }

        let nimsforest = NimsforestHttpPorts::from_env(after.engine_variables());
        for (name, entry) in &after.spec.ports {
            if let Some(conflict) = nimsforest.conflict_with(entry) {
                let message = format!("ports.{name}: {conflict}; nothing was changed");
                return Err(CliError::usage(message).with_next("choose another port"));
            }
        }
        Ok(())
    }

    /// Notes why a changed `ports` section may not have the intended effect.
    pub(super) fn describe_ports(&mut self) {
        let Self { target, observed, .. } = *self;
        let spec = &target.document.spec;
        if spec.ports.is_empty() || spec.ports == observed.document.spec.ports {
            return;
        }

        let uses_client_certificate = spec.ports.values().any(PortSpec::presents_client_certificate);
        if uses_client_certificate && spec.clients.certificate.is_none() {
            self.note(
                "the TLS ports get certificates from the forest's own CA, which public services do not trust; \
                 for those, give the port `certificate: auto`",
            );
        }
        if spec.provider == Some(MachineProviderKind::Local) {
            self.note("`from` under `ports` has no effect, because a local forest has no firewall");
        } else if self.targets_nimsforest() {
            self.describe_webhook_port();
        }
    }

    /// Notes why NimsForest's webhooks cannot be reached from outside.
    fn describe_webhook_port(&mut self) {
        let document = &self.target.document;
        let port = NimsforestHttpPorts::from_env(document.engine_variables()).webhooks;
        let Some((name, entry)) = document.spec.ports.iter().find(|(_, entry)| entry.port == port) else {
            self.note(format!("NimsForest accepts webhooks on port {port}, which no entry of `ports` names"));
            return;
        };

        if entry.tls_port.is_none() && !document.has_engine_variable(NIMSFOREST_WEBHOOK_VARIABLE) {
            self.note(format!(
                "NimsForest accepts webhooks only on 127.0.0.1; set ports.{name}.tls_port, or for plain HTTP export \
                 NIMSFOREST_WEBHOOK_ADDR='[::]:{port}' and list that variable in engine.env"
            ));
        }
    }

    pub(super) fn targets_nimsforest(&self) -> bool {
        self.observed.engine_kind().or(self.target.document.spec.engine.kind) == Some(EngineKind::Nimsforest)
    }
}
