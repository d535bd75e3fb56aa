//! Runs a command in a pseudoterminal, so that a test can read its screen and type input as an operator would.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;

use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};

use crate::screen::WIDTH;
use crate::wait::wait_until;

/// A command that runs in a pseudoterminal. It is killed on drop.
#[derive(Debug)]
pub struct PtySession {
    child: Child,
    controller: File,
    raw_output: Arc<Mutex<Vec<u8>>>,
    reader: Option<JoinHandle<()>>,
}

impl PtySession {
    /// Starts the command in a pseudoterminal.
    ///
    /// # Panics
    /// Panics if no pseudoterminal is available or the command cannot be started.
    #[must_use]
    #[track_caller]
    pub fn start(command: &mut Command) -> Self {
        let controller_fd = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)
            .expect("failed to open a pseudoterminal");
        grantpt(&controller_fd)
            .and_then(|()| unlockpt(&controller_fd))
            .expect("failed to unlock the pseudoterminal");
        let size = Winsize { ws_row: 40, ws_col: WIDTH, ws_xpixel: 0, ws_ypixel: 0 };
        tcsetwinsize(&controller_fd, size).expect("failed to set the terminal size");
        let name = ptsname(&controller_fd, Vec::new()).expect("failed to get the pseudoterminal's path");
        let path = Path::new(std::ffi::OsStr::from_bytes(name.as_bytes()));
        let child_side = File::options()
            .read(true)
            .write(true)
            .open(path)
            .expect("failed to open the child's side of the pseudoterminal");
        let child_stdio = || Stdio::from(child_side.try_clone().expect("failed to clone a file descriptor"));
        let child = command
            .stdin(child_stdio())
            .stdout(child_stdio())
            .stderr(child_stdio())
            .spawn()
            .expect("failed to start the command");
        // Close our descriptors of the child's side, because reading ends only when the last one is closed.
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let controller = File::from(controller_fd);
        let mut source = controller.try_clone().expect("failed to clone a file descriptor");
        let raw_output = Arc::default();
        let buffer = Arc::clone(&raw_output);
        let reader = std::thread::spawn(move || read_all(&mut source, &buffer));
        Self { child, controller, raw_output, reader: Some(reader) }
    }

    /// Returns the process id.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Waits until the command's raw output contains `text`.
    ///
    /// # Panics
    /// Panics if the text does not appear before the timeout.
    #[track_caller]
    pub fn wait_for_text(&self, text: &str) {
        wait_until(&format!("the terminal shows {text:?}"), || {
            self.raw_output().contains(text).then_some(())
        });
    }

    /// Types `line` into the pseudoterminal, followed by Enter.
    ///
    /// # Panics
    /// Panics if writing to the terminal fails.
    pub fn type_line(&mut self, line: &str) {
        self.controller.write_all(format!("{line}\n").as_bytes()).expect("failed to write to the terminal");
    }

    /// Presses Ctrl-C. This sends SIGINT only if the terminal is the command's controlling terminal (`setsid --ctty`).
    ///
    /// # Panics
    /// Panics if writing to the terminal fails.
    pub fn press_ctrl_c(&mut self) {
        self.controller.write_all(b"\x03").expect("failed to write to the terminal");
    }

    /// Waits for the command to exit, and returns its exit status and all its output.
    ///
    /// # Panics
    /// Panics if the command does not exit before the timeout.
    #[must_use]
    #[track_caller]
    pub fn wait_with_output(mut self) -> (ExitStatus, String) {
        let status = wait_until("the command exits", || {
            self.child.try_wait().expect("failed to query the child's exit status")
        });
        if let Some(reader) = self.reader.take() {
            reader.join().expect("the terminal reader thread panicked");
        }
        (status, self.raw_output())
    }

    fn raw_output(&self) -> String {
        let bytes = self.raw_output.lock().unwrap_or_else(PoisonError::into_inner);
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

/// Reads until the other side is closed, which a pseudoterminal reports as an error.
fn read_all(source: &mut File, buffer: &Mutex<Vec<u8>>) {
    let mut bytes = [0; 4096];
    while let Ok(count @ 1..) = source.read(&mut bytes) {
        buffer.lock().unwrap_or_else(PoisonError::into_inner).extend_from_slice(&bytes[..count]);
    }
}

impl Drop for PtySession {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
