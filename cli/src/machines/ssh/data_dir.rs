//! Decides whether a directory may become the store of a new node. The engine's user will own it, and acknowledged
//! messages must survive a reboot there. The script in this module changes nothing.

use std::path::Path;

use forest_basics::reason::Reason;

use super::connection::SshConnection;
use crate::error::CliError;
use crate::sanitize;

/// Prints the file system of the directory `$1`, each existing directory on the way there that others than root can
/// change, and one entry that no node has created. It fails if it cannot find out one of them.
const INSPECT_SCRIPT: &str = r#"set -e
dir=$(realpath -m "$1")
existing=$dir
while [ ! -e "$existing" ]; do existing=$(dirname "$existing"); done
types=$(findmnt -no FSTYPE -T "$existing")
echo "type $(echo "$types" | tail -n 1)"
parent=$existing
while :; do
    find "$parent" -maxdepth 0 -perm -0002 -printf 'shared %p\n'
    [ "$parent" = "$dir" ] || find "$parent" -maxdepth 0 ! -user 0 -printf 'shared %p\n'
    [ "$parent" != / ] || break
    parent=$(dirname "$parent")
done
[ ! -e "$dir" ] || find "$dir" -mindepth 1 -maxdepth 1 ! -name jetstream ! -name 'jetstream.*' ! -name ocsp \
    ! -name 'forest-store.*' ! -name '.forest-store.*' ! -name lost+found -printf 'foreign %f\n' -quit"#;

/// The file systems that a reboot empties.
const MEMORY_FILE_SYSTEMS: [&str; 3] = ["tmpfs", "ramfs", "devtmpfs"];
/// The file systems that several machines may share, and whose outage would hang the server.
const NETWORK_FILE_SYSTEMS: [&str; 5] = ["nfs", "nfs4", "cifs", "smb3", "fuse.sshfs"];

/// Why a directory cannot hold a store.
#[derive(Debug, PartialEq, Eq)]
struct Objection {
    cause: String,
    next: String,
}

impl SshConnection {
    /// Fails with `data_dir` unless `dir` is on a local disk, under root's control, and not in use by anything else. One that
    /// `is_ours` may have any files, because an earlier engine may have left them.
    pub(super) async fn check_new_data_dir(&self, dir: &Path, is_ours: bool) -> Result<(), CliError> {
        let dir = dir.display().to_string();
        let facts = self.run_script(INSPECT_SCRIPT, &[&dir], b"").await?;
        let Some(Objection { cause, next }) = find_objection(&dir, &facts, is_ours) else { return Ok(()) };

        let destination = &self.target.destination;
        let message =
            format!("{destination}: {dir} cannot hold the store, because {cause}; nothing was uploaded");
        Err(CliError::new(Reason::DataDir, sanitize::line(&message)).with_next(sanitize::line(&next)))
    }
}

fn find_objection(dir: &str, facts: &str, is_ours: bool) -> Option<Objection> {
    const OTHER_DISK: &str = "add ,data_dir=PATH to the machine, with a new directory on a local disk";
    let fact = |key: &str| facts.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' '));
    let object = |cause: String, next: &str| Some(Objection { cause, next: next.to_owned() });

    match fact("type").filter(|kind| !kind.is_empty()) {
        None => return object("its file system is unknown".to_owned(), OTHER_DISK),
        Some(kind) if MEMORY_FILE_SYSTEMS.contains(&kind) => {
            return object(format!("a reboot empties its file system ({kind})"), OTHER_DISK);
        }
        Some(kind) if NETWORK_FILE_SYSTEMS.contains(&kind) => {
            return object(format!("it is on a network file system ({kind})"), OTHER_DISK);
        }
        Some(_) => {}
    }
    if let Some(shared) = fact("shared") {
        let next = "set data_dir to a new directory whose parents only root can change, such as /srv/nats";
        return object(format!("other users than root can change {shared}"), next);
    }

    let entry = fact("foreign").filter(|_| !is_ours)?;
    object(
        format!("it has other files, such as {entry}, whose owner would lose access to them"),
        &format!(
            "give the store a directory of its own, such as data_dir={}/nats",
            dir.trim_end_matches('/')
        ),
    )
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::process::Command;

    use super::*;

    fn inspect(dir: &Path) -> String {
        let output = Command::new("sh").args(["-c", INSPECT_SCRIPT, "sh"]).arg(dir).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    fn store_needs_an_unused_directory_of_root_on_a_local_disk() {
        for (facts, expected) in [
            ("type tmpfs\n", "a reboot empties"),
            ("type nfs4\n", "network file system"),
            ("type ext4\nshared /tmp\n", "can change /tmp"),
            ("type ext4\nforeign postgres\n", "such as postgres"),
            ("type \n", "unknown"),
            ("", "unknown"),
        ] {
            let objection = find_objection("/mnt/data", facts, false).unwrap();
            assert!(objection.cause.contains(expected), "{objection:?}");
        }
        assert_eq!(find_objection("/mnt/data", "type ext4\n", false), None);
        assert_eq!(find_objection("/mnt/data", "type ext4\nforeign forest.ports\n", true), None);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn inspection_tells_the_files_of_a_node_from_those_of_others() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["jetstream", "jetstream.before-1", "forest-store.json", "lost+found"] {
            fs::write(dir.path().join(name), "").unwrap();
        }
        assert!(!inspect(dir.path()).contains("foreign"));

        fs::write(dir.path().join("app.db"), "").unwrap();
        assert!(inspect(dir.path()).contains("foreign app.db"));
        assert!(!inspect(&dir.path().join("nats")).contains("foreign"));
        for dir in ["/", "/var/lib", "/tmp/nats"] {
            assert!(find_objection(dir, &inspect(Path::new(dir)), false).is_some(), "{dir}");
        }
    }
}
