//! The effect of a plan on the addresses that clients use.

use std::net::IpAddr;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::streams::format_name_list;
use schemars::JsonSchema;
use serde::Serialize;

use crate::error::CliError;
use crate::ui::Text;

/// The effect of a plan on clients.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub(crate) struct ClientEffects {
    /// The published addresses, host names and ports that go away.
    pub(crate) removed_addresses: Vec<String>,
    /// The users that lose the last address that they were given.
    pub(crate) stranded_users: Vec<String>,
    /// Whether the plan is refused without `--accept-address-change`.
    pub(crate) requires_accept_address_change: bool,
    /// The host names whose DNS records morpheus keeps current. They are looked up only if addresses may change.
    pub(crate) managed_hostnames: Vec<String>,
    /// The host names that the operator must keep current.
    #[serde(skip)]
    pub(crate) unmanaged_hostnames: Vec<String>,
    /// Whether the host names are to lead to a load balancer instead of the nodes.
    #[serde(skip)]
    pub(crate) has_load_balancer: bool,
}

impl ClientEffects {
    /// Returns the effect of removing `nodes`, without regard to what is left.
    pub(crate) fn of_removal<'a>(
        nodes: impl IntoIterator<Item = &'a NodeId>,
        addresses_of: impl Fn(&NodeId) -> Vec<IpAddr>,
    ) -> Self {
        let describe = |node| match &addresses_of(node)[..] {
            [] => vec![format!("the address of {node}")],
            addresses => addresses.iter().map(IpAddr::to_string).collect(),
        };
        Self { removed_addresses: nodes.into_iter().flat_map(describe).collect(), ..Self::default() }
    }

    /// Fails with `last_client_address` if the plan needs a consent that the operator has not given.
    pub(crate) fn approve(&self, is_accepted: bool) -> Result<(), CliError> {
        if is_accepted {
            return Ok(());
        }

        let Some(problem) = self.describe_stranded() else { return Ok(()) };
        Err(CliError::with_remedy(Reason::LastClientAddress, format!("{problem}; nothing was changed")))
    }

    fn describe_stranded(&self) -> Option<String> {
        if !self.requires_accept_address_change {
            return None;
        }

        let clients = match &self.stranded_users[..] {
            [] => "the clients".to_owned(),
            users => format!("the clients of {}", format_name_list(users)),
        };
        Some(format!("{clients} lose the last address that they were given"))
    }

    pub(super) fn render(&self) -> Text {
        let mut lines = Vec::new();
        if !self.removed_addresses.is_empty() {
            lines.push(format!("these addresses go away: {}", self.removed_addresses.join(", ")));
        }
        if !self.managed_hostnames.is_empty() {
            let goal = if self.has_load_balancer { "lead to the load balancer" } else { "follow the nodes" };
            lines.push(format!("the DNS records of {} {goal}", self.managed_hostnames.join(", ")));
        }
        if !self.unmanaged_hostnames.is_empty() && self.has_load_balancer {
            let names = self.unmanaged_hostnames.join(", ");
            lines.push(format!("make sure that {names} leads only to the load balancer"));
        } else if !self.unmanaged_hostnames.is_empty() && !self.removed_addresses.is_empty() {
            lines.push(format!(
                "make sure that {} leads only to the remaining and new nodes",
                self.unmanaged_hostnames.join(", ")
            ));
        }
        lines.extend(self.describe_stranded());

        let names = std::iter::once("clients").chain(std::iter::repeat(""));
        names.zip(lines).map(|(name, line)| Text::field(name, line)).collect()
    }
}
