//! Tests of the planner, against a model of a forest.

mod admission;
mod interruptions;
mod model;
mod repairs;
mod specs;
