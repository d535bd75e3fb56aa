//! The entry point of the `morpheus` binary. The implementation is in the library.

use std::process::ExitCode;

fn main() -> ExitCode {
    forest_basics::build::record_commit(forest_commit::hash_and_date!());
    morpheus::main()
}
