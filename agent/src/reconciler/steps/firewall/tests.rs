use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::*;
use crate::firewall::policy::tests::{registry, settings};
use crate::firewall::tools::{FirewallToolError, UfwFiles};
use crate::node::{NodeAddresses, ObservedRegistry};
use crate::reconciler::steps::ErasedReconcileStep;

/// An in-memory fake of a machine's firewall.
#[derive(Default)]
struct FakeFirewall {
    state: Mutex<FakeFirewallState>,
}

#[derive(Default)]
struct FakeFirewallState {
    table: Option<(String, Vec<Value>)>,
    foreign_objects: Vec<Value>,
    ufw: Option<(bool, Vec<String>)>,
    is_ufw_unreadable: bool,
    /// Whether the table is deleted while each ufw command runs.
    loses_table_during_ufw: bool,
    error: Option<&'static str>,
    /// Whether `nft` lists the rules in a different form than they were written in.
    reformats_rules: bool,
}

impl FakeFirewall {
    fn change<T>(&self, change: impl FnOnce(&mut FakeFirewallState) -> T) -> T {
        change(&mut self.state.lock())
    }
}

impl FakeFirewallState {
    fn nft(&mut self, args: &[&str], input: &str) -> Result<String, FirewallToolError> {
        let to_error = |stderr: &str| FirewallToolError::Failed {
            binary: "nft",
            args: args.join(" "),
            stderr: stderr.to_owned(),
        };
        if let Some(error) = self.error {
            return Err(to_error(error));
        }
        match args {
            ["-j", "-s", "list", "table", "inet", name] => {
                let table = self.table.as_ref().filter(|(table_name, _)| table_name == name);
                let (name, objects) = table.ok_or_else(|| to_error("No such file or directory"))?;
                let mut listed = vec![json!({"table": {"family": "inet", "name": name}})];
                listed.extend(objects.iter().cloned());
                if self.reformats_rules {
                    listed.push(json!({"rule": {"family": "inet", "table": name, "format": "different"}}));
                }
                Ok(json!({"nftables": listed}).to_string())
            }
            ["-j", "-s", "-t", "list", "ruleset"] => {
                Ok(json!({"nftables": self.foreign_objects}).to_string())
            }
            ["-j", "-f", "-"] => {
                let request: Value = serde_json::from_str(input).unwrap();
                let commands = request["nftables"].as_array().unwrap();
                let objects = commands.iter().filter_map(|command| command.get("add"));
                let (tables, objects): (Vec<_>, Vec<_>) =
                    objects.partition(|object| object.get("table").is_some());
                let name = tables[0]["table"]["name"].as_str().unwrap().to_owned();
                self.table = (tables.len() > 1).then(|| (name, objects.into_iter().cloned().collect()));
                Ok(String::new())
            }
            _ => panic!("{args:?}"),
        }
    }

    fn ufw(&mut self, args: &[&str]) {
        if self.loses_table_during_ufw {
            assert!(self.table.take().is_some(), "the table was not restored before the next ufw command");
        }
        let lines = &mut self.ufw.as_mut().expect("ufw is installed").1;
        match args {
            ["allow", "proto", "tcp", "from", from, "to", "any", "port", ports, "comment", tag] => {
                let hex = const_hex::encode(tag);
                let from = if *from == "any" { "0.0.0.0/0" } else { from };
                lines.push(format!("### tuple ### allow tcp {ports} ::/0 any {from} in comment={hex}"));
            }
            ["delete", "allow", "proto", "tcp", "from", from, "to", "any", "port", ports] => {
                let from = if *from == "any" { "0.0.0.0/0" } else { from };
                lines.retain(|line| !line.contains(&format!("allow tcp {ports} ::/0 any {from} in")));
            }
            _ => panic!("{args:?}"),
        }
    }
}

impl FirewallSystemOperations for FakeFirewall {
    fn run(
        &self,
        binary: &'static str,
        args: &[&str],
        input: String,
    ) -> BoxFuture<'static, Result<String, FirewallToolError>> {
        let result = self.change(|state| match binary {
            "nft" => state.nft(args, &input),
            _ => {
                state.ufw(args);
                Ok(String::new())
            }
        });
        std::future::ready(result).boxed()
    }

    fn read_ufw_state(&self) -> Result<Option<UfwFiles>, Fault> {
        if self.change(|state| state.is_ufw_unreadable) {
            return Err(Fault::new(Reason::FirewallFailed, "failed to read user.rules"));
        }
        Ok(self.change(|state| {
            state.ufw.as_ref().map(|(active, lines)| UfwFiles { enabled: *active, rules: lines.join("\n") })
        }))
    }
}

struct FirewallFixture {
    fake: Arc<FakeFirewall>,
    step: FirewallReconcileStep,
    observed: ObservedNodeState,
}

impl FirewallFixture {
    fn new(extra_yaml: &str) -> Self {
        let fake = Arc::new(FakeFirewall::default());
        let step = FirewallReconcileStep::new(Arc::new(settings(extra_yaml)), fake.clone());
        let mut observed = ObservedNodeState::default();
        observed.network.addresses = Some(NodeAddresses {
            address: "fd00::1".parse().unwrap(),
            is_assigned: true,
            source_addresses: Arc::default(),
        });
        Self { fake, step, observed }
    }

    /// Returns a fixture with the same fake firewall but different agent settings.
    fn with_settings(self, extra_yaml: &str) -> Self {
        let step = FirewallReconcileStep::new(Arc::new(settings(extra_yaml)), self.fake.clone());
        Self { step, ..self }
    }

    fn set_registry_nodes(&mut self, nodes: &[(&str, &str)]) {
        self.observed.share.registry =
            Some(Arc::new(ObservedRegistry::new(&self.step.settings, registry(nodes), None)));
    }

    async fn check(&mut self) -> Result<ReconcileStepSyncStatus, Fault> {
        let outcome = self.step.check_with(&self.observed).await;
        outcome.updates.into_iter().for_each(|update| self.observed.apply_update(update));
        outcome.result
    }

    /// Applies the firewall reconcile step if it has drifted, and returns the fault that described the drift.
    async fn converge(&mut self) -> Option<Fault> {
        let ReconcileStepSyncStatus::Drifted(fault) = self.check().await.unwrap() else { return None };
        self.step.apply_with(&self.observed).await.unwrap();
        let second_check = self.check().await.unwrap();
        assert!(
            matches!(second_check, ReconcileStepSyncStatus::InSync(_)),
            "step still drifted after apply: {second_check:?}"
        );
        Some(fault)
    }

    fn has_rules(&self) -> bool {
        self.fake.change(|state| {
            state.table.is_some() || state.ufw.as_ref().is_some_and(|(_, lines)| lines.len() > 1)
        })
    }
}

#[tokio::test]
async fn firewall_rules_are_updated_as_nodes_join_and_leave_the_node_registry() {
    let mut fixture = FirewallFixture::new("");
    let fault = fixture.converge().await.unwrap();
    assert!(fault.message.contains("is missing; would create it with 12 rules"), "{fault}");
    assert_eq!(fixture.observed.network.firewall_rules, Some(12));
    assert_eq!(fixture.converge().await, None);

    fixture.set_registry_nodes(&[
        ("grove-node-1", "fd00::1"),
        ("grove-node-2", "fd00::2"),
        ("grove-node-3", "10.0.0.3"),
    ]);
    let fault = fixture.converge().await.unwrap();
    assert_eq!(fault.message, "the firewall would allow 10.0.0.3, fd00::2");
    assert_eq!(
        fault.public_override.as_deref(),
        Some(Reason::FirewallDrifted.meaning().trim().trim_end_matches('.'))
    );
    fixture.set_registry_nodes(&[("grove-node-1", "fd00::1"), ("grove-node-3", "10.0.0.3")]);
    assert_eq!(fixture.converge().await.unwrap().message, "the firewall would block fd00::2");

    fixture.fake.change(|state| drop(state.table.as_mut().unwrap().1.pop()));
    assert!(fixture.converge().await.unwrap().message.contains("has drifted"));
}

#[tokio::test]
async fn firewall_rules_are_deleted_when_the_node_is_removed_or_firewall_management_is_off() {
    for (removed, extra_yaml) in [(true, ""), (false, "firewall: { manage: false }\n")] {
        let mut fixture = FirewallFixture::new("");
        fixture.fake.change(|state| {
            state.ufw = Some((true, vec!["### tuple ### allow tcp 22 ::/0 any fd00::/8 in".into()]));
        });
        fixture.set_registry_nodes(&[("grove-node-2", "fd00::2")]);
        fixture.converge().await.unwrap();
        assert!(fixture.has_rules());
        let mut fixture = fixture.with_settings(extra_yaml);
        fixture.observed.share.removed_at = removed.then(|| "2026-11-22T20:16:55Z".into());
        fixture.converge().await.unwrap();
        assert!(!fixture.has_rules());
        assert_eq!(fixture.observed.network.firewall_rules, None);
        assert_eq!(fixture.fake.change(|state| state.ufw.clone().unwrap().1.len()), 1);
        // From here on, the step must not call `nft`.
        fixture.fake.change(|state| state.error = Some("Device or resource busy"));
        assert_eq!(fixture.converge().await, None);
    }
}

#[tokio::test]
async fn ufw_gets_rules_only_while_it_is_active() {
    let mut fixture = FirewallFixture::new("");
    fixture.fake.change(|state| state.ufw = Some((false, Vec::new())));
    fixture.set_registry_nodes(&[("grove-node-2", "fd00::2")]);
    fixture.converge().await.unwrap();
    fixture.fake.change(|state| state.ufw.as_mut().unwrap().0 = true);
    let fault = fixture.converge().await.unwrap();
    assert_eq!(fault.message, "would add 3 and delete 0 ufw rules");
    assert_eq!(fixture.observed.network.firewall_rules, Some(15));
    fixture.set_registry_nodes(&[]);
    let fault = fixture.converge().await.unwrap();
    assert_eq!(fault.message, "the firewall would block fd00::2; would add 0 and delete 2 ufw rules");
    assert!(remove_rules(&settings(""), fixture.fake.clone()).await.unwrap());
    assert!(!fixture.has_rules());
    assert!(!remove_rules(&settings(""), fixture.fake.clone()).await.unwrap());
}

#[tokio::test]
async fn table_that_is_deleted_during_a_ufw_update_is_restored_before_the_next_rule() {
    let mut fixture = FirewallFixture::new("");
    fixture.fake.change(|state| {
        state.ufw = Some((true, Vec::new()));
        state.loses_table_during_ufw = true;
    });
    fixture.set_registry_nodes(&[("grove-node-2", "fd00::2")]);
    fixture.converge().await.unwrap();
}

#[tokio::test]
async fn inaccessible_firewall_is_an_error_only_when_the_agent_is_configured_to_manage_it() {
    for error in ["Operation not permitted (you must be root)", "Protocol not supported"] {
        let mut fixture = FirewallFixture::new("");
        fixture.fake.change(|state| state.error = Some(error));
        let fault = fixture.check().await.unwrap_err();
        assert!(matches!(fault.reason, Reason::FirewallNotPermitted | Reason::NftUnsupported), "{fault}");
        let mut fixture = fixture.with_settings("firewall: { manage: false }\n");
        assert!(matches!(fixture.check().await, Ok(ReconcileStepSyncStatus::InSync(_))));
        assert!(
            !remove_rules(&settings("firewall: { manage: false }\n"), fixture.fake.clone()).await.unwrap()
        );
        assert!(remove_rules(&settings(""), fixture.fake.clone()).await.is_err());
    }
}

#[tokio::test]
async fn firewall_reconciliation_converges_when_nft_lists_the_rules_in_a_different_form() {
    let mut fixture = FirewallFixture::new("");
    fixture.fake.change(|state| state.reformats_rules = true);
    // A different listing that is seen only once could be a manual change.
    assert!(matches!(fixture.check().await, Ok(ReconcileStepSyncStatus::Drifted(_))));
    fixture.step.apply_with(&fixture.observed).await.unwrap();
    assert!(fixture.converge().await.is_some());
    assert_eq!(fixture.converge().await, None);
    fixture.fake.change(|state| drop(state.table.as_mut().unwrap().1.pop()));
    assert!(fixture.converge().await.is_some());
}

#[tokio::test]
async fn third_party_nft_chain_blocking_cluster_ports_is_reported_after_own_rules_are_applied() {
    let mut fixture = FirewallFixture::new("");
    fixture.set_registry_nodes(&[("grove-node-2", "fd00::2")]);
    fixture.fake.change(|state| {
        state.foreign_objects = vec![json!({"chain": {"family": "inet", "table": "guard", "name": "in",
            "type": "filter", "hook": "input", "prio": 0, "policy": "drop"}})];
    });
    assert!(matches!(fixture.check().await, Ok(ReconcileStepSyncStatus::Drifted(_))));
    fixture.step.apply_with(&fixture.observed).await.unwrap();
    let fault = fixture.check().await.unwrap_err();
    assert_eq!(fault.reason, Reason::FirewallBlockedByOther);
    assert!(fault.message.starts_with("third-party chain in in table inet guard"), "{fault}");
    assert!(fault.message.ends_with("6222, 6223, 8222, 8223"), "{fault}");
    assert_eq!(fixture.observed.network.firewall_rules, Some(12));
}

#[tokio::test]
async fn servers_may_start_only_while_the_managed_firewall_filters_their_ports() {
    let blocker = async |fixture: &mut FirewallFixture| {
        let _ = fixture.check().await;
        fixture.observed.network.firewall_start_blocker.as_ref().map(|fault| fault.reason)
    };
    let mut fixture = FirewallFixture::new("");
    assert_eq!(blocker(&mut fixture).await, Some(Reason::FirewallDrifted));
    fixture.converge().await.unwrap();
    fixture.set_registry_nodes(&[("grove-node-2", "fd00::2")]);
    assert_eq!(blocker(&mut fixture).await, None, "a peer that is not allowed yet exposes nothing");

    let mut fixture = fixture.with_settings("listen: { cluster: \"[::]:7222\" }\n");
    assert_eq!(blocker(&mut fixture).await, Some(Reason::FirewallDrifted));
    fixture.fake.change(|state| state.error = Some("Protocol not supported"));
    assert_eq!(blocker(&mut fixture).await, Some(Reason::NftUnsupported));
    assert_eq!(blocker(&mut fixture.with_settings("firewall: { manage: false }\n")).await, None);
}

#[tokio::test]
async fn unreadable_ufw_rules_are_reported_but_keep_neither_the_table_nor_the_servers_from_starting() {
    let mut fixture = FirewallFixture::new("");
    fixture.fake.change(|state| state.is_ufw_unreadable = true);
    assert!(matches!(fixture.check().await, Ok(ReconcileStepSyncStatus::Drifted(_))));
    assert!(fixture.observed.network.firewall_start_blocker.is_some());
    fixture.step.apply_with(&fixture.observed).await.unwrap();
    assert_eq!(fixture.check().await.unwrap_err().message, "failed to read user.rules");
    assert_eq!(fixture.observed.network.firewall_start_blocker, None);
}

#[test]
fn servers_may_start_before_the_first_check_only_if_the_firewall_is_not_managed() {
    assert!(initial_firewall_start_blocker(&settings("")).is_some());
    assert_eq!(initial_firewall_start_blocker(&settings("firewall: { manage: false }\n")), None);
}

#[tokio::test]
async fn limit_on_local_users_precedes_every_server_and_stays_while_the_spec_is_unknown() {
    let mut fixture = FirewallFixture::new("");
    fixture.converge().await.unwrap();
    let FirewallReconcileStep { settings, sync, .. } = fixture.step.clone();
    let mut limited = FirewallPolicy::for_node(&settings, None, None);
    limited.local_users = LocalUserPolicy::new(&settings, Some(&[]), &[], "", 0);
    assert!(!sync.compare(&limited).await.unwrap().is_protected);
    sync.apply(&limited).await.unwrap();

    fixture.set_registry_nodes(&[("grove-node-2", "fd00::2")]);
    fixture.converge().await.unwrap();

    assert!(sync.compare(&limited).await.unwrap().is_protected);
}
