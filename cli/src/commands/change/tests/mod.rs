//! Tests of whole commands, against a simulated forest.

mod interruptions;
mod simulation;
