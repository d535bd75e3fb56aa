//! What NATS servers are asked and told: at their monitoring port ([`monitor`]), as their system account ([`sys`]), and as a
//! client of JetStream ([`api`], [`client`]). Which servers those are is not known here.

pub mod api;
pub mod client;
mod hedge;
pub mod holdings;
pub mod monitor;
pub mod removal;
pub mod signs;
pub mod strays;
pub mod streams;
pub mod sys;
pub mod untagged;
pub mod version;
