//! Reads and changes the tunnel with `ip` and `wg`, which drives the kernel's devices and those of wireguard-go alike.

use std::sync::Arc;

use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;

use super::TABLE;
use super::observed::{ObservedDevice, ObservedRouting};
use super::plan::{IpFamily, SteeringRule, TunnelPlan};
use crate::firewall::tools::{FirewallSystemOperations, FirewallToolError};
use crate::node::TUNNEL_DEVICE;

/// The smallest MTU that IPv6 allows. The tunnel's packets then fit any link that carries 1,360 bytes.
const MTU: u16 = 1280;
/// The list of the machine's IPv6 addresses, which is empty or missing if IPv6 is turned off.
const IPV6_ADDRESSES_PATH: &str = "/proc/net/if_inet6";

/// The tunnel of this machine.
#[derive(Clone)]
pub struct TunnelSystem {
    tools: Arc<dyn FirewallSystemOperations>,
}

impl TunnelSystem {
    pub fn new(tools: Arc<dyn FirewallSystemOperations>) -> Self {
        Self { tools }
    }

    pub async fn read_routing(&self) -> Result<ObservedRouting, Fault> {
        let has_ipv6 = std::fs::read(IPV6_ADDRESSES_PATH).is_ok_and(|list| !list.is_empty());
        let mut routing = ObservedRouting::default();
        for family in [IpFamily::V4].into_iter().chain(has_ipv6.then_some(IpFamily::V6)) {
            // `ip` fails to list a table that does not exist.
            let queries = [format!("rule show table {TABLE}"), "route show table all default".to_owned()];
            let listing = self.run_ip(family, &queries).await?;
            routing
                .add_listing(family, &listing)
                .map_err(|err| unavailable(format!("failed to parse the output of `ip`: {err}")))?;
        }
        Ok(routing)
    }

    /// Returns the device, or `None` if it has yet to be created.
    ///
    /// # Errors
    /// Fails if the machine cannot run the tunnel. The query makes the kernel load the module, if it has one.
    pub async fn read_device(&self) -> Result<Option<ObservedDevice>, Fault> {
        match self.tools.run("wg", &["show", TUNNEL_DEVICE, "dump"], String::new()).await {
            Ok(dump) => {
                ObservedDevice::parse(&dump).map(Some).ok_or_else(|| unavailable("failed to parse the output of `wg`"))
            }
            Err(FirewallToolError::Failed { stderr, .. }) if stderr.ends_with("No such device") => Ok(None),
            Err(FirewallToolError::Failed { stderr, .. }) if stderr.ends_with("Protocol not supported") => {
                Err(unavailable("the kernel has no module wireguard").with_remedy(
                    "install that module, or set engine.encrypt_routes to false if the network between the machines \
                     is encrypted already",
                ))
            }
            Err(FirewallToolError::Missing { .. }) => Err(unavailable("wg is not installed")
                .with_remedy("run `sudo apt-get install --no-install-recommends wireguard-tools`")),
            Err(err) => Err(unavailable(format_chain(&err))),
        }
    }

    /// Brings about `plan`. The routes are confined even if the device fails.
    pub async fn apply(&self, plan: &TunnelPlan) -> Result<(), Fault> {
        let routing = self.read_routing().await?;
        // systemd-networkd deletes foreign rules and routes, unless they claim to be the kernel's.
        for &family in routing.families.iter().filter(|family| !routing.closed.contains(family)) {
            let command = format!("route replace unreachable default metric 4000 table {TABLE} proto kernel");
            self.run_ip(family, &[command]).await?;
        }

        let device = self.raise_device(plan, &routing).await;
        let missing = plan.rules.difference(&routing.rules);
        self.change_rules(missing, |rule| format!("rule add {rule} protocol kernel")).await?;

        if !device?.is_some_and(|device| device.matches(plan)) {
            let config = plan.device_config().expose().to_owned();
            let result = self.tools.run("wg", &["syncconf", TUNNEL_DEVICE, "/dev/stdin"], config).await;
            result.map_err(|err| unavailable(format_chain(&err)))?;
        }
        self.change_rules(routing.rules.difference(&plan.rules), |rule| format!("rule del {rule}")).await
    }

    /// Removes the rules, the device and the routes. Returns whether there was anything to remove.
    pub async fn remove(&self) -> Result<bool, Fault> {
        let Some(routing) = self.read_existing_routing().await? else { return Ok(false) };

        self.change_rules(routing.rules.iter(), |rule| format!("rule del {rule}")).await?;
        if !routing.sources.is_empty() || matches!(self.read_device().await, Ok(Some(_))) {
            self.run_ip(IpFamily::V4, &[format!("link del {TUNNEL_DEVICE}")]).await?;
        }
        for &family in &routing.closed {
            self.run_ip(family, &[format!("route flush table {TABLE}")]).await?;
        }
        Ok(true)
    }

    /// Removes the tunnel after the servers that used its `ports` have stopped.
    ///
    /// The kernel keeps sending the unacknowledged data of a closed connection, and would then do so in plain text.
    pub async fn remove_with_unsent_data(&self, ports: &[u16]) -> Result<bool, Fault> {
        if self.read_existing_routing().await?.is_none() {
            return Ok(false);
        }

        self.run_ss_on_closing_connections("-HtnK", ports).await?;
        // `ss -K` also exits with 0 if the kernel cannot close sockets.
        if !self.run_ss_on_closing_connections("-Htn", ports).await?.is_empty() {
            let message = "closed routes still hold data, which would be sent in plain text";
            return Err(Fault::new(Reason::UninstallFailed, message).with_remedy(
                "run this command again in two minutes, when the kernel has discarded that data",
            ));
        }
        self.remove().await
    }

    async fn run_ss_on_closing_connections(&self, options: &str, ports: &[u16]) -> Result<String, Fault> {
        let ends: Vec<_> = ports.iter().map(|port| format!("sport = :{port} or dport = :{port}")).collect();
        let filter = format!("state fin-wait-1 state closing state last-ack ( {} )", ends.join(" or "));
        let args: Vec<_> = [options].into_iter().chain(filter.split(' ')).collect();
        self.tools.run("ss", &args, String::new()).await.map_err(|err| unavailable(format_chain(&err)))
    }

    /// Returns the routing of the tunnel, or `None` if the machine has none.
    async fn read_existing_routing(&self) -> Result<Option<ObservedRouting>, Fault> {
        // A machine without `ip` has never had a tunnel.
        if let Err(FirewallToolError::Missing { .. }) = self.tools.run("ip", &["-V"], String::new()).await {
            return Ok(None);
        }
        Ok(Some(self.read_routing().await?).filter(|routing| !routing.is_empty()))
    }

    /// Creates or adopts the device, and routes into it. Returns its previous state.
    async fn raise_device(
        &self,
        plan: &TunnelPlan,
        routing: &ObservedRouting,
    ) -> Result<Option<ObservedDevice>, Fault> {
        let device = self.read_device().await?;
        let mut commands = Vec::new();
        if device.is_none() {
            commands.push(format!("link add {TUNNEL_DEVICE} type wireguard"));
        }
        if !routing.leads_into_device(plan) {
            commands.push(format!("link set {TUNNEL_DEVICE} mtu {MTU} up"));
            let source = plan.own_address;
            commands.push(format!(
                "route replace default dev {TUNNEL_DEVICE} src {source} metric 1 table {TABLE}"
            ));
        }
        self.run_ip(IpFamily::of(plan.own_address), &commands).await?;
        Ok(device)
    }

    async fn change_rules(
        &self,
        rules: impl Iterator<Item = &SteeringRule> + Clone,
        to_command: fn(&SteeringRule) -> String,
    ) -> Result<(), Fault> {
        for family in [IpFamily::V4, IpFamily::V6] {
            let commands: Vec<_> =
                rules.clone().filter(|rule| rule.family == family).map(to_command).collect();
            self.run_ip(family, &commands).await?;
        }
        Ok(())
    }

    async fn run_ip(&self, family: IpFamily, commands: &[String]) -> Result<String, Fault> {
        if commands.is_empty() {
            return Ok(String::new());
        }
        let family = if family == IpFamily::V4 { "-4" } else { "-6" };
        let args = [family, "-json", "-Numeric", "-batch", "-"];
        let output = self.tools.run("ip", &args, commands.join("\n") + "\n").await;
        output.map_err(|err| unavailable(format_chain(&err)))
    }
}

/// Returns the fault of a machine that cannot run the tunnel.
pub fn unavailable(cause: impl std::fmt::Display) -> Fault {
    Fault::new(Reason::TunnelUnavailable, format!("cannot set up the tunnel: {cause}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::firewall::tools::SystemFirewallTools;

    #[tokio::test]
    async fn removal_fails_if_ip_fails_but_not_if_it_is_missing() {
        let dir = tempfile::tempdir().unwrap();
        let system = TunnelSystem::new(Arc::new(SystemFirewallTools::new(Some(dir.path().as_os_str()))));
        assert_eq!(system.remove().await, Ok(false));

        std::os::unix::fs::symlink("/bin/false", dir.path().join("ip")).unwrap();
        assert_eq!(system.remove().await.unwrap_err().reason, Reason::TunnelUnavailable);
    }
}
