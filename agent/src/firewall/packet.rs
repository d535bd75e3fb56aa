//! Simulates how an nftables rule set handles the first packet of a connection, which nft itself cannot do.
//!
//! The simulation detects third-party rules that drop traffic which the agent accepts, and tests the agent's own rules.
//! A rule that cannot be evaluated (an iptables extension or an unknown expression) may or may not match, so the result
//! includes both outcomes.

use std::collections::HashMap;
use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::Value;

/// The kernel's maximum depth of nested jumps.
const MOST_JUMPS: usize = 16;

/// The first packet of a TCP connection from another machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Packet {
    /// The destination port.
    pub port: u16,
    /// Whether the packet is IPv6.
    pub v6: bool,
    /// The source address, or `None` if it is unknown.
    pub from: Option<IpAddr>,
}

/// The set of possible verdicts for a packet. More than one flag is set if the outcome is uncertain.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Fate {
    /// The packet may be accepted.
    pub accepted: bool,
    /// The packet may be dropped or rejected.
    pub dropped: bool,
    /// The packet may continue to the next rule.
    passed: bool,
    /// The packet may return to the calling chain.
    returned: bool,
}

impl Fate {
    const NONE: Self = Self { accepted: false, dropped: false, passed: false, returned: false };
    /// The packet is certain to be dropped.
    pub const DROPPED: Self = Self { dropped: true, ..Self::NONE };
    /// The packet is certain to be accepted.
    pub const ACCEPTED: Self = Self { accepted: true, ..Self::NONE };
    const PASSED: Self = Self { passed: true, ..Self::NONE };
    const RETURNED: Self = Self { returned: true, ..Self::NONE };
    const UNKNOWN: Self = Self { accepted: true, dropped: true, passed: true, returned: true };

    fn or(self, other: Self) -> Self {
        Self {
            accepted: self.accepted || other.accepted,
            dropped: self.dropped || other.dropped,
            passed: self.passed || other.passed,
            returned: self.returned || other.returned,
        }
    }

    /// Combines this verdict with that of the next rule, if the packet can reach it.
    fn then(self, next: Self) -> Self {
        if self.passed { Self { passed: false, ..self }.or(next) } else { self }
    }

    /// Converts the verdict of a whole chain into the verdict of the rule that jumped to it.
    fn at_the_end(self) -> Self {
        Self { passed: self.passed || self.returned, returned: false, ..self }
    }
}

/// Whether a condition matches, or `None` if that cannot be determined.
type Match = Option<bool>;

/// A chain that is attached to a netfilter hook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BaseChain<'a> {
    /// The address family: `inet`, `ip` or `ip6`.
    pub family: &'a str,
    pub table: &'a str,
    pub name: &'a str,
    policy: &'a str,
}

type Place<'a> = (&'a str, &'a str, &'a str);

/// The output of `nft -j list ruleset`, indexed for lookups.
#[derive(Debug, Default)]
pub struct Ruleset<'a> {
    rules: HashMap<Place<'a>, Vec<&'a Value>>,
    sets: HashMap<Place<'a>, &'a Value>,
    inputs: Vec<BaseChain<'a>>,
}

impl<'a> Ruleset<'a> {
    /// Builds the index from the objects of the listing's `nftables` array.
    pub fn of(objects: impl IntoIterator<Item = &'a Value>) -> Self {
        let mut ruleset = Self::default();
        for object in objects {
            let Some((kind, inner)) = object.as_object().and_then(|object| object.iter().next()) else {
                continue;
            };
            let text = |key: &str| inner[key].as_str().unwrap_or_default();
            let (family, table, name) = (text("family"), text("table"), text("name"));
            match kind.as_str() {
                "rule" => {
                    ruleset.rules.entry((family, table, text("chain"))).or_default().push(&inner["expr"]);
                }
                "set" => {
                    ruleset.sets.insert((family, table, name), &inner["elem"]);
                }
                "chain" if text("hook") == "input" && text("type") == "filter" => {
                    ruleset.inputs.push(BaseChain { family, table, name, policy: text("policy") });
                }
                _ => {}
            }
        }
        ruleset
    }

    /// Returns the filter chains on the input hook.
    pub fn inputs(&self) -> &[BaseChain<'a>] {
        &self.inputs
    }

    pub fn fate(&self, chain: &BaseChain<'a>, packet: &Packet) -> Fate {
        let seen = match chain.family {
            "inet" => true,
            "ip" => !packet.v6,
            "ip6" => packet.v6,
            _ => false,
        };
        if !seen {
            return Fate::ACCEPTED;
        }
        let end = if chain.policy == "drop" { Fate::DROPPED } else { Fate::ACCEPTED };
        self.chain((chain.family, chain.table, chain.name), packet, 0).then(end)
    }

    fn chain(&self, place: Place<'a>, packet: &Packet, depth: usize) -> Fate {
        if depth > MOST_JUMPS {
            return Fate::UNKNOWN;
        }
        let rules = self.rules.get(&place).into_iter().flatten();
        let fate = rules.fold(Fate::PASSED, |fate, expr| {
            if fate.passed { fate.then(self.rule(place, expr, packet, depth)) } else { fate }
        });
        fate.at_the_end()
    }

    /// Evaluates one rule's statements from left to right, until one does not match or gives a verdict.
    fn rule(&self, place: Place<'a>, expr: &'a Value, packet: &Packet, depth: usize) -> Fate {
        let statements = expr.as_array().map_or(&[][..], Vec::as_slice);
        let alone = statements.iter().filter(|statement| is_condition(statement)).count() == 1;
        let mut matched = Some(true);
        for statement in statements {
            let Some((kind, inner)) = statement.as_object().and_then(|object| object.iter().next()) else {
                return Fate::UNKNOWN;
            };
            let jump = || {
                let target = inner["target"].as_str().unwrap_or_default();
                self.chain((place.0, place.1, target), packet, depth + 1)
            };
            let one = match kind.as_str() {
                "counter" | "log" | "comment" => Some(true),
                "match" => self.matches(place, inner, packet),
                // nft shows only the name of an iptables state match, not its states. As the only condition of a rule,
                // it is assumed to match established or invalid packets, and so not a new connection.
                "xt" if alone && matches!(inner["name"].as_str(), Some("conntrack" | "state")) => Some(false),
                "accept" => return given(matched, Fate::ACCEPTED),
                "drop" | "reject" => return given(matched, Fate::DROPPED),
                "return" => return given(matched, Fate::RETURNED),
                "jump" => return given(matched, jump()),
                "goto" => {
                    let fate = jump();
                    return given(matched, Fate { passed: false, returned: fate.passed, ..fate });
                }
                "vmap" => return given(matched, self.map(place, inner, packet, depth)),
                _ => None,
            };
            match one {
                Some(false) => return Fate::PASSED,
                Some(true) => {}
                None => matched = None,
            }
        }
        Fate::PASSED
    }

    /// Evaluates a verdict map.
    fn map(&self, place: Place<'a>, map: &'a Value, packet: &Packet, depth: usize) -> Fate {
        let Some(pairs) = map["data"]["set"].as_array() else { return Fate::UNKNOWN };
        let mut fate = Fate::PASSED;
        for pair in pairs {
            let (value, verdict) = (&pair[0], &pair[1]);
            let outcome = match verdict.as_object().and_then(|object| object.iter().next()) {
                Some((kind, _)) if kind == "accept" => Fate::ACCEPTED,
                Some((kind, _)) if kind == "drop" => Fate::DROPPED,
                Some((kind, inner)) if kind == "jump" => {
                    let target = (place.0, place.1, inner["target"].as_str().unwrap_or_default());
                    self.chain(target, packet, depth + 1)
                }
                _ => Fate::UNKNOWN,
            };
            let matched = self.equals(place, &map["key"], value, packet);
            fate = fate.then(given(matched, outcome));
        }
        fate
    }

    fn matches(&self, place: Place<'a>, inner: &'a Value, packet: &Packet) -> Match {
        let equal = self.equals(place, &inner["left"], &inner["right"], packet);
        match inner["op"].as_str() {
            Some("==" | "in") => equal,
            Some("!=") => equal.map(|equal| !equal),
            _ => None,
        }
    }

    fn equals(&self, place: Place<'a>, left: &Value, right: &'a Value, packet: &Packet) -> Match {
        let is = |test: &dyn Fn(&Value) -> Match| self.any(place, right, test);
        let text = |wanted: &'static str| is(&|value| Some(value == wanted));
        if let Some(key) = left["meta"]["key"].as_str() {
            return match key {
                // The packet comes from another machine, so the interface is unknown but is not loopback.
                "iif" | "iifname" => is(&|value| if value == "lo" { Some(false) } else { None }),
                "l4proto" => is(&|value| Some(value == "tcp" || *value == 6)),
                "nfproto" => text(if packet.v6 { "ipv6" } else { "ipv4" }),
                _ => None,
            };
        }
        if left["ct"]["key"] == "state" {
            return text("new");
        }
        let field = left["payload"]["field"].as_str().unwrap_or_default();
        match left["payload"]["protocol"].as_str()? {
            "tcp" | "th" if field == "dport" => is(&|value| number(value, packet.port)),
            "tcp" | "th" => None,
            "ip" if packet.v6 => Some(false),
            "ip6" if !packet.v6 => Some(false),
            "ip" | "ip6" => match field {
                "saddr" => is(&|value| source(value, packet.from)),
                "protocol" | "nexthdr" => is(&|value| Some(value == "tcp" || *value == 6)),
                _ => None,
            },
            "udp" | "udplite" | "sctp" | "dccp" | "icmp" | "icmpv6" | "igmp" | "esp" | "ah" => Some(false),
            _ => None,
        }
    }

    /// Returns whether any value in `right` passes `test`.
    fn any(&self, place: Place<'a>, right: &'a Value, test: &dyn Fn(&Value) -> Match) -> Match {
        let list = match right {
            Value::Array(list) => list.as_slice(),
            Value::String(name) if name.starts_with('@') => {
                match self.sets.get(&(place.0, place.1, &name[1..])).copied() {
                    Some(Value::Array(list)) => list.as_slice(),
                    Some(Value::Null) => &[],
                    _ => return None,
                }
            }
            _ => match right["set"].as_array() {
                Some(list) => list.as_slice(),
                None => return test(right),
            },
        };
        let mut found = Some(false);
        for value in list {
            // An element with a comment or a timeout is nested one level deeper.
            match test(value["elem"].get("val").unwrap_or(value)) {
                Some(true) => return Some(true),
                Some(false) => {}
                None => found = None,
            }
        }
        found
    }
}

fn given(matched: Match, fate: Fate) -> Fate {
    match matched {
        Some(true) => fate,
        Some(false) => Fate::PASSED,
        None => fate.or(Fate::PASSED),
    }
}

fn is_condition(statement: &Value) -> bool {
    ["match", "xt", "limit", "vmap"].iter().any(|kind| statement.get(kind).is_some())
}

fn number(value: &Value, wanted: u16) -> Match {
    if let [low, high] = value["range"].as_array().map_or(&[][..], Vec::as_slice) {
        return Some((low.as_u64()?..=high.as_u64()?).contains(&wanted.into()));
    }
    Some(value.as_u64()? == u64::from(wanted))
}

fn source(value: &Value, from: Option<IpAddr>) -> Match {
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
