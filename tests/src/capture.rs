//! Captures traffic with tcpdump. Requires root.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::process::Signal;

use crate::process::signal;

/// A running packet capture.
#[derive(Debug)]
pub struct PacketCapture {
    tcpdump: Child,
    file: PathBuf,
}

impl PacketCapture {
    /// Starts capturing all TCP traffic on loopback to and from `ports` into `file`.
    #[must_use]
    pub fn start(file: &Path, ports: &[u16]) -> Self {
        let filter: Vec<_> = ports.iter().map(|port| format!("tcp port {port}")).collect();
        Self::start_on("lo", file, &filter.join(" or "))
    }

    /// Starts capturing the packets on `interface` that pass `filter` into `file`.
    ///
    /// # Panics
    /// Panics if tcpdump does not start.
    #[must_use]
    pub fn start_on(interface: &str, file: &Path, filter: &str) -> Self {
        let mut tcpdump = Command::new("tcpdump")
            .args(["-i", interface, "-U", "--immediate-mode", "-s", "0", "-B", "65536", "-Z", "root", "-w"])
            .arg(file)
            .arg(filter)
            .stderr(Stdio::piped())
            .spawn()
            .expect("failed to start tcpdump: run `make test-system` to install it");
        let stderr = BufReader::new(tcpdump.stderr.take().expect("tcpdump's stderr is not piped"));
        let mut stderr = stderr.lines().map_while(Result::ok);
        assert!(
            stderr.any(|line| line.contains("listening on")),
            "tcpdump exited before it started capturing"
        );
        // Drain stderr, because tcpdump writes to it again when it exits.
        std::thread::spawn(move || stderr.for_each(drop));
        Self { tcpdump, file: file.to_owned() }
    }

    /// Stops the packet capture and returns the entries of `texts` that appear in it.
    ///
    /// # Panics
    /// Panics if the capture is empty or nearly so (at most 1,000 bytes).
    #[must_use]
    pub fn stop_and_search(mut self, texts: &[String]) -> Vec<String> {
        crate::wait::wait_until("the capture file exceeds 1,000 bytes", || {
            (fs::metadata(&self.file).ok()?.len() > 1_000).then_some(())
        });
        signal(self.tcpdump.id(), Signal::INT);
        self.tcpdump.wait().expect("failed to wait for tcpdump");
        let bytes = fs::read(&self.file).expect("failed to read the capture file");
        assert!(bytes.len() > 1_000, "the capture file is nearly empty");
        texts.iter().filter(|text| memchr::memmem::find(&bytes, text.as_bytes()).is_some()).cloned().collect()
    }
}

impl Drop for PacketCapture {
    fn drop(&mut self) {
        // tcpdump is still running only if the results were never collected.
        let _ = self.tcpdump.kill();
        let _ = self.tcpdump.wait();
    }
}
