//! The test kit: agents that run in their own directories, real nats-servers, a file system that can hang, a fake
//! NimsForest, and a fake Hetzner Cloud with simulated machines. Everything that a test starts is stopped when the test
//! ends.

pub mod apache;
pub mod application_probe;
pub mod capture;
pub mod child_guard;
pub mod client;
pub mod cloud;
pub mod command;
pub mod concurrent_register;
pub mod dav_servers;
pub mod disk;
pub mod executables;
pub mod fake_clock;
pub mod fake_hetzner;
pub mod fake_nimsforest;
pub mod flood;
pub mod hangfs;
pub mod http;
pub mod jetstream_fixture;
pub mod logs;
pub mod loop_disk;
pub mod nats;
pub mod netns;
pub mod nimsforest;
pub mod node;
pub mod permissions;
pub mod plain_snapshot;
pub mod ports;
pub mod process;
pub mod readers;
pub mod release;
pub mod rogue_server;
pub mod s3_server;
pub mod screen;
pub mod secret_scan;
pub mod signed;
pub mod silent_machine;
pub mod ssh;
pub mod statements;
pub mod stolen_server;
pub mod stream_contents;
pub mod terminal;
pub mod volume;
pub mod wait;
pub mod webhook;
