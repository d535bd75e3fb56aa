//! Plans the agent's rules in ufw. An active ufw drops unknown traffic even if the agent's nftables table accepts it.
//!
//! Current rules are read from ufw's rule files, which have one `### tuple ###` line per rule. Changes are made with
//! the `ufw` command. Only rules with the agent's comment are deleted, and a rule is not added if the operator has
//! already created the same one.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;

use super::policy::{FirewallPolicy, PortAllowedSources};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct UfwRule {
    /// `tcp` or `udp`.
    pub protocol: &'static str,
    pub ports: BTreeSet<u16>,
    /// The source network that the ufw rule allows, or `None` for any source.
    pub from: Option<IpNet>,
}

/// The rules to add to and delete from ufw.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UfwPlan {
    pub add: BTreeSet<UfwRule>,
    /// The agent's ufw rules that must be deleted.
    pub delete: BTreeSet<UfwRule>,
}

/// The current rules of ufw.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UfwRules {
    /// The ufw rules that the agent created, recognized by their comment.
    pub managed: BTreeSet<UfwRule>,
    /// The ufw rules that lack the agent's comment and so belong to someone else.
    pub unmanaged: BTreeSet<UfwRule>,
}

impl UfwRules {
    /// Parses the text of `user.rules` and `user6.rules`. Rules with the comment `tag` belong to the agent.
    pub fn parse(text: &str, tag: &str) -> Self {
        let comment = const_hex::encode(tag);
        let mut observed = Self::default();
        for line in text.lines() {
            let Some((rule, rule_comment)) = line.strip_prefix("### tuple ### ").and_then(parse_tuple) else {
                continue;
            };
            let list = if rule_comment == Some(comment.as_str()) {
                &mut observed.managed
            } else {
                &mut observed.unmanaged
            };
            list.insert(rule);
        }
        observed
    }

    /// Returns the changes that add the missing ufw rules of `desired` and delete all other rules of the agent.
    pub fn plan(&self, desired: &BTreeSet<UfwRule>) -> UfwPlan {
        let add =
            desired.iter().filter(|rule| !self.managed.contains(rule) && !self.unmanaged.contains(rule));
        UfwPlan { add: add.cloned().collect(), delete: self.managed.difference(desired).cloned().collect() }
    }
}

impl UfwPlan {
    pub fn is_empty(&self) -> bool {
        self.add.is_empty() && self.delete.is_empty()
    }

    /// Returns the arguments of each `ufw` command to run. Additions come before deletions.
    pub fn commands(&self, tag: &str) -> Vec<Vec<String>> {
        let split_args = |text: String| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let add = self.add.iter().map(|rule| split_args(format!("{} comment {tag}", rule.to_ufw_syntax())));
        let delete = self.delete.iter().map(|rule| split_args(format!("delete {}", rule.to_ufw_syntax())));
        add.chain(delete).collect()
    }
}

impl UfwRule {
    /// Formats the rule in ufw syntax. Only numbers and addresses are interpolated.
    fn to_ufw_syntax(&self) -> String {
        let ports: Vec<_> = self.ports.iter().map(ToString::to_string).collect();
        let from = self.from.map_or_else(|| "any".to_owned(), |net| net.to_string());
        format!("allow proto {} from {from} to any port {}", self.protocol, ports.join(","))
    }
}

/// Returns the ufw rules that allow the sources which `policy` allows.
pub fn desired_rules(policy: &FirewallPolicy) -> BTreeSet<UfwRule> {
    let mut rules = BTreeSet::new();
    for port_rule in &policy.rules {
        let from: Vec<_> = match &port_rule.sources {
            PortAllowedSources::Any => vec![None],
            PortAllowedSources::LoopbackOnly => Vec::new(),
            PortAllowedSources::PeersAndNetworks(nets) => {
                let nets = policy.peers.iter().map(|ip| IpNet::from(*ip)).chain(nets.iter().copied());
                // A rule for a whole IP family is read back as one for any source. The agent's table tells them apart.
                nets.map(|net| if net.prefix_len() == 0 { None } else { Some(net) }).collect()
            }
        };
        rules.extend(from.into_iter().map(|from| UfwRule {
            protocol: "tcp",
            ports: port_rule.ports.clone(),
            from,
        }));
    }
    if let Some(port) = policy.tunnel_port {
        let to_rule =
            |peer: &IpAddr| UfwRule { protocol: "udp", ports: [port].into(), from: Some((*peer).into()) };
        rules.extend(policy.peers.iter().map(to_rule));
    }
    rules
}

/// Parses a tuple such as `allow tcp 8222,8223 0.0.0.0/0 any 10.0.0.0/8 in comment=…` into a rule and its comment. The
/// fields after the protocol are destination ports, destination, source port and source.
///
/// Returns `None` for a form of rule that the agent does not create. ufw stores a rule for any source twice, once per
/// IP family. Either line counts as the rule.
fn parse_tuple(tuple: &str) -> Option<(UfwRule, Option<&str>)> {
    let fields: Vec<_> = tuple.split_whitespace().collect();
    let ["allow", protocol, ports, "0.0.0.0/0" | "::/0", "any", from, "in", rest @ ..] = fields.as_slice()
    else {
        return None;
    };
    let protocol = ["tcp", "udp"].into_iter().find(|known| known == protocol)?;
    let ports = ports.split(',').map(str::parse).collect::<Result<_, _>>().ok()?;
    let from = match *from {
        "0.0.0.0/0" | "::/0" => None,
        net => Some(net.parse().ok().or_else(|| Some(net.parse::<IpAddr>().ok()?.into()))?),
    };
    let comment = rest.first().and_then(|word| word.strip_prefix("comment="));
    Some((UfwRule { protocol, ports, from }, comment))
}

#[cfg(test)]
mod tests {
    use forest_core::spec::PortSpec;
    use proptest::prelude::*;

    use super::super::policy::tests::{registry, settings};
    use super::*;

    const TAG: &str = "forest_agent_ab";
    /// A firewall rule file as written by ufw 0.36.2.
    const RULES_FILE: &str = "*filter
### RULES ###

### tuple ### deny any 77 0.0.0.0/0 any 0.0.0.0/0 in
### tuple ### allow tcp 8222,8223 0.0.0.0/0 any 10.0.0.0/8 in comment=666f726573745f6167656e745f6162
-A ufw-user-input -p tcp -m multiport --dports 8222,8223 -s 10.0.0.0/8 -j ACCEPT
### tuple ### allow tcp 6222 0.0.0.0/0 any 0.0.0.0/0 in comment=78
### tuple ### allow tcp 5 0.0.0.0/0 any 0.0.0.0/0 in_eth0
### tuple ### allow tcp 5:9 0.0.0.0/0 any 0.0.0.0/0 in
### tuple ### limit tcp 22 0.0.0.0/0 any 0.0.0.0/0 in
### tuple ### allow tcp 6222,6223 ::/0 any fd00::7 in comment=666f726573745f6167656e745f6162
### tuple ### allow tcp 6222 ::/0 any ::/0 in comment=78
";

    fn rule(ports: &[u16], from: &str) -> UfwRule {
        UfwRule { protocol: "tcp", ports: ports.iter().copied().collect(), from: from.parse().ok() }
    }

    #[test]
    fn ufw_rule_parsing_separates_the_agents_rules_from_third_party_rules() {
        let observed = UfwRules::parse(RULES_FILE, TAG);
        let managed = [rule(&[8222, 8223], "10.0.0.0/8"), rule(&[6222, 6223], "fd00::7/128")];
        assert_eq!(observed.managed, BTreeSet::from(managed));
        assert_eq!(observed.unmanaged, BTreeSet::from([rule(&[6222], "any")]));
        assert_eq!(UfwRules::parse(RULES_FILE, "forest_agent_a").managed, BTreeSet::new());
    }

    #[test]
    fn ufw_opens_the_port_of_an_application_unless_a_server_has_it() {
        let policy = FirewallPolicy::for_node(&settings(""), None, None);
        let added = |port: u16, from: &str| {
            let opened = policy.clone().with_application_port(&PortSpec {
                port,
                tls_port: None,
                certificate: None,
                from: vec![from.to_owned()],
            });
            &desired_rules(&opened) - &desired_rules(&policy)
        };
        for (from, expected) in [("any", "any"), ("0.0.0.0/0", "any"), ("10.0.0.0/8", "10.0.0.0/8")] {
            assert_eq!(added(8081, from), BTreeSet::from([rule(&[8081], expected)]));
        }
        assert_eq!(added(6222, "any"), BTreeSet::new());
    }

    #[test]
    fn ufw_opens_the_udp_port_of_the_tunnel_to_each_peer_and_recognizes_that_rule() {
        let settings = settings("");
        let plain = FirewallPolicy::for_node(&settings, Some(&registry(&[("n", "fd00::7")])), None);
        let tunnelled = plain.clone().with_tunnel(&settings, Some(crate::node::TunnelMode::Required));
        let added = &desired_rules(&tunnelled) - &desired_rules(&plain);

        let commands = UfwRules::default().plan(&added).commands(TAG);
        assert_eq!(
            commands.concat().join(" "),
            "allow proto udp from fd00::7/128 to any port 6222 comment forest_agent_ab"
        );
        let file = "### tuple ### allow udp 6222 ::/0 any fd00::7 in comment=666f726573745f6167656e745f6162";
        assert_eq!(UfwRules::parse(file, TAG).managed, added);
    }

    #[test]
    fn ufw_update_neither_adds_nor_deletes_a_rule_that_the_operator_created() {
        let observed = UfwRules::parse(RULES_FILE, TAG);
        let desired = BTreeSet::from([rule(&[6222], "any"), rule(&[6222, 6223], "fd00::8/128")]);
        let plan = observed.plan(&desired);
        let commands = plan.commands(TAG);
        let lines: Vec<_> = commands.iter().map(|args| args.join(" ")).collect();
        assert_eq!(
            lines,
            [
                "allow proto tcp from fd00::8/128 to any port 6222,6223 comment forest_agent_ab",
                "delete allow proto tcp from fd00::7/128 to any port 6222,6223",
                "delete allow proto tcp from 10.0.0.0/8 to any port 8222,8223",
            ]
        );
        assert_eq!(observed.plan(&BTreeSet::new()).add, BTreeSet::new());
    }

    proptest! {
        /// The generated ufw rules allow only TCP to the forest's ports, and every peer can reach the route port.
        #[test]
        fn desired_ufw_rules_cover_only_the_clusters_ports_and_allow_every_peer(peers in proptest::collection::btree_set(any::<IpAddr>(), 0..6)) {
            let nodes: Vec<_> =
                peers.iter().enumerate().map(|(n, ip)| (format!("n-{n}"), ip.to_string())).collect();
            let nodes: Vec<_> = nodes.iter().map(|(id, ip)| (id.as_str(), ip.as_str())).collect();
            let policy = FirewallPolicy::for_node(&settings(""), Some(&registry(&nodes)), None);
            let desired = desired_rules(&policy);
            prop_assert!(desired.iter().all(|rule| rule.ports.is_subset(&policy.ports())));
            for peer in &policy.peers {
                let allows_peer = |rule: &UfwRule| {
                    rule.ports.contains(&6222) && rule.from.is_none_or(|net| net.contains(peer))
                };
                prop_assert!(desired.iter().any(allows_peer), "{peer}");
            }
            let observed = UfwRules { managed: desired.clone(), ..UfwRules::default() };
            prop_assert!(observed.plan(&desired).is_empty());
        }
    }
}
