//! The agent's end of the protocol in [`forest_core::backup::job`], on its standard input and output.

use std::io::{self, Read, Write};
use std::sync::mpsc::{self, Receiver, Sender, SyncSender};

use forest_core::backup::BackupError;
use forest_core::backup::job::{self, BackupJob, BackupJobEvent, FileFrameWriter, JobFrame};
use forest_core::output::ReportedError;
use forest_core::reason::Reason;
use tokio_util::sync::CancellationToken;

use super::pipeline::BackgroundReader;

const MAX_QUEUED_FRAMES: usize = 4;

/// The destination of the chunks of one requested file.
type ChunkSender = SyncSender<io::Result<Vec<u8>>>;

/// The connection to the process that has started this job.
pub struct JobCaller {
    requested_files: Sender<ChunkSender>,
}

impl JobCaller {
    /// Reads the job. `cancel` is triggered when the caller closes its end.
    pub fn accept(cancel: CancellationToken) -> io::Result<(Self, BackupJob)> {
        io::stdout().write_all(job::GREETING.as_bytes())?;
        io::stdout().flush()?;
        let JobFrame::Message(job) = job::read_frame(io::stdin())? else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        let (requested_files, requests) = mpsc::channel();
        std::thread::Builder::new().name("backup-caller".to_owned()).spawn(move || {
            receive_files(&requests);
            cancel.cancel();
        })?;
        Ok((Self { requested_files }, job))
    }

    pub fn send(&self, event: &BackupJobEvent) -> io::Result<()> {
        job::write_message(io::stdout(), event)
    }

    /// Starts a file in the caller's repository. Flushing the writer completes it.
    pub fn create_file(&self, path: &str) -> Result<Box<dyn Write + Send>, BackupError> {
        self.send(&BackupJobEvent::CreateFile(path.to_owned()))
            .map_err(|err| BackupError::io("send", path, &err))?;
        Ok(Box::new(FileFrameWriter(io::stdout())))
    }

    /// Opens a file of the caller's repository. It arrives once the previous file has been read or dropped.
    pub fn open_file(&self, path: &str) -> Result<Box<dyn Read + Send>, BackupError> {
        let (sender, chunks) = mpsc::sync_channel(MAX_QUEUED_FRAMES);
        // If the caller is gone, the first read fails.
        let _ = self.requested_files.send(sender);
        self.send(&BackupJobEvent::ReadFile(path.to_owned()))
            .map_err(|err| BackupError::io("request", path, &err))?;
        Ok(Box::new(BackgroundReader::from_chunks(chunks)))
    }
}

/// Passes each file on the standard input to the reader that requested it, until the input ends.
fn receive_files(requests: &Receiver<ChunkSender>) {
    let mut current = None;
    while let Ok(frame) = job::read_frame::<ReportedError>(io::stdin()) {
        let Some(reader) = current.take().or_else(|| requests.try_recv().ok()) else { return };
        let is_last = !matches!(frame, JobFrame::Data(_));
        let chunk = match frame {
            JobFrame::Data(bytes) => Ok(bytes),
            JobFrame::EndOfFile => Ok(Vec::new()),
            JobFrame::Message(error) => {
                Err(BackupError::new(error.reason.known().unwrap_or(Reason::BackupStorage), error.message)
                    .into())
            }
        };
        // The rest of a file whose reader was dropped is discarded.
        let _ = reader.send(chunk);
        current = (!is_last).then_some(reader);
    }
}
