//! The registry's WebDAV backend against real servers.

mod faults;
mod servers;
