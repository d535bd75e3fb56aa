//! Integration tests of the registry: its file format, its changes, and the update algorithm under faults, crashes,
//! interleavings and contention.
//!
//! Tests written against [`fixture::RegistryFixture`] work with any backend.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod contention;
mod corruption;
mod every_call;
mod faults;
mod faulty;
mod fixture;
mod instance;
mod interleaving;
mod killed;
mod registration;
mod statements;
mod text;
