//! Checks `hetzner.load_balancer` against the rest of the forest, and says what it means to have none.

use std::net::IpAddr;

use forest_basics::reason::Reason;
use forest_core::spec::{ANY_NETWORK, MachineProviderKind};

use crate::error::CliError;
use crate::machines::NodeMachine;
use crate::plan::Planner;
use crate::plan::declarations::remaining_nodes;
use crate::ui::format_node_list;

impl Planner<'_> {
    /// Refuses a load balancer that would expose a restricted port, that could not reach a node, or that no name leads to.
    pub(super) fn check_load_balancer(&mut self) -> Result<(), CliError> {
        let Self { target, observed, .. } = *self;
        let spec = &target.document.spec;
        if !target.applies_settings {
            return Ok(());
        }
        if !spec.hetzner.load_balancer {
            self.warn_of_deletion();
            return Ok(());
        }

        let refuse = |problem: &str, next: &str| {
            let message = format!("hetzner.load_balancer {problem}; nothing was changed");
            Err(CliError::new(Reason::NotSupported, message).with_next(next))
        };

        let mut restricted =
            Vec::from_iter(target.document.clients().from.map(|_| "clients.from".to_owned()));
        let closed_ports = spec.ports.iter().filter(|(_, entry)| entry.from != [ANY_NETWORK]);
        restricted.extend(closed_ports.map(|(name, _)| format!("ports.{name}.from")));
        if !restricted.is_empty() {
            let keys = restricted.join(" and ");
            return refuse(
                &format!("hides the sender's address, so {keys} could keep nobody out"),
                &format!("remove hetzner.load_balancer, or set {keys} to [any]"),
            );
        }

        if spec.clients.hostnames.iter().all(|name| name.parse::<IpAddr>().is_ok()) {
            return refuse("needs a DNS name that can lead to it", "add one to clients.hostnames");
        }

        let mut without_ipv4 = observed.members();
        without_ipv4.retain(|node| {
            matches!(observed.node(node).machine, Some(NodeMachine::Cloud { has_ipv4: false, .. }))
        });
        if !without_ipv4.is_empty() {
            return refuse(
                &format!(
                    "cannot reach {}, for lack of a public IPv4 address",
                    format_node_list(&without_ipv4)
                ),
                "first apply `ipv4: true` under `hetzner` without the load balancer, which replaces such nodes",
            );
        }
        if spec.hetzner.ipv4 != Some(true) {
            return refuse(
                "reaches only servers with a public IPv4 address",
                "set `ipv4: true` under `hetzner`",
            );
        }
        Ok(())
    }

    fn warn_of_deletion(&mut self) {
        if self.observed.document.spec.hetzner.load_balancer {
            self.warn(
                "the load balancer is deleted once the TTL of the DNS records has passed, and its addresses are lost; \
                 Telegram keeps an address for up to 33 minutes, so its messages can be that late",
            );
        }
    }

    /// Notes what the death of a node does to the senders of a forest without a load balancer, if the plan bears on that.
    pub(super) fn note_cost_of_a_death(&mut self) {
        let before = &self.observed.document;
        let after = &self.plan.document;
        let nodes = remaining_nodes(after);
        let is_exposed = nodes > 1
            && !after.spec.hetzner.load_balancer
            && after.spec.provider != Some(MachineProviderKind::Local)
            && after.spec.ports.values().any(|entry| !entry.from.is_empty());
        let is_new = before.spec.ports != after.spec.ports
            || before.spec.hetzner.load_balancer
            || remaining_nodes(before) != nodes;
        if !is_exposed || !is_new {
            return;
        }

        let cure = match after.spec.provider {
            Some(MachineProviderKind::Hetzner) => "`load_balancer: true` under `hetzner`",
            _ => "a load balancer of your own",
        };
        self.note(format!(
            "if a node dies, about 1 in {nodes} requests to the public ports fail until it is back or has left DNS; \
             {cure} avoids that"
        ));
    }
}
