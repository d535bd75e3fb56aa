//! Forests of several agents, driven without morpheus.

mod store_import;
