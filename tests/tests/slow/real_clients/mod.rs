//! Clients that other people wrote connect with nothing but what `morpheus user` prints.
//!
//! `make test-full FILTER=real_clients` installs them.

mod application;
mod documentation;
mod presets;
mod programs;
mod scenarios;
mod telegram_bot;
