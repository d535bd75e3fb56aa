//! Integration tests with real processes and files, in one binary.

// `cfg(test)` lets the helpers in these modules use `unwrap`, as tests may.
#[cfg(test)]
mod supervisor;
