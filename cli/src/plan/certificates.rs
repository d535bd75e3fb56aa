//! Checks and describes a plan for a forest whose listeners or TLS ports have `certificate: auto`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use forest_basics::reason::Reason;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::{
    ACME_CHALLENGE_PORT, ForestSpec, MAX_ACME_NODES, MachineProviderKind, NimsforestHttpPorts,
};
use forest_core::streams::format_name_list;
use url::Url;

use crate::error::CliError;
use crate::plan::declarations::remaining_nodes;
use crate::plan::{Plan, Planner};

const LETS_ENCRYPT_TERMS: &str = "https://letsencrypt.org/repository/";

impl Planner<'_> {
    /// Refuses a change after which the nodes could not obtain their certificates.
    pub(super) fn check_automatic_certificates(&self) -> Result<(), CliError> {
        let before = &self.observed.document;
        let after = &self.target.document;
        if !after.spec.uses_acme() {
            return Ok(());
        }

        if after.spec.provider == Some(MachineProviderKind::Local) {
            let message = "`certificate: auto` needs public addresses, which a local forest does not have; nothing \
                           was changed";
            let next = "remove that key, or choose the provider ssh or hetzner";
            return Err(CliError::new(Reason::NotSupported, message).with_next(next));
        }

        let nodes = remaining_nodes(after);
        let adds_orders = !before.spec.uses_acme() || nodes > remaining_nodes(before);
        if adds_orders && nodes > MAX_ACME_NODES {
            let message = format!(
                "`certificate: auto` supports at most {MAX_ACME_NODES} nodes, because Let's Encrypt limits the \
                 certificates of a domain; nothing was changed"
            );
            let next = "use fewer nodes, or name your own files in clients.certificate";
            return Err(CliError::new(Reason::NotSupported, message).with_next(next));
        }

        let is_unchanged = before.spec.uses_acme() && before.env == after.env;
        if is_unchanged || !self.targets_nimsforest() {
            return Ok(());
        }
        let nimsforest = NimsforestHttpPorts::from_env(after.engine_variables());
        if nimsforest.webhooks == ACME_CHALLENGE_PORT || nimsforest.api.contains(&ACME_CHALLENGE_PORT) {
            let message =
                "`certificate: auto` needs port 80, on which NimsForest would listen; nothing was changed";
            let next = "choose another port in NIMSFOREST_WEBHOOK_ADDR or NIMSFOREST_API";
            return Err(CliError::usage(message).with_next(next));
        }
        Ok(())
    }

    /// Notes what the operator agrees to by using a CA for the first time.
    pub(super) fn describe_acme_terms(&mut self) {
        let before = &self.observed.document.spec;
        let after = &self.target.document.spec;
        let directory = after.acme.directory_url();
        let is_accepted = before.uses_acme() && before.acme.directory_url() == directory;
        if !after.uses_acme() || is_accepted {
            return;
        }

        if is_lets_encrypt(directory) {
            self.note(format!(
                "the nodes obtain certificates from Let's Encrypt; applying this plan accepts its terms of service \
                 ({LETS_ENCRYPT_TERMS})"
            ));
        } else {
            self.note(format!(
                "the nodes obtain certificates from {directory}; applying this plan accepts that CA's terms of service"
            ));
        }
        self.note("port 80 opens to everyone, and serves only the CA's validation");
    }
}

impl Plan {
    /// Returns whether the plan asks for automatic certificates that the `current` document does not: from another CA,
    /// for other host names, or on another port.
    pub(crate) fn requests_certificates(&self, current: &ForestDocument) -> bool {
        let target = &self.document;
        if !target.spec.uses_acme() {
            return false;
        }
        target.acme_settings_digest() != current.acme_settings_digest()
            || !automatic_ports(&target.spec).is_subset(&automatic_ports(&current.spec))
    }

    /// Notes the DNS names of the requested certificates that are not among the `managed` ones. The operator then learns of
    /// a mistyped name or a missing zone before any server is ordered.
    pub(crate) fn describe_unmanaged_names(&mut self, current: &ForestDocument, managed: &[String]) {
        let mut names = self.document.spec.clients.hostnames.clone();
        names.retain(|name| name.parse::<IpAddr>().is_err() && !managed.contains(name));
        if names.is_empty() || !self.requests_certificates(current) {
            return;
        }

        self.summary.notes.push(format!(
            "morpheus does not maintain the DNS records of {}; unless they lead to the forest, the CA issues no \
             certificate, and `apply` fails and lists the records to create",
            format_name_list(&names)
        ));
    }
}

fn automatic_ports(spec: &ForestSpec) -> BTreeSet<u16> {
    let entries = spec.ports.values().filter(|entry| spec.has_automatic_certificate(entry));
    let mut ports: BTreeSet<_> = entries.filter_map(|entry| entry.tls_port).collect();
    if spec.clients.has_automatic_certificate() {
        ports.extend(spec.client_ports());
    }
    ports
}

/// Returns whether `directory` is that of Let's Encrypt's production or staging service.
fn is_lets_encrypt(directory: &str) -> bool {
    let Ok(url) = Url::parse(directory) else { return false };
    url.domain().and_then(|domain| domain.strip_suffix(".api.letsencrypt.org")).is_some()
}
