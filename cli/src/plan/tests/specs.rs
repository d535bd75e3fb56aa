//! The plans that follow from a spec.

use forest_basics::binary::EngineKind;
use forest_basics::reason::Reason;
use forest_core::health::HealthCheckName;
use forest_core::spec::MachineProviderKind;

use super::model::{ModelForest, Power, apply, node, plan_edit, spec};
use crate::machines::NodeMachine;
use crate::plan::defaults::ForestDefaults;
use crate::plan::members::PruneOptions;
use crate::plan::settings::require_usable_user_names;
use crate::plan::summary::PlannedChange;
use crate::plan::{Operation, Plan, Target};
use crate::record::deployment;

fn plan(forest: &ModelForest, keys: &str) -> Result<Plan, Reason> {
    plan_edit(&forest.observe(), &apply(keys)).map_err(|error| error.reason)
}

/// Returns the stages of the plan in one line, with only the number of each node.
fn stages(forest: &ModelForest, keys: &str) -> String {
    let stages: Vec<String> = plan(forest, keys).unwrap().operations.iter().map(Operation::stage).collect();
    stages.join("; ").replace("grove-node-", "")
}

fn changes(before: &str, after: &str) -> Result<Vec<PlannedChange>, Reason> {
    let mut forest = ModelForest::of(1);
    forest.document.spec = spec(before);
    Ok(plan(&forest, after)?.summary.changes)
}

#[test]
fn spec_without_nodes_or_a_server_type_changes_no_node() {
    assert_eq!(stages(&ModelForest::on(NodeMachine::cloud, &["a", "b"]), ""), "");
    assert_eq!(stages(&ModelForest::on(NodeMachine::Ssh, &["a", "b"]), ""), "");
}

#[test]
fn change_of_ipv4_replaces_the_servers_as_a_new_type_does() {
    let forest = ModelForest::of(2);
    let replacement = stages(&forest, "hetzner: { server_type: new }");

    assert_eq!(stages(&forest, "hetzner: { ipv4: true }"), replacement);
    for keys in
        ["ipv4: false", "image: other", "network: apps", "server_type: new, server_type_fallback: [old]"]
    {
        let plan = plan(&forest, &format!("hetzner: {{ {keys} }}")).unwrap();
        assert!(plan.started_nodes().is_empty(), "{keys}");
    }
}

#[test]
fn omitted_server_settings_are_kept_but_a_named_type_has_only_the_fallbacks_of_its_file() {
    let stored =
        "hetzner: { server_type: old, server_type_fallback: [a], image: b, ipv4: false, locations: [c] }";
    let subjects = |keys| -> Vec<String> {
        changes(stored, keys).unwrap().into_iter().map(|change| change.subject).collect()
    };

    assert_eq!(subjects(""), [""; 0]);
    assert_eq!(subjects("hetzner: { server_type: old }"), ["hetzner.server_type_fallback"]);
}

#[test]
fn local_forest_refuses_a_limit_on_local_users_and_a_plan_shows_its_removal() {
    let limit = "clients: { local_users: [shop] }";
    assert_eq!(changes("provider: local", limit).unwrap_err(), Reason::LocalUsersUnenforced);
    assert_eq!(changes(limit, "").unwrap()[0].detail, "[shop] → (every user)");
}

#[test]
fn plan_refuses_a_tls_port_that_exposes_the_management_api_or_takes_a_port_of_nimsforest() {
    let mut forest = ModelForest::of(1);
    let keys = |port: u16, tls_port: u16| {
        format!("ports: {{ a: {{ port: {port}, tls_port: {tls_port}, from: [any] }} }}")
    };
    assert!(plan(&forest, &keys(8080, 443)).is_ok(), "nats-server has no such API");

    forest.document.spec.engine.kind = Some(EngineKind::Nimsforest);
    forest.document.env.insert("NIMSFOREST_API".to_owned(), "[::1]:9090".into());

    assert!(plan(&forest, &keys(8081, 443)).is_ok());
    for (port, tls_port) in [(8080, 443), (9090, 443), (9000, 9090), (9000, 8081)] {
        assert_eq!(plan(&forest, &keys(port, tls_port)).unwrap_err(), Reason::Usage, "{tls_port} to {port}");
    }
}

#[test]
fn protocols_need_a_user_but_host_names_do_not() {
    let notes = |keys| plan(&ModelForest::of(1), keys).unwrap().summary.notes;
    assert_eq!(notes("clients: { hostnames: [example.org] }"), [""; 0]);
    assert_eq!(notes("clients: { mqtt: true }"), ["clients.mqtt has no effect until the forest has a user"]);
}

#[test]
fn plan_says_that_subjects_in_one_direction_leave_none_in_the_other() {
    let mut forest = ModelForest::of(1);
    let summary =
        plan(&forest, "users: { a: { publish: [b] }, c: { publish: [b], consume: [A/c] } }").unwrap().summary;
    assert_eq!(summary.notes, ["users.a: without `subscribe`, it may subscribe only to its inbox"]);

    forest.document.spec = spec("users: { a: { unrestricted: true } }");
    let warnings = plan(&forest, "users: { a: { subscribe: [b] } }").unwrap().summary.warnings;
    assert!(
        warnings.concat().contains("users.a: it was unrestricted, but without `publish`"),
        "{warnings:?}"
    );
}

#[test]
fn only_an_existing_user_may_have_a_name_that_starts_with_a_dash() {
    let dashed = spec("users: { -shop: {} }");
    assert_eq!(require_usable_user_names(&spec(""), &dashed).unwrap_err().reason, Reason::Usage);
    assert_eq!(require_usable_user_names(&dashed, &dashed), Ok(()));
}

#[test]
fn plan_says_when_leaders_will_change() {
    for (nodes, keys, is_expected) in [
        (3, "jetstream: { sync: 2m }", true),
        (2, "nodes: 1", true),
        (1, "nodes: 3", true),
        (1, "jetstream: { sync: 2m }", false),
        (3, "clients: { hostnames: [example.org] }", false),
    ] {
        let text = plan(&ModelForest::of(nodes), keys).unwrap().summary.render("grove", false).to_string();
        assert_eq!(text.contains("leaders of streams and consumers will change"), is_expected, "{text}");
    }
}

#[test]
fn fewer_nodes_remove_unreachable_ones_and_then_the_newest() {
    assert_eq!(stages(&ModelForest::of(10).with_power(2, Power::Dead), "nodes: 8"), "removing 2, 10");
}

#[test]
fn machine_list_removes_or_replaces_exactly_the_nodes_that_it_omits() {
    let forest = ModelForest::on(NodeMachine::Ssh, &["a", "b,data_dir=/srv", "c"]);
    assert_eq!(stages(&forest, "machines: [c, b, a]"), "");
    assert_eq!(stages(&forest, "machines: [b, c]"), "removing 1");
    assert_eq!(
        plan(&forest, "machines: [a, c, d, e]").unwrap().summary.headline(),
        "add grove-node-4, add grove-node-5, replace grove-node-2"
    );
    assert_eq!(plan(&forest, "machines: [a, 'b,data_dir=/mnt', c]").unwrap_err(), Reason::NotSupported);
}

#[test]
fn forged_tombstone_changes_no_member_without_prune() {
    let mut forest = ModelForest::of(3);
    forest.departed.insert(node(1));
    let observed = forest.observe();
    let mut target = Target::new(&observed);
    target.match_members(&spec("nodes: 3"), PruneOptions::default(), &observed).unwrap();
    let plan = crate::plan::plan(&target, &observed).unwrap();
    assert_eq!(plan.operations, []);
    assert_eq!(plan.document, forest.document);
}

#[test]
fn protected_machine_refuses_only_the_plans_that_remove_it() {
    let mut forest = ModelForest::of(3);
    forest.node_mut(&node(2)).is_protected = true;
    assert_eq!(stages(&forest, "nodes: 2"), "removing 3");
    for keys in ["nodes: 1", "hetzner: { server_type: new }"] {
        assert_eq!(plan(&forest, keys).unwrap_err(), Reason::HetznerProtected);
    }
}

#[test]
fn removal_of_a_user_requires_prune_and_that_of_an_ordinary_setting_does_not() {
    let changes = changes("jetstream: { sync: 2m }\nusers: { old: {} }", "users: { new: {} }").unwrap();
    let lines: Vec<_> =
        changes.iter().map(|change| (change.subject.as_str(), change.requires_prune)).collect();
    assert_eq!(
        lines,
        [
            ("users.new", false),
            ("users.old", true),
            ("external listeners", false),
            ("jetstream.sync", false),
            ("engines", false)
        ]
    );
    assert_eq!(changes[3].detail, "2m → (default)");
}

#[test]
fn removal_of_a_protection_requires_prune_and_a_new_value_does_not() {
    let protected =
        "backup: { every: 6h, keep: 72, to: 's3://b/p', access_key_id: '${A}', secret_access_key: '${B}' }
clients: { local_users: [shop] }
notify: { url: 'https://example.org/a', heartbeat_url: 'https://example.org/b' }";
    let pruned = |after: &str| {
        let changes = changes(protected, after).unwrap().into_iter();
        Vec::from_iter(changes.filter(|change| change.requires_prune).map(|change| change.subject))
    };

    assert_eq!(
        pruned(""),
        [
            "backup.every",
            "backup.keep",
            "backup.to",
            "clients.local_users",
            "notify.heartbeat_url",
            "notify.url"
        ]
    );
    assert_eq!(pruned(&protected.replace("6h", "1d").replace("org/a", "org/c")), [""; 0]);
}

/// Returns the changes from the keys `before` to those `after` in a forest with the defaults of a remote one.
fn changes_with_defaults(before: &str, after: &str) -> Vec<String> {
    let mut forest = ModelForest::of(1);
    let defaults = ForestDefaults::for_new_forest(Some(MachineProviderKind::Hetzner));
    deployment::set(&mut forest.document, &defaults);
    forest.document.spec = spec(before);
    defaults.fill(&mut forest.document.spec);

    let describe = |change: PlannedChange| {
        let flag = if change.requires_prune { " (--prune)" } else { "" };
        format!("{}: {}{flag}", change.subject, change.detail)
    };
    let mut observed = forest.observe();
    let report = observed.nodes.get_mut(&node(1)).unwrap().report.as_mut().unwrap();
    report.checks[HealthCheckName::FirewallRules].observed_value = 1.into();
    plan_edit(&observed, &apply(after)).unwrap().summary.changes.into_iter().map(describe).collect()
}

#[test]
fn file_that_omits_the_defaults_keeps_them_and_one_key_turns_each_off() {
    assert_eq!(changes_with_defaults("", ""), [""; 0]);
    assert_eq!(
        changes_with_defaults("", "backup: { every: never }\nclients: { local_users: [any] }"),
        [
            "backup.every: 1d → never",
            "backup.keep: 7 → (default)",
            "clients.local_users: [] (only root, the engine and the operators) → [any]"
        ]
    );
}

#[test]
fn own_protection_returns_to_the_default_or_is_turned_off_only_with_prune() {
    assert_eq!(
        changes_with_defaults("backup: { every: 6h, keep: 9 }\nclients: { local_users: [shop] }", ""),
        [
            "backup.every: 6h → 1d (--prune)",
            "backup.keep: 9 → 7 (--prune)",
            "clients.local_users: [shop] → [] (only root, the engine and the operators) (--prune)"
        ]
    );
    let daily = "backup: { every: 1d }";
    assert_eq!(changes_with_defaults(daily, ""), ["backup.keep: (default) → 7 (--prune)"]);
    assert_eq!(
        changes_with_defaults(daily, "backup: { every: never }"),
        ["backup.every: 1d → never (--prune)"]
    );
    assert_eq!(changes_with_defaults("backup: { every: 6h }", daily), ["backup.every: 6h → 1d"]);
}

#[test]
fn forest_without_defaults_gets_none_and_never_stores_any_as_a_user() {
    assert_eq!(changes("", "clients: { local_users: [any] }").unwrap(), []);
}

#[test]
fn plan_says_that_removing_the_schedule_stops_backups() {
    assert_eq!(
        changes("backup: { every: 6h }", "users: {}").unwrap()[0].detail,
        "6h → (no scheduled backups)"
    );
}

#[test]
fn nimsforest_forest_refuses_another_engine() {
    let result = changes("engine: { kind: nimsforest }", "engine: { kind: nats-server }");
    assert_eq!(result, Err(Reason::NotSupported));
}

#[test]
fn forest_in_the_global_account_takes_streams_but_no_account() {
    let mut observed = ModelForest::of(3).observe();
    observed.uses_global_account = true;
    let declare = |keys| {
        let mut target = Target::new(&observed);
        target.set_settings(spec(keys), None, &observed)?;
        target.apply_declarations(&observed, false)
    };
    assert_eq!(declare("streams: { ORDERS: {} }"), Ok(()));
    for keys in ["accounts: { staging: {} }", "limits: { max_streams: 5 }"] {
        assert!(declare(keys).unwrap_err().message.contains("$G"), "{keys}");
    }
}

#[test]
fn stream_with_subjects_and_sources_needs_a_duplicate_window_unless_the_forest_has_it_already() {
    const MIXED: &str = "subjects: [a], sources: [{ name: B }]";
    let count_warnings = |before: &str, after: &str| {
        let [before, after] = [before, after].map(|keys| spec(&format!("streams: {{ A: {{ {keys} }} }}")));
        let mut observed = ModelForest::of(1).observe();
        observed.document.spec = before;
        let mut target = Target::new(&observed);
        target.document.spec = after;
        target.apply_declarations(&observed, false).map_err(|error| error.reason)?;
        Ok(target.summary.warnings.len())
    };

    assert_eq!(count_warnings("", MIXED), Err(Reason::DeclarationRefused));
    assert_eq!(count_warnings("", &format!("{MIXED}, duplicate_window: 2m")), Ok(0));
    assert_eq!(count_warnings("", "sources: [{ name: B }]"), Ok(0));
    assert_eq!(count_warnings(MIXED, MIXED), Ok(1));
}
