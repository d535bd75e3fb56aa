//! Entry point of forest-agent. All logic is in the library crate.

use std::process::ExitCode;

use forest_agent::ProcessEnv;

/// A burst of connections takes hundreds of megabytes. The allocators of the C libraries keep them for as long as a single
/// later block is in use, whereas mimalloc returns each free page.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Lets morpheus warn before it uploads a development build.
#[cfg(unoptimized)]
#[used]
static BUILD_PROFILE: &str = forest_basics::build::UNOPTIMIZED_AGENT_MARKER;

fn main() -> ExitCode {
    forest_basics::build::record_commit(forest_commit::hash_and_date!());
    forest_agent::main(&ProcessEnv::from_process())
}
