//! Extracts server versions from a log. The log may be very large, so it is searched in chunks and only lines with a
//! version are parsed.

use std::io::{self, BufRead, Read as _};

use forest_basics::version::NatsVersion;
use memchr::memmem;

use crate::servers::log_line::strip_message;

/// Text that identifies the version line in a nats-server log, as in
/// `[PID] 2026/11/22 20:16:55.000000 [INF]   Version:  2.15.1`.
const VERSION_MARKER: &str = "  Version:  ";
/// Number of bytes read at a time when a server log is searched for versions. Each chunk is extended to the end of its
/// last line.
const CHUNK_BYTES: u64 = 64 << 10;
/// Maximum length of the version line in a nats-server log, in bytes.
const MAX_LINE_BYTES: u64 = 200;

/// Returns the timestamp text and the version of each server start in `log`. A read error ends the search.
pub(crate) fn find_server_starts(mut log: impl BufRead) -> Vec<(String, NatsVersion)> {
    let mut starts = Vec::new();
    let mut chunk = Vec::new();
    while read_chunk(&mut log, &mut chunk).is_ok() && !chunk.is_empty() {
        starts.extend(
            memmem::find_iter(&chunk, VERSION_MARKER).filter_map(|offset| parse_version_line(&chunk, offset)),
        );
    }
    starts
}

fn read_chunk(log: &mut impl BufRead, chunk: &mut Vec<u8>) -> io::Result<()> {
    chunk.clear();
    log.take(CHUNK_BYTES).read_to_end(chunk)?;
    log.take(MAX_LINE_BYTES).read_until(b'\n', chunk).map(drop)
}

/// Parses the timestamp text and the version from the nats-server log line whose `Version:` label is at `offset`.
fn parse_version_line(chunk: &[u8], offset: usize) -> Option<(String, NatsVersion)> {
    let start = memchr::memrchr(b'\n', &chunk[..offset]).map_or(0, |newline| newline + 1);
    let end = memchr::memchr(b'\n', &chunk[offset..]).map_or(chunk.len(), |length| offset + length);
    let line = String::from_utf8_lossy(&chunk[start..end]);
    let version = strip_message(&line, &format!("[INF] {VERSION_MARKER}"))?;
    let (prefix, _) = line.split_once(VERSION_MARKER)?;
    let time = prefix.split_once("] ").map_or("", |(_, time)| time);
    Some((time.to_owned(), version.trim().parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION_LINE: &str = "[7] 2026/11/22 20:16:55.000000 [INF]   Version:  2.15.1";

    #[test]
    fn server_version_line_is_found_in_a_log_across_any_read_chunk_boundary() {
        let expected = ("2026/11/22 20:16:55.000000 [INF] ".to_owned(), NatsVersion::new(2, 15, 1));
        let rest = format!(
            "\n{VERSION_LINE}\n  Version:  none\n[7] [ERR] cid:9 - canary [INF]   Version:  9.9.9\n{VERSION_LINE}"
        );
        for padding in CHUNK_BYTES - MAX_LINE_BYTES..CHUNK_BYTES + 2 * MAX_LINE_BYTES {
            let log = io::repeat(0xff).take(padding).chain(rest.as_bytes());
            assert_eq!(
                find_server_starts(io::BufReader::new(log)),
                [expected.clone(), expected.clone()],
                "{padding}"
            );
        }
    }
}
