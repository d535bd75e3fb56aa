//! Runs the parsers of untrusted input on the corpus of `make fuzz` and on inputs built to expand. They must not panic,
//! hang or use more than 64 MB.
//!
//! This is the only test in its binary, because it measures the memory of the process.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use forest_basics::testing::sampling;

#[path = "../../fuzz/readers.rs"]
mod readers;

const MAX_MEMORY_BYTES: u64 = 64 << 20;
/// The time limit for parsing one fuzz input, sized for a debug build on a busy machine. A few milliseconds are
/// typical.
const PARSE_TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn every_parser_stays_within_time_and_memory_limits_on_the_fuzz_corpus_and_expansion_bombs() {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/corpus");
    let bombs = expanding_inputs();
    for (name, parse) in readers::TARGETS {
        let files = fs::read_dir(corpus.join(name)).unwrap().map(|entry| entry.unwrap().path());
        let seeds: Vec<_> = files.map(|path| (path.display().to_string(), fs::read(path).unwrap())).collect();
        assert!(!seeds.is_empty(), "parser {name} has no corpus");
        for (input_name, bytes) in seeds.iter().chain(sampling::one_in(8, &bombs)) {
            let memory_before = memory_stat("VmRSS:");
            let start = Instant::now();
            // Reset the peak memory counter to the current usage.
            fs::write("/proc/self/clear_refs", "5").unwrap();
            parse(bytes);
            let memory_used = memory_stat("VmHWM:").saturating_sub(memory_before);
            let elapsed = start.elapsed();
            assert!(
                memory_used <= MAX_MEMORY_BYTES,
                "parser {name} used {} MiB for input {input_name}",
                memory_used >> 20
            );
            assert!(elapsed <= PARSE_TIMEOUT, "parser {name} took {elapsed:?} for input {input_name}");
        }
    }
}

/// Returns inputs as large as the file size limits allow, which a parser might expand a hundredfold.
fn expanding_inputs() -> Vec<(String, Vec<u8>)> {
    let json_limit = 2 << 20;
    let yaml_limit = 1 << 20;
    let mut inputs = Vec::new();
    for (prefix, part, suffix, size) in [
        ("{\"nodes\":{\"grove\":[", "{\"id\":\"\"},", "{\"id\":\"\"}]}}", json_limit),
        ("{\"nodes\":{},\"x\":[", "1,", "1]}", json_limit),
        ("{\"nodes\":{},\"x\":[", "{\"a\":1},", "1]}", json_limit),
        ("{\"nodes\":{},\"x\":[", "[[[1]]],", "1]}", json_limit),
        ("{\"nodes\":{},\"x\":\"", "\\u0000", "\"}", json_limit),
        ("{\"founder\":1,\"x\":", "[", "", json_limit),
        ("{\"x\":", "1", "}", json_limit),
        ("", "{\"a\":", "", json_limit),
        ("machine: [", "a,", "]", yaml_limit),
        ("machine:\n", "- a\n", "", yaml_limit),
        ("", "- ", "", yaml_limit),
        ("", "[", "", yaml_limit),
        ("", "a: {", "", yaml_limit),
        ("", "? ", "", yaml_limit),
        ("a: \"", "\\x41", "\"", yaml_limit),
        ("a: |\n", " a\n", "", yaml_limit),
        ("a: &a [a]\nb: [", "*a,", "]", yaml_limit),
        ("", "# a\n", "", yaml_limit),
        (
            "<multistatus xmlns=\"DAV:\">",
            "<response><href>/a%20b/x</href></response>",
            "</multistatus>",
            json_limit,
        ),
        (
            "<multistatus xmlns=\"DAV:\"><response><href>",
            "/a",
            "</href></response></multistatus>",
            json_limit,
        ),
        ("<multistatus xmlns=\"DAV:\">", "<a>", "", json_limit),
        ("<multistatus xmlns=\"DAV:\">", "<a xmlns:b=\"c\">", "", json_limit),
    ] {
        let count = (size - prefix.len() - suffix.len()) / part.len();
        let text = [prefix, &part.repeat(count), suffix].concat();
        inputs.push((format!("{prefix}{part}…{suffix}"), text.into_bytes()));
    }
    inputs
}

/// Returns a memory statistic of this process, in bytes.
fn memory_stat(key: &str) -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(key)).unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
}
