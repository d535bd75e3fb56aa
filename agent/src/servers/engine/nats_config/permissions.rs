//! Renders the permissions of external users.

use forest_core::nats::subjects::subjects_overlap;
use forest_core::signed_document::ExternalNatsUser;
use forest_core::spec::SubjectPermissions;

use super::protocols::domain_mappings;
use super::quote;

/// Returns `subjects`, and the form that a leaf node's API requests among them have with a JetStream domain.
fn in_any_domain(subjects: &[&str]) -> Vec<String> {
    let requests = subjects.iter().filter_map(|subject| subject.strip_prefix("$JS.API."));
    let with_domain = requests.map(|request| format!("$JS.*.API.{request}"));
    subjects.iter().copied().map(str::to_owned).chain(with_domain).collect()
}

/// Renders the `permissions` field of a user entry, or nothing if the user may do everything. No user gets the `denied`
/// subjects. `serves_mqtt` says whether the entry admits MQTT clients.
///
/// Never add `allow_responses`: it lets a user publish to the reply subject of any message that it receives, whatever
/// its publish list says. Responders get explicit publish permissions on inbox prefixes instead.
pub(super) fn render_permissions(
    user: &ExternalNatsUser,
    denied: &[&str],
    domains: &[&str],
    serves_mqtt: bool,
) -> String {
    let denied = in_any_domain(denied);
    let (publish, subscribe) = match user.subject_permissions() {
        None if denied.is_empty() => return String::new(),
        None => {
            let permission = format!("{{deny: {}}}", render_list(&denied));
            (permission.clone(), permission)
        }
        Some(SubjectPermissions { publish, subscribe }) => {
            // The server checks a client's subject after a domain's mapping, and a leaf node's before it
            // (findings/nats-server-checks-permissions-after-a-mapping.sh).
            let all_forms = |filters: &[String]| [filters.to_vec(), in_domains(filters, domains)].concat();
            let publish_denied = [all_forms(&publish.deny), denied.clone()].concat();

            // The MQTT filter `a/#` also matches the topic `a`, and the server denies it unless both are allowed.
            let mut parents = Vec::new();
            if serves_mqtt {
                let allowed = user.spec.subscribe.allow.iter();
                parents.extend(allowed.filter_map(|subject| subject.strip_suffix(".>")).map(str::to_owned));
            }

            (
                allow_except(all_forms(&publish.allow).into_iter(), &publish_denied),
                allow_except(subscribe.allow.into_iter().chain(parents), &[subscribe.deny, denied].concat()),
            )
        }
    };
    format!(", permissions: {{publish: {publish}, subscribe: {subscribe}}}")
}

/// Returns exactly the subjects of the JetStream `domains` that are mapped to a subject which matches one of `filters`.
fn in_domains(filters: &[String], domains: &[&str]) -> Vec<String> {
    let mut subjects = Vec::new();
    for (source, destination) in domains.iter().copied().flat_map(domain_mappings) {
        let destination = destination.as_str().unwrap_or_default();
        let tokens = destination.split('.').count();
        for filter in filters.iter().filter(|filter| subjects_overlap(filter, destination)) {
            // This is the part of the filter from the destination's wildcard on, or the `>` of a shorter filter.
            subjects.extend(filter.splitn(tokens, '.').last().map(|rest| source.replace('>', rest)));
        }
    }
    subjects
}

/// Renders a permission that allows `subjects` and nothing else.
pub(super) fn allow_only(subjects: impl Iterator<Item = String>) -> String {
    allow_except(subjects, &[])
}

fn allow_except(subjects: impl Iterator<Item = String>, denied: &[String]) -> String {
    let allowed: Vec<String> = subjects.collect();
    if allowed.is_empty() {
        // nats-server treats an empty allow list as no restriction.
        "{deny: [\">\"]}".to_owned()
    } else if denied.is_empty() {
        format!("{{allow: {}}}", render_list(&allowed))
    } else {
        format!("{{allow: {}, deny: {}}}", render_list(&allowed), render_list(denied))
    }
}

fn render_list(subjects: &[String]) -> String {
    let quoted: Vec<String> = subjects.iter().map(|subject| quote(subject.as_bytes())).collect();
    format!("[{}]", quoted.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permission_covers_the_same_requests_in_a_domain_and_no_others() {
        let translate = |filter: &str| in_domains(&[filter.to_owned()], &["d"]).join(" ");
        assert_eq!(translate("$JS.*.STREAM.DELETE.*"), "$JS.d.API.STREAM.DELETE.*");
        assert_eq!(translate("$KV.config.>"), "$JS.d.API.$KV.config.>");
        assert_eq!(
            translate("$JS.>"),
            "$JS.d.API.INFO $JS.d.API.STREAM.> $JS.d.API.CONSUMER.> $JS.d.API.DIRECT.>"
        );
        assert_eq!(translate("orders.>"), "");
    }
}
