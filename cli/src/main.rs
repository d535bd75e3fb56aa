//! The entry point of the `morpheus` binary. The implementation is in the library.

use std::process::ExitCode;

fn main() -> ExitCode {
    morpheus::main()
}
