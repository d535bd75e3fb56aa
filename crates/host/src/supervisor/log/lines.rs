//! Splits bytes into lines and converts lines to text that is safe to display. Performs no I/O.

/// Assembles lines from arbitrarily split chunks. Memory use is bounded, because the part of a line beyond the limit is
/// dropped as it arrives.
#[derive(Debug)]
pub(super) struct LineSplitter {
    max_line_bytes: usize,
    line: Vec<u8>,
    /// Length of the unterminated log line, including dropped bytes.
    pending_bytes: u64,
    /// Whether the start of the unterminated log line was skipped. Such a line is discarded.
    start_skipped: bool,
}

impl LineSplitter {
    /// Creates a splitter that truncates lines to the given number of bytes.
    pub(super) fn new(max_line_bytes: usize) -> Self {
        Self { max_line_bytes, line: Vec::new(), pending_bytes: 0, start_skipped: false }
    }

    /// Consumes `bytes` and calls `on_line` with every completed line, without its line feed.
    pub(super) fn feed(&mut self, bytes: &[u8], mut on_line: impl FnMut(&[u8])) {
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            let (text, is_complete) = match piece.strip_suffix(b"\n") {
                Some(text) => (text, true),
                None => (piece, false),
            };
            let remaining = self.max_line_bytes - self.line.len();
            self.line.extend_from_slice(&text[..text.len().min(remaining)]);
            self.pending_bytes += piece.len() as u64;
            if is_complete {
                self.finish(&mut on_line);
            }
        }
    }

    /// Emits the unterminated log line, if any, as a complete line.
    pub(super) fn finish(&mut self, mut on_line: impl FnMut(&[u8])) {
        if self.pending_bytes > 0 && !self.start_skipped {
            on_line(&self.line);
        }
        self.line.clear();
        self.pending_bytes = 0;
        self.start_skipped = false;
    }

    /// Discards the unterminated line and all input up to the next line feed. Call it after skipping bytes.
    pub(super) fn skip(&mut self) {
        self.finish(|_| ());
        self.start_skipped = true;
    }

    /// Returns the number of bytes consumed for the unterminated log line.
    pub(super) fn pending_bytes(&self) -> u64 {
        self.pending_bytes
    }
}

/// Converts `line` to a single line of text. Replaces invalid UTF-8 and escapes control characters, so that a child
/// process cannot control a terminal or forge a log line.
pub(super) fn sanitize_line(line: &[u8]) -> String {
    let line = line.strip_suffix(b"\r").unwrap_or(line);
    let text = String::from_utf8_lossy(line);
    let mut output = String::with_capacity(text.len());
    for char in text.chars() {
        if char.is_control() && char != '\t' {
            output.extend(char.escape_default());
        } else {
            output.push(char);
        }
    }
    output
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn split_chunks(chunks: &[&[u8]], max: usize) -> Vec<Vec<u8>> {
        let mut splitter = LineSplitter::new(max);
        let mut lines = Vec::new();
        for chunk in chunks {
            splitter.feed(chunk, |line| lines.push(line.to_vec()));
        }
        splitter.finish(|line| lines.push(line.to_vec()));
        lines
    }

    proptest! {
        #[test]
        fn log_line_splitting_does_not_depend_on_read_chunk_boundaries(text in "[ab\n]{0,60}", split_index in 0usize..60) {
            let split_index = split_index.min(text.len());
            let expected: Vec<Vec<u8>> = text.lines().map(|line| line[..line.len().min(5)].into()).collect();
            let (head, tail) = text.as_bytes().split_at(split_index);
            prop_assert_eq!(split_chunks(&[head, tail], 5), expected);
        }

        #[test]
        fn sanitized_log_line_has_no_control_characters_except_tab(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            prop_assert!(sanitize_line(&bytes).chars().all(|char| char == '\t' || !char.is_control()));
        }
    }

    #[test]
    fn log_line_splitter_discards_the_rest_of_a_line_whose_beginning_was_skipped() {
        let mut splitter = LineSplitter::new(9);
        let mut lines = Vec::new();
        splitter.feed(b"lost", |line| lines.push(line.to_vec()));
        splitter.skip();
        splitter.feed(b"rest\nwhole\npart", |line| lines.push(line.to_vec()));
        assert_eq!(lines, [b"whole"]);
        assert_eq!(splitter.pending_bytes(), 4);
    }

    #[test]
    fn log_line_sanitizer_escapes_control_characters_and_replaces_invalid_utf8() {
        assert_eq!(sanitize_line(b"\x1b[31mred\xff\r"), "\\u{1b}[31mred\u{fffd}");
    }
}
