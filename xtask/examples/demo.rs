//! `make demo`. It is an example so that Cargo selects the same features of all dependencies as for the tests.

fn main() -> std::process::ExitCode {
    xtask::exit_code(xtask::demo::run())
}
