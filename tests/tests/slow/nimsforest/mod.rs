//! Forests whose engine is the fake NimsForest, or the binary that `FOREST_TEST_NIMSFOREST` names.

mod changes;
mod commands;
mod conformance;
mod failover;
mod healing;
mod health;
mod kills;
mod leader_failure;
mod output_leaders;
mod panics;
mod payments;
mod ports;
mod routes;
mod servers;
mod silent_host;
mod stalls;
mod store_sync;
mod webhooks;
