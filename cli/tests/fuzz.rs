//! Runs the parsers of untrusted input on the corpus of `make fuzz` and on inputs built to expand. They must not panic,
//! hang or use more than 64 MB.
//!
//! This is the only test in its binary, because it measures the memory of the process.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

#[path = "../../fuzz/readers.rs"]
mod readers;

const MOST_MEMORY: u64 = 64 << 20;
/// The time limit per input, sized for a debug build on a busy machine. A few milliseconds are typical.
const LONGEST: Duration = Duration::from_secs(30);

#[test]
fn every_parser_stays_within_time_and_memory_limits() {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/corpus");
    let bombs = bombs();
    for (name, read) in readers::ALL {
        let files = fs::read_dir(corpus.join(name)).unwrap().map(|entry| entry.unwrap().path());
        let seeds: Vec<_> = files.map(|path| (path.display().to_string(), fs::read(path).unwrap())).collect();
        assert!(!seeds.is_empty(), "parser {name} has no corpus");
        for (what, bytes) in seeds.iter().chain(&bombs) {
            let (before, begun) = (memory("VmRSS:"), Instant::now());
            // Reset the peak memory counter to the current usage.
            fs::write("/proc/self/clear_refs", "5").unwrap();
            read(bytes);
            let (taken, took) = (memory("VmHWM:").saturating_sub(before), begun.elapsed());
            assert!(taken <= MOST_MEMORY, "parser {name} used {} MiB for input {what}", taken >> 20);
            assert!(took <= LONGEST, "parser {name} took {took:?} for input {what}");
        }
    }
}

/// Returns inputs as large as the file size limits allow, which a parser might expand a hundredfold.
fn bombs() -> Vec<(String, Vec<u8>)> {
    let (json, yaml) = (2 << 20, 1 << 20);
    let mut texts = Vec::new();
    for (begin, part, end, size) in [
        ("{\"nodes\":{\"grove\":[", "{\"id\":\"\"},", "{\"id\":\"\"}]}}", json),
        ("{\"nodes\":{},\"x\":[", "1,", "1]}", json),
        ("{\"nodes\":{},\"x\":[", "{\"a\":1},", "1]}", json),
        ("{\"nodes\":{},\"x\":[", "[[[1]]],", "1]}", json),
        ("{\"nodes\":{},\"x\":\"", "\\u0000", "\"}", json),
        ("{\"founder\":1,\"x\":", "[", "", json),
        ("{\"x\":", "1", "}", json),
        ("", "{\"a\":", "", json),
        ("machine: [", "a,", "]", yaml),
        ("machine:\n", "- a\n", "", yaml),
        ("", "- ", "", yaml),
        ("", "[", "", yaml),
        ("", "a: {", "", yaml),
        ("", "? ", "", yaml),
        ("a: \"", "\\x41", "\"", yaml),
        ("a: |\n", " a\n", "", yaml),
        ("a: &a [a]\nb: [", "*a,", "]", yaml),
        ("", "# a\n", "", yaml),
        (
            "<multistatus xmlns=\"DAV:\">",
            "<response><href>/a%20b/x</href></response>",
            "</multistatus>",
            json,
        ),
        ("<multistatus xmlns=\"DAV:\"><response><href>", "/a", "</href></response></multistatus>", json),
        ("<multistatus xmlns=\"DAV:\">", "<a>", "", json),
        ("<multistatus xmlns=\"DAV:\">", "<a xmlns:b=\"c\">", "", json),
    ] {
        let count = (size - begin.len() - end.len()) / part.len();
        let text = [begin, &part.repeat(count), end].concat();
        texts.push((format!("{begin}{part}…{end}"), text.into_bytes()));
    }
    texts
}

/// Returns a memory statistic of this process, in bytes.
fn memory(key: &str) -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(key)).unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
}
