//! morpheus against the fake Hetzner API, with Apache as the Storage Box and simulated machines behind the servers.

mod apply;
mod dns;
mod exposure;
mod first_run;
mod killed;
mod launch_options;
mod live_check;
mod logins;
mod repair;
mod round_trips;
mod server_settings;
mod setup;
mod shrink;
mod upgrade;
mod uploads;
