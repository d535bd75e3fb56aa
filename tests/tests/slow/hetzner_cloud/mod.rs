//! morpheus against the fake Hetzner API, with Apache as the Storage Box and simulated machines behind the servers.

mod gifts;
mod killed;
mod repair;
mod rotation;
mod set_up;
mod shrink;
mod upgrade;
