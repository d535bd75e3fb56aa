//! Checks what the CA is about to check. This costs nothing, whereas a failed validation can postpone the next order by an
//! hour.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::http;
use forest_basics::reason::Reason;
use forest_core::spec::ACME_CHALLENGE_PORT;
use forest_core::streams::format_name_list;
use futures::future::{join_all, try_join_all};

use super::challenge::{PATH_PREFIX, key_authorization};
use super::dns::{self, Addresses};
use super::goal::AcmeGoal;

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const PROBE_TOKEN: &str = "forest-agent-readiness-probe";
const MAX_ANSWER_BYTES: usize = 256;

/// Returns whether every name server has the records, and every address that the CA may pick answers challenges with the
/// current account key.
///
/// # Errors
/// Fails if an order cannot succeed, because the node has no public address or a host name resolves to no member.
pub(super) async fn check(goal: &AcmeGoal) -> Result<bool, Fault> {
    if goal.own_addresses.is_empty() {
        return Err(Fault::new(Reason::AcmeNoPublicAddress, "this node has no public address"));
    }

    let resolved =
        try_join_all(goal.hostnames.iter().map(|hostname| resolve_to_member(goal, hostname))).await?;
    let has_spread = resolved.iter().flatten().all(|answer| leads_to_member(goal, answer));
    let addresses: Addresses = resolved.into_iter().flatten().flatten().collect();

    let probes = addresses.iter().map(|ip| may_answer(goal, SocketAddr::new(*ip, ACME_CHALLENGE_PORT)));
    Ok(has_spread
        && goal.is_firewall_current
        && join_all(probes).await.into_iter().all(|may_answer| may_answer))
}

fn leads_to_member(goal: &AcmeGoal, answer: &Addresses) -> bool {
    !answer.is_disjoint(&goal.member_addresses)
}

/// Returns the answers that the CA may get for `hostname`, of which at least one has a member's address.
async fn resolve_to_member(goal: &AcmeGoal, hostname: &str) -> Result<Vec<Addresses>, Fault> {
    let mut answers = match hostname.parse::<IpAddr>() {
        Ok(address) => vec![[address].into()],
        Err(_) => dns::ask_authoritative_servers(hostname).await,
    };
    if answers.iter().any(|answer| leads_to_member(goal, answer)) {
        return Ok(answers);
    }

    // A private CA may see names that are in no public zone.
    if answers.is_empty() || goal.ca.directory.is_some() {
        let answer = dns::ask_system(hostname).await;
        if leads_to_member(goal, &answer) {
            return Ok(vec![answer]);
        }
        answers.push(answer);
    }

    let addresses: Addresses = answers.into_iter().flatten().collect();
    let addresses: Vec<_> = addresses.iter().map(IpAddr::to_string).collect();
    let message = if addresses.is_empty() {
        format!("{hostname} does not resolve to any address")
    } else {
        format!("{hostname} leads to no node of the forest, but to {}", format_name_list(&addresses))
    };
    Err(Fault::new(Reason::AcmeNameUnresolved, message))
}

/// Returns whether `address` gives the right answer to a challenge, or has a family in which this node cannot test that.
async fn may_answer(goal: &AcmeGoal, address: SocketAddr) -> bool {
    if goal.own_addresses.iter().all(|own| own.is_ipv4() != address.is_ipv4()) {
        return true;
    }

    let fetch_answer = async {
        let client = http::plain_client(PROBE_TIMEOUT).ok()?;
        let response = client.get(format!("http://{address}{PATH_PREFIX}{PROBE_TOKEN}")).send().await.ok()?;
        String::from_utf8(http::read_body(response, MAX_ANSWER_BYTES).await.ok()?).ok()
    };
    fetch_answer.await == key_authorization(&goal.account_key, PROBE_TOKEN)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::acme::challenge;

    #[tokio::test]
    async fn nothing_is_ordered_without_a_public_address_or_for_a_name_of_another_machine() {
        let goal = AcmeGoal { hostnames: vec!["127.0.0.1".to_owned()], ..AcmeGoal::example(0, 1) };
        let without_address = AcmeGoal { own_addresses: Vec::new(), ..goal.clone() };

        assert_eq!(check(&without_address).await.unwrap_err().reason, Reason::AcmeNoPublicAddress);
        assert_eq!(check(&goal).await.unwrap_err().reason, Reason::AcmeNameUnresolved);
    }

    #[tokio::test]
    async fn node_that_still_has_the_previous_account_key_is_not_ready() {
        let example =
            || AcmeGoal { own_addresses: vec![Ipv4Addr::LOCALHOST.into()], ..AcmeGoal::example(0, 1) };
        let previous = example();
        let key = previous.account_key.clone();
        let listener = crate::listener::listen((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(axum::serve(listener, challenge::router(move || Some(key.clone()))).into_future());

        assert!(may_answer(&previous, address).await);
        assert!(!may_answer(&example(), address).await);
    }
}
