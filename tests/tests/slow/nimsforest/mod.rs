//! Forests whose engine is the fake NimsForest.

mod changes;
mod chaos;
mod failover;
mod leader_failure;
mod restarts;
mod servers;
