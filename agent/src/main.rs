//! Entry point of forest-agent. All logic is in the library crate.

use std::process::ExitCode;

use forest_agent::ProcessEnv;

fn main() -> ExitCode {
    forest_core::build::record_commit(forest_commit::hash_and_date!());
    forest_agent::main(&ProcessEnv::from_process())
}
