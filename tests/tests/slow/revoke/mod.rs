//! `morpheus auth revoke` against an attacker who has root on one node. The attacker only writes harmless marker
//! values, and uses that node's route key.

mod attacker;
mod local;
mod machines;
mod remote;
