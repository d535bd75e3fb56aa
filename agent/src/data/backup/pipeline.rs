//! Moves a reader or a writer to a thread of its own, so that network transfer, encryption and disk I/O overlap. Each
//! thread holds at most about 2 MB.

use std::io::{self, Cursor, Read, Write};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread::{self, JoinHandle};

const CHUNK_BYTES: usize = 256 << 10;
const MAX_QUEUED_CHUNKS: usize = 6;

/// A thread that returns its writer when the input ends.
type WriterThread<W> = JoinHandle<io::Result<W>>;

/// A writer whose inner writer runs on another thread. An error appears at a later write, or at [`Self::finish`].
pub(super) struct BackgroundWriter<W> {
    chunk: Vec<u8>,
    worker: Option<(SyncSender<Vec<u8>>, WriterThread<W>)>,
}

impl<W: Write + Send + 'static> BackgroundWriter<W> {
    pub(super) fn spawn(mut inner: W) -> io::Result<Self> {
        let (sender, chunks) = mpsc::sync_channel::<Vec<u8>>(MAX_QUEUED_CHUNKS);
        let write_all = move || chunks.iter().try_for_each(|chunk| inner.write_all(&chunk)).map(|()| inner);
        let thread = thread::Builder::new().name("backup-write".to_owned()).spawn(write_all)?;
        Ok(Self { chunk: Vec::new(), worker: Some((sender, thread)) })
    }

    /// Waits until the inner writer has accepted everything, and returns it.
    pub(super) fn finish(mut self) -> io::Result<W> {
        self.flush()?;
        self.join()
    }
}

impl<W> BackgroundWriter<W> {
    fn join(&mut self) -> io::Result<W> {
        let (sender, thread) = self.worker.take().ok_or(io::ErrorKind::BrokenPipe)?;
        drop(sender);
        thread.join().map_err(|_| io::Error::other("the writing thread panicked"))?
    }
}

impl<W> Write for BackgroundWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.chunk.len() == CHUNK_BYTES {
            self.flush()?;
        }
        let room = CHUNK_BYTES - self.chunk.len();
        let length = bytes.len().min(room);
        self.chunk.reserve_exact(room);
        self.chunk.extend_from_slice(&bytes[..length]);
        Ok(length)
    }

    /// Passes the buffered bytes to the thread. The inner writer is not flushed.
    fn flush(&mut self) -> io::Result<()> {
        let chunk = std::mem::take(&mut self.chunk);
        let is_sent = self.worker.as_ref().is_some_and(|(sender, _)| sender.send(chunk).is_ok());
        // The thread exits early only with an error.
        if is_sent { Ok(()) } else { self.join().map(drop) }
    }
}

impl<W> Drop for BackgroundWriter<W> {
    /// Waits for the thread, so that it cannot write into the file of a retry.
    fn drop(&mut self) {
        let _ = self.join();
    }
}

/// A reader whose inner reader runs ahead on another thread.
pub struct BackgroundReader {
    chunk: Cursor<Vec<u8>>,
    /// The chunks in order. An empty one marks the end, so that a failed thread does not look like it.
    chunks: Receiver<io::Result<Vec<u8>>>,
    has_ended: bool,
}

impl BackgroundReader {
    pub(super) fn spawn(mut inner: impl Read + Send + 'static) -> io::Result<Self> {
        let (sender, chunks) = mpsc::sync_channel(MAX_QUEUED_CHUNKS);
        thread::Builder::new().name("backup-read".to_owned()).spawn(move || {
            loop {
                let mut chunk = Vec::with_capacity(CHUNK_BYTES);
                let result = inner.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk);
                let is_last = matches!(result, Ok(0) | Err(_));
                if sender.send(result.map(|_| chunk)).is_err() || is_last {
                    break;
                }
            }
        })?;
        Ok(Self::from_chunks(chunks))
    }

    /// Reads the chunks that another thread sends, up to an empty one.
    pub fn from_chunks(chunks: Receiver<io::Result<Vec<u8>>>) -> Self {
        Self { chunk: Cursor::default(), chunks, has_ended: false }
    }
}

impl Read for BackgroundReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if !self.has_ended && self.chunk.position() == self.chunk.get_ref().len() as u64 {
            let chunk = self.chunks.recv().map_err(|_| io::ErrorKind::BrokenPipe)??;
            self.has_ended = chunk.is_empty();
            self.chunk = Cursor::new(chunk);
        }
        self.chunk.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_pass_through_both_threads_unchanged() {
        let bytes: Vec<u8> = (0..251).cycle().take(3 * CHUNK_BYTES + 7).collect();
        let mut writer = BackgroundWriter::spawn(Vec::new()).unwrap();
        io::copy(&mut BackgroundReader::spawn(Cursor::new(bytes.clone())).unwrap(), &mut writer).unwrap();
        assert!(writer.finish().unwrap() == bytes);
    }

    #[test]
    fn failure_of_a_thread_is_an_error_and_not_the_end_of_the_file() {
        let mut writer = BackgroundWriter::spawn(Cursor::new([0_u8; 2])).unwrap();
        writer.write_all(b"too long").unwrap();
        assert_eq!(writer.finish().unwrap_err().kind(), io::ErrorKind::WriteZero);

        let (_, chunks) = mpsc::channel();
        assert!(BackgroundReader::from_chunks(chunks).read(&mut [0; 1]).is_err());
    }
}
