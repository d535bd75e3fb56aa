//! The test kit: agents that run in their own directories, real nats-servers, a file system that can hang, a fake
//! NimsForest, and a fake Hetzner Cloud with simulated machines. Everything that a test starts is stopped when the test
//! ends.

pub mod apache;
pub mod bounded;
pub mod capture;
pub mod client;
pub mod cloud;
pub mod crowd;
pub mod dav_servers;
pub mod disk;
pub mod flood;
pub mod hangfs;
pub mod hetzner;
pub mod http;
pub mod lab;
pub mod logs;
pub mod nats;
pub mod nimsforest;
pub mod node;
pub mod owned;
pub mod ports;
pub mod process;
pub mod programs;
pub mod readers;
pub mod route;
pub mod running;
pub mod screen;
pub mod ssh;
pub mod stand_in;
pub mod stored;
pub mod terminal;
pub mod traces;
pub mod volume;
pub mod wait;
