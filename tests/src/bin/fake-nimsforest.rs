//! A fake NimsForest binary for tests. See [`forest_tests::fake_nimsforest`].

use std::process::ExitCode;

fn main() -> ExitCode {
    let args: Vec<_> = std::env::args_os().skip(1).collect();
    forest_tests::fake_nimsforest::main(&args)
}
