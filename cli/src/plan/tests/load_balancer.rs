//! The plans of a forest with and without a load balancer.

use forest_core::spec::MachineProviderKind;

use super::model::{ModelForest, apply, plan_edit, spec};
use crate::error::CliError;
use crate::machines::NodeMachine;
use crate::plan::{Operation, Plan};

const BALANCER: &str = "hetzner: { ipv4: true, load_balancer: true }";
const NAME: &str = "clients: { hostnames: [grove.example.org] }";
const PORT: &str = "ports: { hooks: { port: 8081, tls_port: 443, from: [any] } }";

fn forest_with_ipv4(size: usize) -> ModelForest {
    let mut forest =
        ModelForest::on(|server_type| NodeMachine::Cloud { server_type, has_ipv4: true }, &vec!["old"; size]);
    forest.document.spec.provider = Some(MachineProviderKind::Hetzner);
    forest
}

fn plan(forest: &ModelForest, keys: &[&str]) -> Result<Plan, CliError> {
    plan_edit(&forest.observe(), &apply(&keys.join("\n")))
}

#[test]
fn load_balancer_is_refused_where_it_would_expose_a_port_or_could_not_work() {
    let forest = forest_with_ipv4(3);
    let refusal = |forest: &ModelForest, keys: &[&str]| plan(forest, keys).unwrap_err().message;
    let restricted_port = PORT.replace("any", "192.0.2.0/24");
    let restricted_clients = "clients: { hostnames: [grove.example.org], from: [192.0.2.0/24] }";

    assert!(refusal(&forest, &[BALANCER, NAME, &restricted_port]).contains("ports.hooks.from"));
    assert!(refusal(&forest, &[BALANCER, restricted_clients]).contains("clients.from"));
    assert!(refusal(&forest, &[BALANCER, PORT]).contains("needs a DNS name"));
    assert!(refusal(&forest, &["hetzner: { load_balancer: true }", NAME]).contains("IPv4"));
    assert!(refusal(&ModelForest::of(3), &[BALANCER, NAME]).contains("cannot reach 3 nodes"));
}

#[test]
fn turning_the_load_balancer_off_needs_prune_and_warns_of_telegram() {
    let mut forest = forest_with_ipv4(3);
    forest.document.set_spec(spec(&[BALANCER, NAME, PORT].join("\n")));

    let plan = plan(&forest, &[NAME, PORT]).unwrap();

    assert_eq!(plan.summary.pruned_subjects(), ["hetzner.load_balancer"]);
    assert!(plan.summary.warnings.concat().contains("Telegram"), "{plan:?}");
    assert!(matches!(&plan.operations[..], [Operation::ApplySettings(settings)] if settings.changes_ports));
}

#[test]
fn plan_for_several_nodes_with_a_public_port_says_what_a_death_costs() {
    let notes = |size, keys: &[&str]| plan(&forest_with_ipv4(size), keys).unwrap().summary.notes.concat();

    assert!(notes(3, &[NAME, PORT]).contains("about 1 in 3 requests"));
    for notes in [notes(1, &[NAME, PORT]), notes(3, &[NAME]), notes(3, &[BALANCER, NAME, PORT])] {
        assert!(!notes.contains("if a node dies"), "{notes}");
    }
}
