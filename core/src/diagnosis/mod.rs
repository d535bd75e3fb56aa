//! Turns the desired and the observed state of a forest into a list of problems. The module is pure.

mod remedy;
mod streams;

pub use remedy::{Remedy, RemedyAction, RemedyCommand};
