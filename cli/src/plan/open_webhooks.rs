//! Warns about the webhooks of NimsForest that anyone on the internet can call.

use forest_basics::redact::is_hard_to_guess;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::{ANY_NETWORK, MachineProviderKind, NimsforestHttpPorts};
use serde_json::Value;

use crate::plan::Planner;
use crate::sanitize;

/// The spellings of `from` that admit a whole address family.
const PUBLIC_NETWORKS: [&str; 3] = [ANY_NETWORK, "0.0.0.0/0", "::/0"];

impl Planner<'_> {
    /// Warns about each open source if the plan changes NimsForest's files or the ports.
    pub(super) fn warn_of_open_webhooks(&mut self) {
        let before = &self.observed.document;
        let after = &self.target.document;
        let is_unchanged = before.engine_files == after.engine_files && before.spec.ports == after.spec.ports;
        if is_unchanged || !has_public_webhook_port(after) {
            return;
        }

        let files = &after.engine_files;
        let forest_yaml = files.forest_yaml().and_then(|path| files.get(path));
        self.plan.summary.warnings.extend(describe_open_sources(forest_yaml.unwrap_or_default()));
    }
}

fn has_public_webhook_port(document: &ForestDocument) -> bool {
    // The nodes of a local forest have only loopback addresses.
    if document.spec.provider == Some(MachineProviderKind::Local) {
        return false;
    }

    let port = NimsforestHttpPorts::from_env(document.engine_variables()).webhooks;
    let entries = document.spec.ports.values().filter(|entry| entry.port == port);
    entries.flat_map(|entry| &entry.from).any(|network| PUBLIC_NETWORKS.contains(&network.as_str()))
}

/// Returns a warning for each source that checks no signature and has a path that can be guessed. NimsForest itself
/// reports a file that cannot be parsed.
fn describe_open_sources(forest_yaml: &str) -> Vec<String> {
    let Ok(root) = serde_saphyr::from_str::<Value>(forest_yaml) else { return Vec::new() };

    let mut warnings = Vec::new();
    for (name, source) in root["sources"].as_object().into_iter().flatten() {
        let has_secret = !source["secret"].is_null() && source["secret"] != "";
        let (effect, cure) = match source["type"].as_str() {
            // NimsForest e437216 ignores both `secret` and `secret_path` of this type.
            Some("telegram") => (", each of which can call your paid AI service", "a random path"),
            Some("http_webhook") if !has_secret => {
                ("", "a `secret` with which the sender signs, or a random path")
            }
            _ => continue,
        };
        if source["path"].as_str().unwrap_or_default().split('/').any(is_random_segment) {
            continue;
        }

        warnings.push(format!(
            "anyone can send events to the source {} of forest.yaml{effect}; remove it, or give it {cure} that ends in the \
             output of `openssl rand -hex 32`",
            sanitize::line(name)
        ));
    }
    warnings
}

fn is_random_segment(segment: &str) -> bool {
    // NimsForest expands no variable in a path.
    is_hard_to_guess(segment) && !segment.contains('$')
}

#[cfg(test)]
mod tests {
    use forest_core::spec::ForestSpec;

    use super::*;
    use crate::plan::tests::model::ModelForest;

    #[test]
    fn source_is_open_without_an_effective_secret_or_a_random_path() {
        for (source, is_open) in [
            ("type: http_webhook, path: /github", true),
            ("type: http_webhook, path: /github, secret: ''", true),
            ("type: http_webhook, path: /github, secret: '${SECRET}'", false),
            ("type: http_webhook, path: /hooks/7c9e6679-7425-40de-944b-e07fc1f90ae7", false),
            ("type: telegram, path: /telegram, secret: '${SECRET}', secret_path: a", true),
            ("type: telegram, path: /telegram-bot-for-production-2027", true),
            ("type: telegram, path: /telegram/RANDOM", true),
            ("type: telegram, path: /telegram/3f9a1c0be47d52a8b6c1d09e7f3a5b24", false),
            ("type: ceremony, interval: 30s", false),
        ] {
            let warnings = describe_open_sources(&format!("sources: {{ canary: {{ {source} }} }}"));

            assert_eq!(warnings.len(), usize::from(is_open), "{source}");
            assert!(warnings.iter().all(|warning| warning.contains("source canary")), "{warnings:?}");
        }
    }

    #[test]
    fn webhook_port_is_public_only_if_it_admits_any_address() {
        for (entry, is_public) in [
            ("port: 8081, tls_port: 443, from: [any]", true),
            ("port: 8081, tls_port: 443, from: [192.0.2.0/24]", false),
            ("port: 9000, from: [any]", false),
        ] {
            let mut document = ModelForest::of(1).observe().document;
            document.spec =
                ForestSpec::parse(&format!("name: grove\nports: {{ hooks: {{ {entry} }} }}")).unwrap();

            assert_eq!(has_public_webhook_port(&document), is_public, "{entry}");
        }
    }
}
