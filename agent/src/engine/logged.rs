//! Extracts server versions from a log. The log may be very large, so it is searched in chunks and only lines with a
//! version are parsed.

use std::io::{self, BufRead, Read as _};

use forest_core::version::Version;
use memchr::memmem;

/// Marker of the version line, as in `[PID] 2026/11/22 20:16:55.000000 [INF]   Version:  2.15.1`.
const MARK: &str = "  Version:  ";
/// Chunk size in bytes. Each chunk is extended to the end of its last line.
const PIECE: u64 = 64 << 10;
/// Maximum length of a version line, in bytes.
const LINE: u64 = 200;

/// Returns the timestamp text and the version of each server start in `log`. A read error ends the search.
pub(super) fn servers(mut log: impl BufRead) -> Vec<(String, Version)> {
    let (mut servers, mut piece) = (Vec::new(), Vec::new());
    while next_piece(&mut log, &mut piece).is_ok() && !piece.is_empty() {
        servers.extend(memmem::find_iter(&piece, MARK).filter_map(|at| server(&piece, at)));
    }
    servers
}

fn next_piece(log: &mut impl BufRead, piece: &mut Vec<u8>) -> io::Result<()> {
    piece.clear();
    log.take(PIECE).read_to_end(piece)?;
    log.take(LINE).read_until(b'\n', piece).map(drop)
}

/// Parses the timestamp text and the version from the line whose marker is at the offset `offset`.
fn server(piece: &[u8], at: usize) -> Option<(String, Version)> {
    let start = memchr::memrchr(b'\n', &piece[..at]).map_or(0, |newline| newline + 1);
    let end = memchr::memchr(b'\n', &piece[at..]).map_or(piece.len(), |length| at + length);
    let line = String::from_utf8_lossy(&piece[start..end]);
    let (before, version) = line.split_once(MARK)?;
    let time = before.split_once("] ").map_or("", |(_, time)| time);
    Some((time.to_owned(), version.trim().parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAID: &str = "[7] 2026/11/22 20:16:55.000000 [INF]   Version:  2.15.1";

    #[test]
    fn version_line_is_found_at_any_chunk_boundary() {
        let server = ("2026/11/22 20:16:55.000000 [INF] ".to_owned(), Version::new(2, 15, 1));
        let rest = format!("\n{SAID}\n  Version:  none\n{SAID}");
        for before in PIECE - LINE..PIECE + 2 * LINE {
            let log = io::repeat(0xff).take(before).chain(rest.as_bytes());
            assert_eq!(servers(io::BufReader::new(log)), [server.clone(), server.clone()], "{before}");
        }
    }
}
