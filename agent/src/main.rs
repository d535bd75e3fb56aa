//! Entry point of forest-agent. All logic is in the library crate.

use std::process::ExitCode;

use forest_agent::Environment;

fn main() -> ExitCode {
    forest_agent::main(&Environment::of_process())
}
