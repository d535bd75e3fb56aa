//! Forests of several agents, driven without morpheus.

mod admission;
mod bootstrap;
mod cert_renewal;
mod cloned_vm;
mod disks;
mod faults;
mod leave;
mod lost_store;
mod mixed_versions;
