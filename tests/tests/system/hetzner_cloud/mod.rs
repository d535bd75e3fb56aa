//! morpheus against the fake Hetzner API, with Apache as the Storage Box and simulated machines behind the servers.

mod commands;
mod compromised;
mod download;
mod faults;
mod forest;
mod operators;
mod ssh_keys;
