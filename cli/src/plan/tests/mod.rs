//! Tests of the planner, against a model of a forest.

mod admission;
mod certificates;
mod load_balancer;
pub(crate) mod model;
pub(crate) mod repairs;
mod specs;
mod tunnel;
