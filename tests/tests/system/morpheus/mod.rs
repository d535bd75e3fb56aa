//! morpheus with real agents and real nats-servers.

mod change;
mod launch_options;
