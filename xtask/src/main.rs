//! The entry point of `cargo xtask`. The tasks are in the library.

fn main() -> std::process::ExitCode {
    forest_basics::build::record_commit(forest_commit::hash_and_date!());
    xtask::exit_code(xtask::run())
}
