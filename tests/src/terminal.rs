//! A person at a terminal: a command whose input and output are a pseudoterminal's, what it shows, and what is typed.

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

/// A command at a terminal. Dropped, it is killed.
#[derive(Debug)]
pub struct Terminal {
    child: Child,
    keyboard: File,
    screen: Arc<Mutex<Vec<u8>>>,
    reader: Option<JoinHandle<()>>,
}

impl Terminal {
    /// Starts it.
    ///
    /// # Panics
    /// If there is no terminal, or it cannot be started.
    #[must_use]
    #[track_caller]
    pub fn start(command: &mut Command) -> Self {
        let ours =
            openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).expect("a pseudoterminal");
        grantpt(&ours).and_then(|()| unlockpt(&ours)).expect("it is ours");
        let size = Winsize { ws_row: 40, ws_col: WIDTH, ws_xpixel: 0, ws_ypixel: 0 };
        tcsetwinsize(&ours, size).expect("it has a size");
        let name = ptsname(&ours, Vec::new()).expect("it has a name");
        let path = Path::new(std::ffi::OsStr::from_bytes(name.as_bytes()));
        let its = File::options().read(true).write(true).open(path).expect("its other end");
        let end = || Stdio::from(its.try_clone().expect("its descriptor"));
        let child = command.stdin(end()).stdout(end()).stderr(end()).spawn().expect("it starts");
        // Its end of the terminal is the child's alone: the last to close it ends what is read.
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let keyboard = File::from(ours);
        let (mut source, screen) = (keyboard.try_clone().expect("its descriptor"), Arc::default());
        let shown = Arc::clone(&screen);
        let reader = std::thread::spawn(move || read_all(&mut source, &shown));
        Self { child, keyboard, screen, reader: Some(reader) }
    }

    /// Its process.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Waits until `text` is on the screen.
    ///
    /// # Panics
    /// If it does not come.
    #[track_caller]
    pub fn shows(&self, text: &str) {
        until(&format!("the terminal shows {text:?}"), || self.screen().contains(text).then_some(()));
    }

    /// Waits until `text` is on the screen, or the command has ended: is it there?
    ///
    /// # Panics
    /// If neither comes.
    #[track_caller]
    pub fn asks(&mut self, text: &str) -> bool {
        until(&format!("the terminal shows {text:?}, or the command ends"), || {
            let has_ended = self.child.try_wait().expect("wait for a child").is_some();
            let shows = self.screen().contains(text);
            (shows || has_ended).then_some(shows)
        })
    }

    /// Types a line.
    ///
    /// # Panics
    /// If the terminal takes none.
    pub fn types(&mut self, line: &str) {
        self.presses(&format!("{line}\n"));
    }

    /// Presses these keys alone.
    ///
    /// # Panics
    /// If the terminal takes none.
    pub fn presses(&mut self, keys: &str) {
        self.keyboard.write_all(keys.as_bytes()).expect("the terminal takes it");
    }

    /// Waits until `text` stands on a screen that is drawn on as a whole.
    ///
    /// # Panics
    /// If it does not come.
    #[track_caller]
    pub fn draws(&self, text: &str) {
        let stands = || left(&self.screen()).iter().any(|line| line.contains(text));
        until(&format!("{text:?} stands on the screen"), || stands().then_some(()));
    }

    /// Presses Ctrl-C. It is a signal only to a command whose own terminal this is (`setsid --ctty`).
    ///
    /// # Panics
    /// If the terminal takes nothing.
    pub fn interrupts(&mut self) {
        self.keyboard.write_all(b"\x03").expect("the terminal takes it");
    }

    /// How the command ends, and all that it showed.
    ///
    /// # Panics
    /// If it does not end.
    #[must_use]
    #[track_caller]
    pub fn ended(mut self) -> (ExitStatus, String) {
        let status = until("the command ends", || self.child.try_wait().expect("wait for a child"));
        if let Some(reader) = self.reader.take() {
            reader.join().expect("all is read");
        }
        (status, self.screen())
    }

    fn screen(&self) -> String {
        let bytes = self.screen.lock().unwrap_or_else(PoisonError::into_inner);
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

/// Until nobody has the other end open any more: an error, of a terminal.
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
