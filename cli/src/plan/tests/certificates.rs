//! The plans of a forest with automatic certificates.

use forest_basics::binary::EngineKind;
use forest_basics::reason::Reason;
use forest_basics::yaml::to_yaml;
use forest_core::spec::{ForestSpec, MAX_ACME_NODES, MachineProviderKind};

use super::model::{ModelForest, apply, node, plan_edit, spec};
use crate::observe::state::ObservedForest;
use crate::plan::steps::ExecutionStep;
use crate::plan::{Operation, Plan, SettingsChange, Target};

const AUTO: &str = "ports: { hooks: { port: 8081, tls_port: 443, from: [any], certificate: auto } }";
const OTHER_CA: &str = "acme:
  directory: https://ca.example.org/dir
  roots: |
    -----BEGIN CERTIFICATE-----
    c2VjcmV0
    -----END CERTIFICATE-----
";

fn plan(forest: &ModelForest, keys: &str) -> Result<Plan, Reason> {
    plan_edit(&forest.observe(), &apply(keys)).map_err(|error| error.reason)
}

fn forest_with_auto(size: usize) -> ModelForest {
    let mut forest = ModelForest::of(size);
    forest.document.set_spec(spec(AUTO));
    forest
}

#[test]
fn first_plan_names_the_terms_and_opens_port_80_before_the_nodes_order() {
    let forest = ModelForest::of(1);

    let plan = plan(&forest, AUTO).unwrap();

    let notes = plan.summary.notes.join("\n");
    assert!(
        notes.contains("https://letsencrypt.org/repository/") && notes.contains("port 80 opens"),
        "{notes}"
    );
    assert!(!notes.contains("own CA"), "{notes}");
    assert_eq!(
        plan.steps(&forest.document)[1..3],
        [ExecutionStep::PrepareValidation, ExecutionStep::SignTarget]
    );
}

#[test]
fn plan_that_requests_certificates_names_the_records_that_the_operator_must_create() {
    let keys = format!("{AUTO}\nclients: {{ hostnames: [a.example.org, b.example.net, 8.8.8.8] }}");
    let notes_for = |forest: &ModelForest| {
        let mut plan = plan(forest, &keys).unwrap();
        plan.describe_unmanaged_names(&forest.document, &["a.example.org".to_owned()]);
        plan.summary.notes.join("\n")
    };
    let mut forest = ModelForest::of(1);

    let notes = notes_for(&forest);
    assert!(notes.contains("does not maintain the DNS records of b.example.net;"), "{notes}");

    forest.document.set_spec(spec(&keys));
    assert_eq!(notes_for(&forest), "");
}

#[test]
fn repeated_plan_changes_nothing_and_keeps_the_account_key() {
    let forest = forest_with_auto(1);

    let plan = plan(&forest, AUTO).unwrap();

    assert!(plan.summary.changes.is_empty() && plan.summary.notes.is_empty());
    assert_eq!(plan.document, forest.document);
}

#[test]
fn other_ca_is_a_change_of_the_settings_that_does_not_print_its_roots() {
    let forest = forest_with_auto(1);

    let plan = plan(&forest, &format!("{AUTO}\n{OTHER_CA}")).unwrap();

    let text = plan.summary.render("grove", false).to_string();
    assert!(text.contains("1 certificate (digest") && !text.contains("BEGIN"), "{text}");
    assert!(plan.summary.notes[0].contains("that CA's terms"), "{text}");
    let settings = SettingsChange { changes_ports: true, ..SettingsChange::default() };
    assert_eq!(plan.operations, [Operation::ApplySettings(settings)]);
    assert!(plan.requests_certificates(&forest.document));
}

#[test]
fn exported_spec_keeps_the_ca_and_its_roots() {
    let spec = spec(&format!("{AUTO}\n{OTHER_CA}"));

    assert_eq!(ForestSpec::parse(&to_yaml(&spec).unwrap()).unwrap(), spec);
}

#[test]
fn local_forest_is_refused() {
    let mut forest = ModelForest::of(1);
    forest.document.spec.provider = Some(MachineProviderKind::Local);

    assert_eq!(plan(&forest, AUTO).unwrap_err(), Reason::NotSupported);
}

#[test]
fn nimsforest_on_port_80_is_refused() {
    for variable in ["NIMSFOREST_API", "NIMSFOREST_WEBHOOK_ADDR"] {
        let mut forest = ModelForest::of(1);
        forest.document.spec.engine.kind = Some(EngineKind::Nimsforest);
        forest.document.env.insert(variable.to_owned(), "[::]:80".into());

        assert_eq!(plan(&forest, AUTO).unwrap_err(), Reason::Usage, "{variable}");
    }
}

#[test]
fn largest_forest_can_replace_a_node_but_not_grow() {
    let observed = forest_with_auto(MAX_ACME_NODES).observe();
    let grow = |target: &mut Target, _: &ObservedForest| target.add_members(1);
    let replace = |target: &mut Target, observed: &ObservedForest| target.replace_member(&node(1), observed);

    assert_eq!(plan_edit(&observed, &grow).unwrap_err().reason, Reason::NotSupported);
    assert!(plan_edit(&observed, &replace).is_ok());
}
