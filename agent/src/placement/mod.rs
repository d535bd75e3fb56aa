//! Decides where the leaders and the replicas of streams belong.

pub mod stream_status;
