//! The registry's WebDAV backend against real servers.

mod both_doors;
mod faults;
mod laptop;
mod refusals;
mod stopped;
