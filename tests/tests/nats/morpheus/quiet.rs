//! The output and the events of a healthy plant.

use std::time::Instant;

use crate::common::cli_host::{LocalForestCliFixture, numbered_node_ids};
use crate::common::quiet::{events_without_problems, plant_quietly};

#[test]
#[ignore = "slow: make test-slow"]
fn healthy_plant_of_three_nodes_prints_few_lines_and_records_no_problem() {
    let cli = LocalForestCliFixture::new();
    let planted_at = Instant::now();

    let lines = plant_quietly(&cli);
    let events = events_without_problems(&cli, planted_at);

    // Six of the lines are the plan.
    assert!(lines.len() <= 26, "{lines:#?}");
    assert!(events.len() <= 20, "{events:#?}");
    let phases = ["starting", "joining the cluster", "ready"];
    for node in numbered_node_ids("grove", 1..=3) {
        let position = |line: &String| phases.iter().position(|phase| *line == format!("{node}  {phase}"));
        let positions: Vec<usize> = lines.iter().filter_map(position).collect();
        assert!(positions.is_sorted() && positions.last() == Some(&2), "{lines:#?}");
        assert!(
            events.iter().any(|event| event["node_id"] == node && event["step"] == "agent"),
            "{events:#?}"
        );
    }
}
