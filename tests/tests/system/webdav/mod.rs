//! The registry's WebDAV backend against real servers.

mod both_backends;
mod cli;
mod faults;
mod refusals;
mod stopped;
