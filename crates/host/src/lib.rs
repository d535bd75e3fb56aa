//! The Linux machine that forest-agent runs on: its mounts, files, processes and network.
//!
//! - [`share`] mounts a CIFS share. It never mounts over an existing mount or blocks an async thread.
//! - [`atomic_file`] replaces a file so that a kill or a power cut leaves either the old one or the new one.
//! - [`supervisor`] keeps child processes running, and adopts those of a previous agent with the same [`instance_id`].
//! - [`engine_dir`] is the only way to access a directory that the [`service_user`] can write.
//! - [`network`] selects the machine's address, and keeps it for as long as it exists.
//! - [`signals`], [`file_events`] and [`aligned_timer`] wake the agent up.
//!
//! This crate provides mechanisms, and the agent decides when to use them. It must not know agent.yaml, the registry, the
//! signed document, the NATS protocol or the wording of a server's log. Callers pass in paths, commands and limits as
//! values. Of the workspace's crates, it depends only on forest-basics and forest-shared-file.

pub mod aligned_timer;
pub mod atomic_file;
pub mod engine_dir;
pub mod file_events;
pub mod instance_id;
pub mod load_average;
pub mod log_repeats;
pub mod network;
pub mod own_thread;
pub mod service_user;
pub mod share;
pub mod signals;
pub mod supervisor;
