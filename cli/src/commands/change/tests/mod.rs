//! Tests of whole commands, against a simulated forest.

mod certificates;
mod deaths;
mod interruptions;
mod logins;
mod majority;
mod new_operator;
mod refused_orders;
mod simulation;
mod ssh_keys;
