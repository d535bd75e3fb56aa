//! morpheus with real agents and real nats-servers.

mod copies;
mod interrupted;
mod person;
mod registry;
mod rotation;
mod scenarios;
mod versions;
mod wire;
