//! The registry's WebDAV backend against real servers.

mod load;
mod servers;
