//! Integration tests of the agent's modules with real files, in one binary.

// `cfg(test)` lets the helpers in these modules use `unwrap`, as tests may.
#[cfg(test)]
mod config;
