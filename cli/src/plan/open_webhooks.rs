//! Guards the webhooks of NimsForest that others can call without a signature.
//!
//! Only what a plan makes worse is refused, and only if the operator has edited the files, the variables or the ports. A
//! repair, a rollback, a restore or an upgrade at most gets a warning.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use forest_basics::redact::is_hard_to_guess;
use forest_core::nimsforest::forest_yaml::ConfiguredSource;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::{ANY_NETWORK, MachineProviderKind, NIMSFOREST_WEBHOOK_VARIABLE, NimsforestHttpPorts};

use crate::error::CliError;
use crate::plan::Planner;
use crate::plan::engine_files::referenced_variables;
use crate::sanitize;

/// The spellings of `from` that admit a whole address family.
const PUBLIC_NETWORKS: [&str; 3] = [ANY_NETWORK, "0.0.0.0/0", "::/0"];

/// Who can connect to the webhook port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WebhookReach {
    Nodes,
    /// The listed networks, or whoever gets past the firewalls that the spec does not describe.
    Networks,
    Everyone,
}

/// Why a source of forest.yaml takes events from anyone who reaches it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SourceWeakness {
    /// It has a `secret`, but that is empty or refers to an unset variable.
    EmptySecret,
    /// It has neither a secret nor a random path.
    NoSecret,
    /// Its path can be guessed, and NimsForest e437216 ignores both `secret` and `secret_path` of this type.
    TelegramPath,
}

impl Planner<'_> {
    /// Warns about each weak source if the plan changes NimsForest's files or the ports, and records those that it opens
    /// to everyone.
    ///
    /// # Errors
    /// Fails with `usage` if the operator's edit leaves a reachable source without its secret.
    pub(super) fn check_webhooks(&mut self) -> Result<(), CliError> {
        let before = &self.observed.document;
        let after = &self.target.document;
        let is_changed = before.engine_files != after.engine_files || before.spec.ports != after.spec.ports;
        let known = exposed_sources(before);

        for (name, weakness) in exposed_sources(after) {
            let is_new = self.target.edits_webhooks && known.get(&name) != Some(&weakness);
            let name = sanitize::line(&name);
            if is_new && weakness == SourceWeakness::EmptySecret {
                let message = format!(
                    "the secret of the source {name} in forest.yaml would be unset or empty, so it would accept \
                     unsigned requests; nothing was changed"
                );
                let next = "let `secret` name a variable that the forest has or that engine.env lists, or remove the source";
                return Err(CliError::usage(message).with_next(next));
            }

            if is_new || is_changed {
                self.warn(weakness.describe(&name));
            }
            if is_new {
                self.plan.summary.opened_webhooks.push(name);
            }
        }
        Ok(())
    }
}

impl SourceWeakness {
    fn describe(self, source: &str) -> String {
        const RANDOM_PATH: &str = "a random path that ends in the output of `openssl rand -hex 32`";
        let (effect, cure) = match self {
            Self::EmptySecret => ("", "a `secret` that is set".to_owned()),
            Self::NoSecret => ("", format!("a `secret` with which the sender signs, or {RANDOM_PATH}")),
            Self::TelegramPath => (", each of which can call your paid AI service", RANDOM_PATH.to_owned()),
        };
        format!(
            "anyone can send events to the source {source} of forest.yaml{effect}; remove it, or give it {cure}"
        )
    }
}

fn webhook_reach(document: &ForestDocument) -> WebhookReach {
    let port = NimsforestHttpPorts::from_env(document.engine_variables()).webhooks;
    let entry = document.spec.ports.values().find(|entry| entry.port == port);
    // A local forest has no firewall, and its TLS ports have only loopback addresses.
    if let Some(entry) = entry.filter(|_| document.spec.provider != Some(MachineProviderKind::Local)) {
        if entry.from.iter().any(|network| PUBLIC_NETWORKS.contains(&network.as_str())) {
            return WebhookReach::Everyone;
        }
        return if entry.from.is_empty() { WebhookReach::Nodes } else { WebhookReach::Networks };
    }

    let is_loopback = |address: &str| {
        address.starts_with("localhost:")
            || address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
    };
    match document.engine_variables().find(|(name, _)| *name == NIMSFOREST_WEBHOOK_VARIABLE) {
        Some((_, address)) if !is_loopback(address.expose()) => WebhookReach::Networks,
        _ => WebhookReach::Nodes,
    }
}

/// Returns the sources that are too weak for those who can reach them, by name. NimsForest itself reports a file that cannot
/// be parsed.
fn exposed_sources(document: &ForestDocument) -> BTreeMap<String, SourceWeakness> {
    let config = document.engine_files.config().unwrap_or_default();
    let reach = webhook_reach(document);

    let mut exposed = BTreeMap::new();
    for (name, source) in config.sources() {
        let Some(weakness) = find_weakness(source, document) else { continue };
        if reach == WebhookReach::Everyone
            || reach == WebhookReach::Networks && weakness == SourceWeakness::EmptySecret
        {
            exposed.insert(name.to_owned(), weakness);
        }
    }
    exposed
}

fn find_weakness(source: &ConfiguredSource, document: &ForestDocument) -> Option<SourceWeakness> {
    let has_random_path = source.path.split('/').any(is_random_segment);
    let is_empty = |secret: &str| {
        secret.is_empty() || referenced_variables(secret).any(|name| !document.has_engine_variable(name))
    };
    match (source.kind.as_str(), &source.secret) {
        ("http_webhook", Some(secret)) if is_empty(secret) => Some(SourceWeakness::EmptySecret),
        ("http_webhook", None) if !has_random_path => Some(SourceWeakness::NoSecret),
        ("telegram", _) if !has_random_path => Some(SourceWeakness::TelegramPath),
        _ => None,
    }
}

fn is_random_segment(segment: &str) -> bool {
    // NimsForest expands no variable in a path.
    is_hard_to_guess(segment) && !segment.contains('$')
}

#[cfg(test)]
mod tests {
    use forest_basics::reason::Reason;

    use super::*;
    use crate::plan::tests::model::{ModelForest, spec};
    use crate::plan::{Target, plan};

    const PUBLIC: &str = "port: 8081, tls_port: 443, from: [any]";
    const LIMITED: &str = "port: 8081, tls_port: 443, from: [192.0.2.0/24]";
    const SIGNED: &str = "type: http_webhook, path: /shop, secret: '${SECRET}'";
    const MISTYPED: &str = "type: http_webhook, path: /shop, secret: '${SECRET2}'";
    const UNSIGNED: &str = "type: http_webhook, path: /shop";

    /// Gives `document` the variable `SECRET`, one entry of `ports` and the source `canary`.
    fn configure(document: &mut ForestDocument, [port, source]: [&str; 2]) {
        document.env.insert("SECRET".to_owned(), "value".into());
        document.spec = spec(&format!("ports: {{ hooks: {{ {port} }} }}"));
        let forest_yaml = format!("sources: {{ canary: {{ {source} }} }}");
        document.engine_files = BTreeMap::from([("forest.yaml".to_owned(), forest_yaml)]).try_into().unwrap();
    }

    /// Returns the number of sources that `edit` opens to everyone.
    fn count_opened(before: [&str; 2], edit: impl Fn(&mut Target)) -> Result<usize, Reason> {
        let mut observed = ModelForest::of(1).observe();
        configure(&mut observed.document, before);
        let mut target = Target { edits_webhooks: true, ..Target::new(&observed) };
        edit(&mut target);
        let summary = plan(&target, &observed).map_err(|error| error.reason)?.summary;
        let is_explained = summary.warnings.concat().contains("source canary");
        assert!(summary.opened_webhooks.is_empty() || is_explained, "{summary:?}");
        Ok(summary.opened_webhooks.len())
    }

    #[test]
    fn source_is_open_without_an_effective_secret_or_a_random_path() {
        for (source, expected) in [
            (UNSIGNED, Ok(1)),
            (SIGNED, Ok(0)),
            (MISTYPED, Err(Reason::Usage)),
            ("type: http_webhook, path: /github, secret: ''", Err(Reason::Usage)),
            ("type: http_webhook, path: /hooks/7c9e6679-7425-40de-944b-e07fc1f90ae7", Ok(0)),
            ("type: telegram, path: /telegram, secret: '${SECRET}', secret_path: a", Ok(1)),
            ("type: telegram, path: /telegram-bot-for-production-2027", Ok(1)),
            ("type: telegram, path: /telegram/RANDOM", Ok(1)),
            ("type: telegram, path: /telegram/3f9a1c0be47d52a8b6c1d09e7f3a5b24", Ok(0)),
            ("type: ceremony, interval: 30s", Ok(0)),
        ] {
            let opened =
                count_opened([PUBLIC, SIGNED], |target| configure(&mut target.document, [PUBLIC, source]));

            assert_eq!(opened, expected, "{source}");
        }
    }

    #[test]
    fn only_what_a_plan_exposes_beyond_the_nodes_counts() {
        for (before, after, expected) in [
            ([LIMITED, SIGNED], [LIMITED, MISTYPED], Err(Reason::Usage)),
            ([LIMITED, SIGNED], [LIMITED, UNSIGNED], Ok(0)),
            ([LIMITED, UNSIGNED], [PUBLIC, UNSIGNED], Ok(1)),
            ([LIMITED, SIGNED], ["port: 9000, from: [any]", MISTYPED], Ok(0)),
            (["port: 8081, from: []", MISTYPED], [LIMITED, MISTYPED], Err(Reason::Usage)),
            ([PUBLIC, MISTYPED], [PUBLIC, MISTYPED], Ok(0)),
            ([PUBLIC, UNSIGNED], [PUBLIC, UNSIGNED], Ok(0)),
        ] {
            let opened = count_opened(before, |target| configure(&mut target.document, after));

            assert_eq!(opened, expected, "{before:?} to {after:?}");
        }
    }

    #[test]
    fn newly_misspelt_secret_is_refused_even_on_a_closed_port() {
        for key in ["secrets", "secert", "Secret", "secret_key", "webhook_secret"] {
            let misspelt = SIGNED.replace("secret", key);
            for port in [LIMITED, "port: 8081, from: []"] {
                let count_from = |source: &str| {
                    count_opened([port, source], |target| configure(&mut target.document, [port, &misspelt]))
                };

                assert_eq!(count_from(SIGNED), Err(Reason::Usage), "{key}");
                assert_eq!(count_from(&misspelt), Ok(0), "{key}");
            }
        }
    }

    #[test]
    fn variables_can_neither_take_a_secret_away_nor_expose_a_source_without_it() {
        for (before, name, value) in [
            ([PUBLIC, SIGNED], "SECRET", ""),
            (["port: 9000, from: []", MISTYPED], NIMSFOREST_WEBHOOK_VARIABLE, "[::]:8081"),
        ] {
            let opened = count_opened(before, |target| {
                target.document.env.insert(name.to_owned(), value.into());
            });

            assert_eq!(opened, Err(Reason::Usage), "{name}");
        }
    }

    #[test]
    fn rollback_or_restore_may_bring_back_a_weak_source() {
        for source in [MISTYPED, UNSIGNED] {
            let opened = count_opened([PUBLIC, SIGNED], |target| {
                target.edits_webhooks = false;
                configure(&mut target.document, [PUBLIC, source]);
            });

            assert_eq!(opened, Ok(0), "{source}");
        }
    }
}
