//! morpheus with real agents and real nats-servers.

mod change;
mod doctor;
mod gifts;
mod lifecycle;
mod unsupported;
mod users;
