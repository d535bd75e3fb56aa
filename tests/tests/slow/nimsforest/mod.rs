//! Forests whose engine is the fake NimsForest.

mod changes;
mod chaos;
mod failover;
mod restarts;
mod servers;
mod takeover;
