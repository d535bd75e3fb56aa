//! Entry point of forest-agent. All logic is in the library crate.

use std::process::ExitCode;

use forest_agent::ProcessEnv;

/// The `malloc` that zig links into released binaries rounds every size up to a power of two, keeps separate free lists
/// for each CPU and never merges free blocks. dlmalloc has one compact heap, which suits a daemon with one busy thread.
#[cfg(target_env = "musl")]
#[global_allocator]
static ALLOCATOR: dlmalloc::GlobalDlmalloc = dlmalloc::GlobalDlmalloc;

/// Lets morpheus warn before it uploads a development build.
#[cfg(unoptimized)]
#[used]
static BUILD_PROFILE: &str = forest_basics::build::UNOPTIMIZED_AGENT_MARKER;

fn main() -> ExitCode {
    forest_basics::build::record_commit(forest_commit::hash_and_date!());
    forest_agent::main(&ProcessEnv::from_process())
}
