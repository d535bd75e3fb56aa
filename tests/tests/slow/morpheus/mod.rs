//! morpheus with real agents and real nats-servers.

mod accounts;
mod admission;
mod apply;
mod backup_data;
mod binary_cache;
mod data_safety;
mod evacuation;
mod every_object;
mod external_clients;
mod logins;
mod operator;
mod quiet;
mod registry;
mod replace;
mod restart;
mod rotation;
mod route_pooling;
mod route_tls;
mod scenarios;
mod server_options;
mod stalled_sources;
mod stop;
mod streams;
mod tty;
mod verify;
mod versions;
