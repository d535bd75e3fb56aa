//! Tests of the planner, against a model of a forest.

mod admission;
pub(crate) mod model;
pub(crate) mod repairs;
mod specs;
