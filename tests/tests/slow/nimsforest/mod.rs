//! Forests whose engine is the fake NimsForest.

mod changes;
mod chaos;
mod restarts;
mod servers;
