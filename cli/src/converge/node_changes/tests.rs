use proptest::prelude::*;

use super::*;

fn node(number: usize) -> NodeId {
    format!("grove-node-{number}").parse().unwrap()
}

fn forest(machine: fn(String) -> NodeMachine, names: &[&str]) -> ObservedNodes {
    let members: Vec<NodeId> = (1..=names.len()).map(node).collect();
    let machines =
        members.iter().cloned().zip(names.iter().map(|name| machine((*name).to_owned()))).collect();
    ObservedNodes { members, machines, ..ObservedNodes::default() }
}

fn plan(keys: &str, observed: &ObservedNodes) -> Result<NodeChanges, CliError> {
    NodeChanges::plan(&ForestSpec::parse(&format!("name: grove\n{keys}")).unwrap(), observed)
}

#[test]
fn spec_without_nodes_or_a_server_type_changes_no_node() {
    assert_eq!(plan("", &forest(NodeMachine::Cloud, &["a", "b"])), Ok(NodeChanges::default()));
    assert_eq!(plan("", &forest(NodeMachine::Ssh, &["a", "b"])), Ok(NodeChanges::default()));
}

#[test]
fn fewer_nodes_remove_unreachable_ones_and_then_the_newest() {
    let observed = ObservedNodes { unreachable: vec![node(2)], ..forest(NodeMachine::Cloud, &["a"; 10]) };
    assert_eq!(plan("nodes: 8", &observed).unwrap().remove, [node(2), node(10)]);
}

#[test]
fn machine_list_removes_or_replaces_exactly_the_nodes_that_it_omits() {
    let observed = forest(NodeMachine::Ssh, &["a", "b,data_dir=/srv", "c"]);
    assert_eq!(plan("machines: [c, b, a]", &observed), Ok(NodeChanges::default()));
    assert_eq!(plan("machines: [b, c]", &observed).unwrap().remove, [node(1)]);
    let replace = vec![NodeReplacement { old: node(2), successor: None }];
    assert_eq!(
        plan("machines: [a, c, d, e]", &observed),
        Ok(NodeChanges { replace, remove: Vec::new(), add: 1 })
    );
    assert_eq!(
        plan("machines: [a, 'b,data_dir=/mnt', c]", &observed).unwrap_err().reason,
        Reason::NotSupported
    );
}

#[test]
fn forged_successor_causes_no_replacement() {
    let successors = BTreeMap::from([(node(1), node(2))]);
    let observed = ObservedNodes { successors, ..forest(NodeMachine::Cloud, &["a"; 3]) };
    assert_eq!(plan("nodes: 3\nhetzner: { server_type: a }", &observed), Ok(NodeChanges::default()));
}

/// Makes the smallest part of `changes` after which a command can be interrupted. A new node is called `unused`.
fn advance(forest: &mut ObservedNodes, changes: &NodeChanges, unused: NodeId) {
    if let Some(pending) = forest.pending.pop() {
        forest.machines.insert(pending, NodeMachine::Cloud("new".to_owned()));
        return;
    }
    match (changes.replace.first(), changes.remove.first()) {
        (Some(NodeReplacement { old, successor: Some(_) }), _) if forest.members.contains(old) => {
            forest.members.retain(|member| member != old);
        }
        (Some(NodeReplacement { old, successor: Some(_) }), _) | (None, Some(old)) => {
            forest.members.retain(|member| member != old);
            forest.machines.remove(old);
        }
        (replacement, _) => {
            forest
                .successors
                .extend(replacement.map(|replacement| (replacement.old.clone(), unused.clone())));
            forest.members.push(unused.clone());
            forest.pending.push(unused);
        }
    }
}

proptest! {
    #[test]
    fn apply_that_is_interrupted_at_every_point_converges_without_needless_servers(
        types in prop::collection::vec(prop::sample::select(vec!["old", "new"]), 1..6),
        count in 1..6_usize,
    ) {
        let keys = format!("nodes: {count}\nhetzner: {{ server_type: new }}");
        let mut observed = forest(NodeMachine::Cloud, &types);
        let mut created = 0;
        for unused in (10..50).map(node) {
            let changes = plan(&keys, &observed).unwrap();
            if changes == NodeChanges::default() {
                break;
            }
            prop_assert!(changes.remove.is_empty() || count < types.len(), "resuming must not need --prune");
            advance(&mut observed, &changes, unused);
            created += observed.pending.len();
            prop_assert!((count.min(types.len())..=count.max(types.len()) + 1).contains(&observed.members.len()));
        }
        let machines: Vec<_> = observed.machines.into_values().collect();
        prop_assert_eq!(machines, vec![NodeMachine::Cloud("new".to_owned()); count]);
        prop_assert_eq!(created, count.saturating_sub(types.iter().filter(|name| **name == "new").count()));
    }
}
