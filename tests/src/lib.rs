//! The test kit: agents with everything they need in a directory of their own, real nats-servers, a file system
//! that hangs, a stand-in for NimsForest, and a fake of Hetzner Cloud
//! with simulated machines behind it. Whatever a test starts ends with the test.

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
