//! The plans that concern the tunnel for NimsForest's routes.

use forest_basics::binary::EngineKind;
use forest_basics::error::ReportedError;
use forest_basics::reason::Reason;
use forest_core::health::{TunnelReport, TunnelState};

use super::model::{ModelForest, apply, plan_edit};
use crate::observe::state::ObservedForest;
use crate::plan::steps::ExecutionStep;
use crate::plan::{Operation, Target, plan};

fn with_tunnel(mut observed: ObservedForest, error: Option<&str>) -> ObservedForest {
    observed.document.spec.engine.kind = Some(EngineKind::Nimsforest);
    let error = error.map(|message| ReportedError::new(Reason::TunnelUnavailable, message));
    for report in observed.nodes.values_mut().filter_map(|node| node.report.as_mut()) {
        report.engine.kind = "nimsforest".to_owned();
        report.tunnel = Some(TunnelReport {
            state: TunnelState::Preparing,
            port: 6222,
            connected: Vec::new(),
            error: error.clone(),
        });
    }
    observed
}

#[test]
fn repair_ends_with_the_switch_to_the_tunnel_unless_a_machine_cannot_run_it() {
    for (error, is_switched) in [(None, true), (Some("no module"), false)] {
        let observed = with_tunnel(ModelForest::of(3).inspect(), error);
        let plan = plan(&Target::new(&observed), &observed).unwrap();
        let last = plan.steps(&observed.document).pop();
        assert_eq!(last == Some(ExecutionStep::Run(&Operation::EncryptRoutes)), is_switched);
    }
}

#[test]
fn single_node_that_cannot_run_the_tunnel_grows_only_without_it() {
    let mut observed = with_tunnel(ModelForest::of(1).observe(), Some("no module"));
    observed.document.requires_tunnel = true;

    let refusal = plan_edit(&observed, &apply("nodes: 3")).unwrap_err();
    let declined =
        plan_edit(&observed, &apply("nodes: 3\nengine: { kind: nimsforest, encrypt_routes: false }"));

    assert_eq!(refusal.reason, Reason::TunnelUnavailable);
    assert!(!declined.unwrap().document.requires_tunnel);
}
