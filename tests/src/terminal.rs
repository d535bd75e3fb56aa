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

use crate::screen::{WIDTH, left};
use crate::wait::until;

/// A command that runs in a pseudoterminal. It is killed on drop.
#[derive(Debug)]
pub struct Terminal {
    child: Child,
    keyboard: File,
    screen: Arc<Mutex<Vec<u8>>>,
    reader: Option<JoinHandle<()>>,
}

impl Terminal {
    /// Starts the command.
    ///
    /// # Panics
    /// Panics if no pseudoterminal is available or the command cannot be started.
    #[must_use]
    #[track_caller]
    pub fn start(command: &mut Command) -> Self {
        let ours =
            openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).expect("failed to open a pseudoterminal");
        grantpt(&ours).and_then(|()| unlockpt(&ours)).expect("failed to unlock the pseudoterminal");
        let size = Winsize { ws_row: 40, ws_col: WIDTH, ws_xpixel: 0, ws_ypixel: 0 };
        tcsetwinsize(&ours, size).expect("failed to set the terminal size");
        let name = ptsname(&ours, Vec::new()).expect("failed to get the pseudoterminal's path");
        let path = Path::new(std::ffi::OsStr::from_bytes(name.as_bytes()));
        let its = File::options().read(true).write(true).open(path).expect("failed to open the child's side of the pseudoterminal");
        let end = || Stdio::from(its.try_clone().expect("failed to clone a file descriptor"));
        let child = command.stdin(end()).stdout(end()).stderr(end()).spawn().expect("failed to start the command");
        // Close our descriptors of the child's side, because reading ends only when the last one is closed.
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let keyboard = File::from(ours);
        let (mut source, screen) = (keyboard.try_clone().expect("failed to clone a file descriptor"), Arc::default());
        let shown = Arc::clone(&screen);
        let reader = std::thread::spawn(move || read_all(&mut source, &shown));
        Self { child, keyboard, screen, reader: Some(reader) }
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
    pub fn shows(&self, text: &str) {
        until(&format!("the terminal shows {text:?}"), || self.screen().contains(text).then_some(()));
    }

    /// Waits until the output contains `text` or the command exits. Returns whether the text appeared.
    ///
    /// # Panics
    /// Panics if neither happens before the timeout.
    #[track_caller]
    pub fn asks(&mut self, text: &str) -> bool {
        until(&format!("the terminal shows {text:?}, or the command exits"), || {
            let has_ended = self.child.try_wait().expect("failed to query the child's exit status").is_some();
            let shows = self.screen().contains(text);
            (shows || has_ended).then_some(shows)
        })
    }

    /// Types `line`, followed by Enter.
    ///
    /// # Panics
    /// Panics if writing to the terminal fails.
    pub fn types(&mut self, line: &str) {
        self.presses(&format!("{line}\n"));
    }

    /// Types `keys`, without Enter.
    ///
    /// # Panics
    /// Panics if writing to the terminal fails.
    pub fn presses(&mut self, keys: &str) {
        self.keyboard.write_all(keys.as_bytes()).expect("failed to write to the terminal");
    }

    /// Waits until the rendered screen contains `text`. Use it for full-screen interfaces.
    ///
    /// # Panics
    /// Panics if the text does not appear before the timeout.
    #[track_caller]
    pub fn draws(&self, text: &str) {
        let stands = || left(&self.screen()).iter().any(|line| line.contains(text));
        until(&format!("the screen shows {text:?}"), || stands().then_some(()));
    }

    /// Presses Ctrl-C. This sends SIGINT only if the terminal is the command's controlling terminal (`setsid --ctty`).
    ///
    /// # Panics
    /// Panics if writing to the terminal fails.
    pub fn interrupts(&mut self) {
        self.keyboard.write_all(b"\x03").expect("failed to write to the terminal");
    }

    /// Waits for the command to exit, and returns its exit status and all its output.
    ///
    /// # Panics
    /// Panics if the command does not exit before the timeout.
    #[must_use]
    #[track_caller]
    pub fn ended(mut self) -> (ExitStatus, String) {
        let status = until("the command exits", || self.child.try_wait().expect("failed to query the child's exit status"));
        if let Some(reader) = self.reader.take() {
            reader.join().expect("the terminal reader thread panicked");
        }
        (status, self.screen())
    }

    fn screen(&self) -> String {
        let bytes = self.screen.lock().unwrap_or_else(PoisonError::into_inner);
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

/// Reads until the other side is closed, which a pseudoterminal reports as an error.
fn read_all(source: &mut File, shown: &Mutex<Vec<u8>>) {
    let mut bytes = [0; 4096];
    while let Ok(count @ 1..) = source.read(&mut bytes) {
        shown.lock().unwrap_or_else(PoisonError::into_inner).extend_from_slice(&bytes[..count]);
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
