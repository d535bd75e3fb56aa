//! Clients that other people wrote connect with nothing but what `morpheus user add` prints.
//!
//! `make test-full FILTER=real_clients` installs them.

mod programs;
mod scenarios;
