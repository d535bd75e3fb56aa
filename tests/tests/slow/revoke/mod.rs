//! `morpheus revoke` against an attacker who has root on one node. The attacker only writes harmless marker values, and
//! uses the credentials that every node has.

mod attacker;
mod local;
mod remote;
