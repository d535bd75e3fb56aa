//! Simulates how an nftables rule set handles the first packet of a connection, which nft itself cannot do.
//!
//! The simulation detects third-party rules that drop traffic which the agent accepts, and tests the agent's own rules.
//! A rule that cannot be evaluated (an iptables extension or an unknown expression) may or may not match, so the result
//! includes both outcomes.

use std::collections::HashMap;
use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::Value;

/// The kernel's maximum depth of nested jumps between nftables chains.
const MAX_JUMP_DEPTH: usize = 16;

/// The first packet of a TCP connection from another machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SimulatedPacket<'a> {
    /// The destination port of the simulated packet.
    pub port: u16,
    /// Whether the simulated packet is IPv6.
    pub v6: bool,
    /// The simulated packet's source address, or `None` if it is unknown.
    pub from: Option<IpAddr>,
    /// The name of the interface on which it arrives, or `None` if that is unknown.
    pub interface: Option<&'a str>,
}

/// The set of possible firewall verdicts for a packet. More than one flag is set if the outcome is uncertain.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PossibleFirewallVerdicts {
    /// The firewall may accept the packet.
    pub accepted: bool,
    /// The firewall may drop or reject the packet.
    pub dropped: bool,
    /// The packet may continue to the next nftables rule.
    passed: bool,
    /// The packet may return to the calling nftables chain.
    returned: bool,
}

impl PossibleFirewallVerdicts {
    const NONE: Self = Self { accepted: false, dropped: false, passed: false, returned: false };
    /// The firewall is certain to drop the packet.
    pub const DROPPED: Self = Self { dropped: true, ..Self::NONE };
    /// The firewall is certain to accept the packet.
    pub const ACCEPTED: Self = Self { accepted: true, ..Self::NONE };
    const PASSED: Self = Self { passed: true, ..Self::NONE };
    const RETURNED: Self = Self { returned: true, ..Self::NONE };
    const UNKNOWN: Self = Self { accepted: true, dropped: true, passed: true, returned: true };

    fn union(self, other: Self) -> Self {
        Self {
            accepted: self.accepted || other.accepted,
            dropped: self.dropped || other.dropped,
            passed: self.passed || other.passed,
            returned: self.returned || other.returned,
        }
    }

    /// Combines one nftables rule's verdict with that of the next rule, if the packet can reach it.
    fn then(self, next: Self) -> Self {
        if self.passed { Self { passed: false, ..self }.union(next) } else { self }
    }

    /// Converts the verdict of a whole nftables chain into the verdict of the rule that jumped to it.
    fn after_chain(self) -> Self {
        Self { passed: self.passed || self.returned, returned: false, ..self }
    }
}

/// Whether an nftables rule's condition matches a packet, or `None` if that cannot be determined.
type MatchResult = Option<bool>;

/// An nftables chain that is attached to a netfilter hook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NftBaseChain<'a> {
    /// The nftables chain's address family: `inet`, `ip` or `ip6`.
    pub family: &'a str,
    pub table: &'a str,
    pub name: &'a str,
    policy: &'a str,
}

/// The family, the table and the name of an nftables object.
type ObjectKey<'a> = (&'a str, &'a str, &'a str);

/// The output of `nft -j list ruleset`, indexed for lookups.
#[derive(Debug, Default)]
pub struct NftRuleset<'a> {
    rules: HashMap<ObjectKey<'a>, Vec<&'a Value>>,
    sets: HashMap<ObjectKey<'a>, &'a Value>,
    input_chains: Vec<NftBaseChain<'a>>,
    /// Whether the listing omits the elements of named sets. Such a set looks exactly like an empty one.
    is_terse: bool,
}

impl<'a> NftRuleset<'a> {
    /// Indexes a ruleset, given the objects of the `nftables` array that `nft -j list ruleset` prints.
    pub fn from_objects(objects: impl IntoIterator<Item = &'a Value>) -> Self {
        let mut ruleset = Self::default();
        for object in objects {
            let Some((kind, inner)) = kind_and_content(object) else { continue };
            let text = |key: &str| inner[key].as_str().unwrap_or_default();
            let family = text("family");
            let table = text("table");
            let name = text("name");
            match kind {
                "rule" => {
                    ruleset.rules.entry((family, table, text("chain"))).or_default().push(&inner["expr"]);
                }
                "set" => {
                    ruleset.sets.insert((family, table, name), &inner["elem"]);
                }
                "chain" if text("hook") == "input" && text("type") == "filter" => {
                    ruleset.input_chains.push(NftBaseChain { family, table, name, policy: text("policy") });
                }
                _ => {}
            }
        }
        ruleset
    }

    /// Indexes the output of `nft --terse`, in which the contents of named sets are unknown.
    pub fn from_terse_objects(objects: impl IntoIterator<Item = &'a Value>) -> Self {
        Self { is_terse: true, ..Self::from_objects(objects) }
    }

    /// Returns the nftables filter chains on the input hook.
    pub fn input_chains(&self) -> &[NftBaseChain<'a>] {
        &self.input_chains
    }

    pub fn evaluate(
        &self,
        chain: &NftBaseChain<'a>,
        packet: &SimulatedPacket<'_>,
    ) -> PossibleFirewallVerdicts {
        let applies = match chain.family {
            "inet" => true,
            "ip" => !packet.v6,
            "ip6" => packet.v6,
            _ => false,
        };
        if !applies {
            return PossibleFirewallVerdicts::ACCEPTED;
        }
        let default_verdict = if chain.policy == "drop" {
            PossibleFirewallVerdicts::DROPPED
        } else {
            PossibleFirewallVerdicts::ACCEPTED
        };
        let traversal = TableTraversal { ruleset: self, family: chain.family, table: chain.table, packet };
        traversal.evaluate_chain(chain.name, 0).then(default_verdict)
    }
}

/// The way of one packet through one table. Rules can refer only to the chains and sets of their own table.
struct TableTraversal<'a> {
    ruleset: &'a NftRuleset<'a>,
    family: &'a str,
    table: &'a str,
    packet: &'a SimulatedPacket<'a>,
}

impl<'a> TableTraversal<'a> {
    fn evaluate_chain(&self, chain: &'a str, depth: usize) -> PossibleFirewallVerdicts {
        if depth > MAX_JUMP_DEPTH {
            return PossibleFirewallVerdicts::UNKNOWN;
        }
        let rules = self.ruleset.rules.get(&(self.family, self.table, chain)).into_iter().flatten();
        let result = rules.fold(PossibleFirewallVerdicts::PASSED, |result, expr| {
            if result.passed { result.then(self.evaluate_rule(expr, depth)) } else { result }
        });
        result.after_chain()
    }

    /// Evaluates one nftables rule's statements from left to right, until one does not match or gives a verdict.
    fn evaluate_rule(&self, expr: &'a Value, depth: usize) -> PossibleFirewallVerdicts {
        let statements = expr.as_array().map_or(&[][..], Vec::as_slice);
        let is_only_condition = statements.iter().filter(|statement| is_condition(statement)).count() == 1;

        // This becomes `None` once the outcome of a condition is unknown.
        let mut matched = Some(true);
        for statement in statements {
            let Some((kind, inner)) = kind_and_content(statement) else {
                return PossibleFirewallVerdicts::UNKNOWN;
            };

            let jump = || self.evaluate_chain(inner["target"].as_str().unwrap_or_default(), depth + 1);
            let statement_matches = match kind {
                "counter" | "log" | "comment" => Some(true),
                "match" => self.matches(inner),
                // nft shows only the name of an iptables state match, not its states. As the only condition of a rule,
                // it is assumed to match established or invalid packets, and so not a new connection.
                "xt" if is_only_condition
                    && matches!(inner["name"].as_str(), Some("conntrack" | "state")) =>
                {
                    Some(false)
                }
                // These match only ICMP, and IPv6 packets with a routing header.
                "xt" if matches!(inner["name"].as_str(), Some("icmp" | "icmp6" | "rt")) => Some(false),
                "accept" => return verdict_if(matched, PossibleFirewallVerdicts::ACCEPTED),
                "drop" | "reject" => return verdict_if(matched, PossibleFirewallVerdicts::DROPPED),
                "return" => return verdict_if(matched, PossibleFirewallVerdicts::RETURNED),
                "jump" => return verdict_if(matched, jump()),
                "goto" => return verdict_if(matched, self.go_to(inner, depth)),
                "vmap" => {
                    return verdict_if(matched, self.evaluate_verdict_map(inner, depth));
                }
                _ => None,
            };

            match statement_matches {
                Some(false) => return PossibleFirewallVerdicts::PASSED,
                Some(true) => {}
                None => matched = None,
            }
        }
        PossibleFirewallVerdicts::PASSED
    }

    /// Evaluates a `goto`, after whose chain the packet does not come back.
    fn go_to(&self, goto: &'a Value, depth: usize) -> PossibleFirewallVerdicts {
        let result = self.evaluate_chain(goto["target"].as_str().unwrap_or_default(), depth + 1);
        PossibleFirewallVerdicts { passed: false, returned: result.passed, ..result }
    }

    /// Evaluates an nftables verdict map for a simulated packet.
    fn evaluate_verdict_map(&self, map: &'a Value, depth: usize) -> PossibleFirewallVerdicts {
        let Some(pairs) = map["data"]["set"].as_array() else { return PossibleFirewallVerdicts::UNKNOWN };
        let mut result = PossibleFirewallVerdicts::PASSED;
        for pair in pairs {
            let value = &pair[0];
            let verdict = &pair[1];
            let outcome = match kind_and_content(verdict) {
                Some(("accept", _)) => PossibleFirewallVerdicts::ACCEPTED,
                Some(("drop", _)) => PossibleFirewallVerdicts::DROPPED,
                Some(("jump", inner)) => {
                    self.evaluate_chain(inner["target"].as_str().unwrap_or_default(), depth + 1)
                }
                Some(("goto", inner)) => self.go_to(inner, depth),
                _ => PossibleFirewallVerdicts::UNKNOWN,
            };
            let matched = self.equals(&map["key"], value);
            result = result.then(verdict_if(matched, outcome));
        }
        result
    }

    fn matches(&self, inner: &'a Value) -> MatchResult {
        // A condition on a header that the packet lacks never matches, even if it is negated.
        if lacks_header(self.packet, &inner["left"]) {
            return Some(false);
        }
        let equal = self.equals(&inner["left"], &inner["right"]);
        match inner["op"].as_str() {
            Some("==" | "in") => equal,
            Some("!=") => equal.map(|equal| !equal),
            _ => None,
        }
    }

    fn equals(&self, left: &Value, right: &'a Value) -> MatchResult {
        let any_matches = |test: &dyn Fn(&Value) -> MatchResult| self.any_element_matches(right, test);
        let text = |expected: &'static str| any_matches(&|value| Some(value == expected));

        if let Some(key) = left["meta"]["key"].as_str() {
            return match key {
                "iif" | "iifname" => any_matches(&|value| matches_interface(value, self.packet.interface)),
                "l4proto" => any_matches(&|value| Some(value == "tcp" || *value == 6)),
                "nfproto" => text(if self.packet.v6 { "ipv6" } else { "ipv4" }),
                _ => None,
            };
        }

        if left["ct"]["key"] == "state" {
            return text("new");
        }
        // A translated packet goes to a container or to another port.
        if left["ct"]["key"] == "status" {
            return any_matches(&|value| (value == "dnat" || value == "snat").then_some(false));
        }

        let field = left["payload"]["field"].as_str().unwrap_or_default();
        match left["payload"]["protocol"].as_str()? {
            "tcp" | "th" if field == "dport" => any_matches(&|value| matches_port(value, self.packet.port)),
            "tcp" | "th" => None,
            _ if lacks_header(self.packet, left) => Some(false),
            "ip" | "ip6" => match field {
                "saddr" => any_matches(&|value| matches_source(value, self.packet.from)),
                "protocol" | "nexthdr" => any_matches(&|value| Some(value == "tcp" || *value == 6)),
                _ => None,
            },
            _ => None,
        }
    }

    /// Returns whether any value on the right-hand side of an nftables match passes `test`.
    fn any_element_matches(&self, right: &'a Value, test: &dyn Fn(&Value) -> MatchResult) -> MatchResult {
        let list = match right {
            Value::Array(list) => list.as_slice(),
            Value::String(name) if name.starts_with('@') => {
                match self.ruleset.sets.get(&(self.family, self.table, &name[1..])).copied() {
                    Some(Value::Array(list)) => list.as_slice(),
                    Some(Value::Null) if !self.ruleset.is_terse => &[],
                    _ => return None,
                }
            }
            _ => match right["set"].as_array() {
                Some(list) => list.as_slice(),
                None => return test(right),
            },
        };
        let mut result = Some(false);
        for value in list {
            // An element with a comment or a timeout is nested one level deeper.
            match test(value["elem"].get("val").unwrap_or(value)) {
                Some(true) => return Some(true),
                Some(false) => {}
                None => result = None,
            }
        }
        result
    }
}

/// Returns the kind and the content of an object, a statement or a verdict, which nft writes as a map with one key.
pub(super) fn kind_and_content(value: &Value) -> Option<(&str, &Value)> {
    value.as_object()?.iter().next().map(|(kind, content)| (kind.as_str(), content))
}

/// Returns whether `expression` reads the header of a protocol that `packet` does not use.
fn lacks_header(packet: &SimulatedPacket<'_>, expression: &Value) -> bool {
    match expression["payload"]["protocol"].as_str() {
        Some("ip") => packet.v6,
        Some("ip6") => !packet.v6,
        Some("udp" | "udplite" | "sctp" | "dccp" | "icmp" | "icmpv6" | "igmp" | "esp" | "ah") => true,
        _ => false,
    }
}

fn verdict_if(matched: MatchResult, result: PossibleFirewallVerdicts) -> PossibleFirewallVerdicts {
    match matched {
        Some(true) => result,
        Some(false) => PossibleFirewallVerdicts::PASSED,
        None => result.union(PossibleFirewallVerdicts::PASSED),
    }
}

fn is_condition(statement: &Value) -> bool {
    ["match", "xt", "limit", "vmap"].iter().any(|kind| statement.get(kind).is_some())
}

fn matches_interface(value: &Value, interface: Option<&str>) -> MatchResult {
    let pattern = value.as_str()?;
    match (interface, pattern.strip_suffix('*')) {
        // The packet comes from another machine.
        _ if pattern == "lo" => Some(false),
        (interface, Some(prefix)) => Some(interface?.starts_with(prefix)),
        (interface, None) => Some(interface? == pattern),
    }
}

fn matches_port(value: &Value, expected: u16) -> MatchResult {
    if let [low, high] = value["range"].as_array().map_or(&[][..], Vec::as_slice) {
        return Some((low.as_u64()?..=high.as_u64()?).contains(&expected.into()));
    }
    Some(value.as_u64()? == u64::from(expected))
}

fn matches_source(value: &Value, from: Option<IpAddr>) -> MatchResult {
    let from = from?;
    if let Some(prefix) = value.get("prefix") {
        let net =
            IpNet::new(prefix["addr"].as_str()?.parse().ok()?, prefix["len"].as_u64()?.try_into().ok()?);
        return Some(net.ok()?.contains(&from));
    }
    if let [low, high] = value["range"].as_array().map_or(&[][..], Vec::as_slice) {
        let (low, high): (IpAddr, IpAddr) = (low.as_str()?.parse().ok()?, high.as_str()?.parse().ok()?);
        return Some((low..=high).contains(&from));
    }
    Some(value.as_str()?.parse::<IpAddr>().ok()? == from)
}
