//! Backups of the streams of a forest.

pub mod data;
