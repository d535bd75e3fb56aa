//! The agent's end of the protocol in [`forest_core::rpc`], on its standard input and output.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender, SyncSender};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::rpc::{self, AnyAgentRequest, RpcFileWriter, RpcMessage};
use parking_lot::{Condvar, Mutex};
use serde::de::IgnoredAny;
use tokio_util::sync::CancellationToken;

use crate::data::backup::pipeline::BackgroundReader;

const MAX_QUEUED_CHUNKS: usize = 4;

/// The destination of the chunks of one requested file.
type ChunkSender = SyncSender<io::Result<Vec<u8>>>;

/// The connection to the process that has started `forest-agent rpc`.
#[derive(Clone)]
pub struct RpcCaller {
    /// Triggered when the caller closes its end. No signal arrives if morpheus is killed or its ssh connection ends.
    pub cancel: CancellationToken,
    requested_files: Arc<Mutex<Sender<ChunkSender>>>,
}

impl RpcCaller {
    /// Greets the caller and reads its request. Fails with `agent_incompatible` if this build does not understand it,
    /// or if it is too large.
    pub fn accept() -> Result<(Self, AnyAgentRequest), Fault> {
        let connection_fault =
            |err: io::Error| Fault::new(Reason::Interrupted, format!("failed to read the request: {err}"));
        io::stdout()
            .write_all(rpc::GREETING.as_bytes())
            .and_then(|()| io::stdout().flush())
            .map_err(connection_fault)?;

        let line = rpc::read_line(io::stdin().lock()).map_err(connection_fault)?;
        if rpc::is_oversized(&line) {
            let message = format!("the request exceeds the limit of {} MiB", rpc::MAX_MESSAGE_BYTES >> 20);
            return Err(Fault::new(Reason::AgentIncompatible, message).with_remedy(rpc::OVERSIZED_REMEDY));
        }
        let request = serde_json::from_slice(&line).map_err(|_| unknown_request_fault(&line))?;

        let (requested_files, requests) = mpsc::channel();
        let cancel = CancellationToken::new();
        let cancel_on_drop = cancel.clone().drop_guard();
        let caller = Self { cancel, requested_files: Arc::new(Mutex::new(requested_files)) };
        // This request reads the rest of the input itself.
        if matches!(request, AnyAgentRequest::OpenShare(_)) {
            return Ok((caller, request));
        }

        let receive = move || {
            receive_files(&requests);
            drop(cancel_on_drop);
        };
        let thread = std::thread::Builder::new().name("rpc-caller".to_owned());
        thread.spawn(receive).map_err(|err| Fault::new(Reason::NoThread, err.to_string()))?;
        Ok((caller, request))
    }

    /// Sends a message that a request can do without if the caller is gone.
    pub fn notify(message: &RpcMessage) {
        let _ = send(message);
    }

    /// Starts a file in the caller's repository. Flushing the writer completes it.
    pub fn create_file(path: &str) -> Result<Box<dyn Write + Send>, Fault> {
        Ok(Box::new(CallerFile { path: path.to_owned(), turn: None }))
    }

    /// Opens a file of the caller's repository. It arrives once the previous file has been read or dropped.
    pub fn open_file(&self, path: &str) -> Result<Box<dyn Read + Send>, Fault> {
        let (sender, chunks) = mpsc::sync_channel(MAX_QUEUED_CHUNKS);
        // The lock keeps the readers in the order of their requests.
        let readers = self.requested_files.lock();
        // If the caller is gone, the first read fails.
        let _ = readers.send(sender);
        send(&RpcMessage::ReadFile(path.to_owned()))
            .map_err(|err| Fault::backup_io("request", path, &err))?;
        Ok(Box::new(BackgroundReader::from_chunks(chunks)))
    }
}

/// A file that is sent to the caller. The protocol carries one at a time, so its first write waits for its turn.
struct CallerFile {
    path: String,
    turn: Option<SendingTurn>,
}

impl CallerFile {
    fn start(&mut self) -> io::Result<RpcFileWriter<io::Stdout>> {
        if self.turn.is_none() {
            self.turn = Some(SendingTurn::take());
            send(&RpcMessage::CreateFile(self.path.clone()))?;
        }
        Ok(RpcFileWriter(io::stdout()))
    }
}

impl Write for CallerFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.start()?.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.start()?.flush()
    }
}

/// The right to send a file on the standard output. Unlike the guard of a mutex, it can move to another thread.
struct SendingTurn;

static IS_SENDING: Mutex<bool> = Mutex::new(false);
static TURN_ENDED: Condvar = Condvar::new();

impl SendingTurn {
    fn take() -> Self {
        let mut is_sending = IS_SENDING.lock();
        TURN_ENDED.wait_while(&mut is_sending, |is_sending| *is_sending);
        *is_sending = true;
        Self
    }
}

impl Drop for SendingTurn {
    fn drop(&mut self) {
        *IS_SENDING.lock() = false;
        TURN_ENDED.notify_one();
    }
}

fn send(message: &RpcMessage) -> io::Result<()> {
    rpc::write_line(io::stdout(), message)
}

/// Names only the request, because the parser's own message could quote a secret.
fn unknown_request_fault(line: &[u8]) -> Fault {
    let object: BTreeMap<String, IgnoredAny> = serde_json::from_slice(line).unwrap_or_default();
    let name = object.keys().next().map_or("on its standard input", String::as_str);
    let message =
        format!("forest-agent {} does not understand the request {name}", env!("CARGO_PKG_VERSION"));
    Fault::new(Reason::AgentIncompatible, message).with_remedy(rpc::MISMATCH_REMEDY)
}

/// Passes each file on the standard input to the reader that requested it, until the input ends.
fn receive_files(requests: &Receiver<ChunkSender>) {
    let mut input = io::stdin().lock();
    let mut current = None;
    while let Ok(message) = rpc::read_line(&mut input).and_then(|line| RpcMessage::parse(&line)) {
        let Some(reader) = current.take().or_else(|| requests.try_recv().ok()) else { return };

        let is_last = !matches!(message, RpcMessage::Data(_));
        let chunk = match message {
            RpcMessage::Data(length) => {
                let mut bytes = vec![0; length as usize];
                if input.read_exact(&mut bytes).is_err() {
                    return;
                }
                Ok(bytes)
            }
            RpcMessage::EndOfFile => Ok(Vec::new()),
            RpcMessage::Error(error) => {
                let fault = Fault::new(error.reason.known().unwrap_or(Reason::BackupStorage), error.message);
                Err(Fault { remedy_override: error.next, damaged_file: error.damaged_file, ..fault }.into())
            }
            _ => return,
        };

        // The rest of a file whose reader was dropped is discarded.
        let _ = reader.send(chunk);
        if !is_last {
            current = Some(reader);
        }
    }
}
