//! Finds servers that are still running on a store by scanning `/proc`. Their later writes would be missing from the
//! snapshots.

use std::fs;
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use forest_core::registry::safe_open;

/// Number of bytes of a server's configuration that are searched.
const MAX_CONFIG_BYTES: u64 = 1 << 20;

/// A process that uses a JetStream store directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProcessUsingStore {
    pub pid: u32,
    pub command: String,
}

/// Returns the processes that have a file of the store in `data_dir` open, and the servers whose arguments or
/// configuration name that directory. Only root can fully inspect other users' processes.
pub fn find_store_processes(data_dir: &Path) -> Vec<ProcessUsingStore> {
    let canonical_dir = data_dir.canonicalize().unwrap_or_else(|_| data_dir.to_owned());
    let own_pid = std::process::id();
    let pids = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    pids.filter(|pid| *pid != own_pid)
        .filter_map(|pid| inspect_process(pid, &canonical_dir, data_dir))
        .collect()
}

fn inspect_process(pid: u32, canonical_dir: &Path, configured_dir: &Path) -> Option<ProcessUsingStore> {
    let proc = PathBuf::from(format!("/proc/{pid}"));
    let arguments = fs::read(proc.join("cmdline")).unwrap_or_default();
    let arguments: Vec<&[u8]> =
        arguments.split(|byte| *byte == 0).filter(|argument| !argument.is_empty()).collect();
    let is_nats_server = arguments.first().is_some_and(|binary| binary.ends_with(b"nats-server"));
    let names_store = |text: &[u8]| {
        [canonical_dir, configured_dir].iter().any(|path| contains_path(text, path.as_os_str().as_bytes()))
    };
    // Also check the import directory, because an import reads a copy of the store.
    let uses_store =
        ["jetstream", "store-import"].iter().any(|dir| has_open_file_under(&proc, &canonical_dir.join(dir)))
            || is_nats_server
                && (arguments.iter().skip(1).any(|argument| names_store(argument))
                    || read_server_config(&proc, &arguments).is_some_and(|text| names_store(&text)));
    let parts = arguments.iter().map(|argument| String::from_utf8_lossy(argument).into_owned());
    uses_store.then(|| ProcessUsingStore { pid, command: parts.collect::<Vec<_>>().join(" ") })
}

/// Returns whether the process has a regular file under `dir` open. Directories are ignored because the agent itself
/// lists them.
fn has_open_file_under(proc: &Path, dir: &Path) -> bool {
    let open = fs::read_dir(proc.join("fd")).into_iter().flatten().flatten();
    open.filter_map(|entry| fs::read_link(entry.path()).ok())
        .any(|path| path.starts_with(dir) && path.is_file())
}

/// Returns the contents of the configuration file that a server was started with.
fn read_server_config(proc: &Path, arguments: &[&[u8]]) -> Option<Vec<u8>> {
    let flag =
        arguments.iter().position(|argument| [&b"-c"[..], b"--config", b"-config"].contains(argument))?;
    let file = Path::new(std::ffi::OsStr::from_bytes(arguments.get(flag + 1)?));
    let cwd = fs::read_link(proc.join("cwd")).unwrap_or_default();
    // Any user can start a process with these arguments, so the file may be a pipe or endless.
    let mut text = Vec::new();
    safe_open::open_configured(&cwd.join(file)).ok()?.take(MAX_CONFIG_BYTES).read_to_end(&mut text).ok()?;
    Some(text)
}

/// Returns whether `text` contains `path` as a whole path. For example, `/srv/nats` does not match `/srv/nats-2`.
fn contains_path(text: &[u8], path: &[u8]) -> bool {
    let is_boundary =
        |next: Option<&u8>| next.is_none_or(|byte| !byte.is_ascii_alphanumeric() && !b"-_.".contains(byte));
    text.windows(path.len())
        .enumerate()
        .any(|(offset, window)| window == path && is_boundary(text.get(offset + path.len())))
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn store_path_search_in_server_arguments_ignores_longer_paths_with_the_same_prefix() {
        assert!(contains_path(b"store_dir: \"/srv/nats\"", b"/srv/nats"));
        assert!(contains_path(b"--store_dir=/srv/nats/", b"/srv/nats"));
        assert!(!contains_path(b"store_dir: /srv/nats-2", b"/srv/nats") && !contains_path(b"", b"/srv/nats"));
    }

    #[test]
    fn scan_for_processes_with_an_open_jetstream_store_file_finds_others_but_not_itself() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("jetstream")).unwrap();
        let file = fs::File::create(dir.path().join("jetstream/1.blk")).unwrap();
        // Look up by pid, because children of other tests also have this file open between fork and exec.
        let find_process =
            |pid: u32| find_store_processes(dir.path()).into_iter().find(|process| process.pid == pid);
        assert_eq!(find_process(std::process::id()), None);
        let mut holder = Command::new("sh")
            .args(["-c", "read line; :", "holder"])
            .stdin(Stdio::piped())
            .stdout(file)
            .spawn()
            .unwrap();
        // A process briefly has no command line during exec.
        let deadline = Instant::now() + Duration::from_secs(60);
        while !find_process(holder.id())
            .is_some_and(|holder_process| holder_process.command.ends_with("holder"))
        {
            assert!(Instant::now() < deadline, "{:?}", find_process(holder.id()));
            std::thread::yield_now();
        }
        holder.kill().unwrap();
        holder.wait().unwrap();
        assert_eq!(find_process(holder.id()), None);
    }
}
