//! Takes the steps of a journey, or one of them alone.

use std::time::Instant;

use super::agreement::Journey;
use super::forest::JourneyForest;

/// The variable that names the only step to take.
const STEP_VARIABLE: &str = "FOREST_STEP";

/// The `make` target that runs a journey: `test`, `test-system` or `test-slow`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TestTier {
    Default,
    System,
    Slow,
}

/// One command or fault, with the assertions that only it needs.
pub(super) struct JourneyStep {
    pub(super) name: &'static str,
    /// The number of nodes that the forest has before the step.
    pub(super) nodes: usize,
    pub(super) run: fn(&mut Journey),
}

/// Plants `forest`, and takes the `steps`. The probe and `doctor` must agree after each.
pub(super) fn run(forest: JourneyForest, tier: TestTier, steps: &[JourneyStep]) {
    let steps = select(steps);
    let mut journey = Journey::plant(forest, steps[0].nodes);
    journey.assert_agreement();
    for step in steps {
        println!("{} step {}", jiff::Timestamp::now(), step.name);
        let started_at = Instant::now();
        assert_eq!(journey.forest.nodes().len(), step.nodes, "the size of the forest before {}", step.name);
        (step.run)(&mut journey);
        journey.assert_agreement();
        println!("step {} passed in {} s", step.name, started_at.elapsed().as_secs());
        journey.forest.switch_device();
    }
    // This wait takes up to half a minute, which is too long for `make test`.
    if tier != TestTier::Default {
        journey.assert_no_late_alarm();
    }
}

fn select(steps: &[JourneyStep]) -> &[JourneyStep] {
    let Ok(name) = std::env::var(STEP_VARIABLE) else { return steps };
    let Some(step) = steps.iter().find(|step| step.name == name) else {
        let names: Vec<_> = steps.iter().map(|step| step.name).collect();
        panic!("{STEP_VARIABLE} names {name}, but the steps of this journey are {}", names.join(", "));
    };
    std::slice::from_ref(step)
}
