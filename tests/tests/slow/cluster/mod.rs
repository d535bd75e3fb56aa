//! Forests of several agents, driven without morpheus.

mod chaos;
mod copied;
mod disks;
mod faults;
mod founding;
mod growth;
mod leave;
mod lost_store;
mod renewal;
mod take_over;
