//! The checks of `doctor` for a forest with a load balancer.

use std::net::IpAddr;

use forest_basics::reason::Reason;
use forest_core::diagnosis::{Problem, ProblemSubject, Remedy, RemedyAction};
use forest_core::signed_document::ForestDocument;

use super::{Examination, resolve};

impl Examination<'_> {
    /// Adds a problem if the load balancer differs from the spec, or if a host name bypasses it. Returns a note if it
    /// could not be checked.
    pub(in crate::commands) async fn review_load_balancer(&mut self) -> Option<String> {
        let document = self.document()?;
        if self.is_command_running || self.halt().is_some() {
            return None;
        }
        if !document.spec.hetzner.load_balancer {
            let undeleted = find_undeleted(document);
            self.other_problems.extend(undeleted);
            return None;
        }

        let balancers = self.forest.provider.services.load_balancers.as_deref()?;
        let review = match balancers.review(&self.forest.record, document, None).await {
            Ok(review) => review,
            Err(error) => return Some(format!("the load balancer was not checked: {error}")),
        };

        let message = if review.addresses.is_empty() {
            "the load balancer does not exist".to_owned()
        } else if !review.changes.is_empty() {
            format!(
                "the load balancer differs from the spec; after a repair, it {}",
                review.changes.join(", and ")
            )
        } else if review.addresses != document.balanced_addresses() {
            "the load balancer has not been put into service".to_owned()
        } else {
            let bypasses = find_bypasses(document).await;
            self.other_problems.extend(bypasses);
            return None;
        };

        let problem = repairable_problem(document, &message, "requests to the host names can fail");
        self.other_problems.push(problem);
        None
    }
}

fn repairable_problem(document: &ForestDocument, message: &str, effect: &str) -> Problem {
    let repair = Remedy::run(document.forest.as_str(), RemedyAction::Repair { accept_data_loss: false });
    Problem::new(ProblemSubject::Forest, Reason::LoadBalancer, message, effect, repair)
}

/// Returns the problem of a forest whose spec has no load balancer, if the command that was to delete it has been cancelled.
fn find_undeleted(document: &ForestDocument) -> Option<Problem> {
    if document.load_balancer().addresses.is_empty() || document.unfinished_operations().next().is_some() {
        return None;
    }
    Some(repairable_problem(
        document,
        "the spec has no load balancer, but it still exists",
        "it is still billed",
    ))
}

/// Returns a problem for each DNS name that leads elsewhere than to the load balancer.
async fn find_bypasses(document: &ForestDocument) -> Vec<Problem> {
    let balancer = document.balanced_addresses();
    let list =
        |addresses: &[IpAddr]| addresses.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(" and ");

    let mut problems = Vec::new();
    for hostname in document.spec.clients.hostnames.iter().filter(|name| name.parse::<IpAddr>().is_err()) {
        let mut others = resolve(hostname).await;
        others.retain(|address| !balancer.contains(address));
        if others.is_empty() {
            continue;
        }

        let advice =
            format!("point {hostname} only at {}, and wait for the TTL of its records", list(&balancer));
        problems.push(Problem::new(
            ProblemSubject::Forest,
            Reason::DnsRecords,
            &format!("{hostname} leads to {}, which is not the load balancer", list(&others)),
            "senders that pick such an address fail while its machine is down",
            Remedy::manual(document.forest.as_str(), &advice),
        ));
    }
    problems
}

#[cfg(test)]
mod tests {
    use forest_core::signed_document::SignedLoadBalancer;

    use super::*;
    use crate::plan::tests::model::ModelForest;
    use crate::record::deployment;

    #[test]
    fn load_balancer_that_a_cancelled_command_has_not_deleted_is_a_problem() {
        let mut document = ModelForest::of(1).document;
        assert!(find_undeleted(&document).is_none());

        let balancer = SignedLoadBalancer { addresses: vec![[192, 0, 2, 1].into()], drained: Vec::new() };
        deployment::set(&mut document, &balancer);

        assert!(find_undeleted(&document).is_some());
    }
}
