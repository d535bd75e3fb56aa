//! morpheus with real agents and real nats-servers.

mod accounts;
mod apply;
mod backlogs;
mod backup;
mod declarations;
mod doctor;
mod failed_jobs;
mod hand_made;
mod lifecycle;
mod monitoring;
mod operator;
mod quiet;
mod sealed_share;
mod server_options;
mod streams;
mod unconfirmed_spec;
mod unreadable_share;
mod unsupported;
mod users;
