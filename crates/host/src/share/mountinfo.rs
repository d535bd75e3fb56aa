//! Parses `/proc/self/mountinfo` and determines which mount is visible at a path.
//!
//! The parser of procfs 0.18 does not fit: it leaves paths escaped, and fails if any mount's path is not UTF-8.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// One line of `/proc/self/mountinfo`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountinfoEntry {
    /// Mount id, as `statx(2)` reports it for a descriptor on this mount. It may be reused after an unmount.
    pub id: u64,
    /// Id of the parent mount.
    pub parent: u64,
    /// The canonical path at which the file system is mounted.
    pub mountpoint: PathBuf,
    /// File system type, such as `cifs`.
    pub fstype: String,
    /// Mount source: a device, `//host/share` or an arbitrary name.
    pub source: String,
}

/// Parses the contents of a mountinfo file. Malformed lines are skipped.
pub fn parse(text: &[u8]) -> Vec<MountinfoEntry> {
    text.split(|&byte| byte == b'\n').filter_map(parse_line).collect()
}

/// Returns the topmost visible mount at exactly `path`, or `None` if `path` is not a mountpoint.
///
/// The lookup follows the mounts along the path, as the kernel does. A mount at `path` can be hidden by a mount on a
/// parent directory, which happens in the namespace that systemd creates for a service.
pub fn topmost<'a>(mounts: &'a [MountinfoEntry], path: &Path) -> Option<&'a MountinfoEntry> {
    let is_root =
        |mount: &MountinfoEntry| !mounts.iter().any(|other| other.id == mount.parent && other.id != mount.id);

    let mut current: Option<&MountinfoEntry> = None;
    let mut ancestors: Vec<_> = path.ancestors().collect();
    ancestors.reverse();
    for ancestor in ancestors {
        // Limit the loop to the number of mounts, in case the input contains a cycle.
        for _ in mounts {
            let is_child = |mount: &&MountinfoEntry| match current {
                Some(current) => mount.parent == current.id && mount.id != current.id,
                None => is_root(mount),
            };
            match mounts.iter().find(|mount| mount.mountpoint == ancestor && is_child(mount)) {
                Some(next) => current = Some(next),
                None => break,
            }
        }
    }

    current.filter(|mount| mount.mountpoint == path)
}

/// Parses a mountinfo line such as `36 35 98:0 /root /mountpoint options [tags…] - type source super_options`.
fn parse_line(line: &[u8]) -> Option<MountinfoEntry> {
    let mut fields = line.split(|&byte| byte == b' ');
    let id = parse_number(fields.next()?)?;
    let parent = parse_number(fields.next()?)?;
    let mut fields = fields.skip(2);
    let mountpoint = PathBuf::from(OsString::from_vec(unescape(fields.next()?)));
    fields.find(|&field| field == b"-")?;
    Some(MountinfoEntry {
        id,
        parent,
        mountpoint,
        fstype: parse_text(fields.next()?),
        source: parse_text(fields.next()?),
    })
}

fn parse_number(field: &[u8]) -> Option<u64> {
    std::str::from_utf8(field).ok()?.parse().ok()
}

fn parse_text(field: &[u8]) -> String {
    String::from_utf8_lossy(&unescape(field)).into_owned()
}

/// Unescapes a mountinfo field. The kernel writes space, tab, newline, backslash and `#` as a backslash and three octal
/// digits.
fn unescape(field: &[u8]) -> Vec<u8> {
    let mut unescaped = Vec::with_capacity(field.len());
    let mut rest = field;
    while let Some((&first, tail)) = rest.split_first() {
        let (byte, tail) = match rest {
            [b'\\', b'0'..=b'3', b'0'..=b'7', b'0'..=b'7', after @ ..] => {
                (tail[..3].iter().fold(0_u8, |value, digit| value * 8 + (digit - b'0')), after)
            }
            _ => (first, tail),
        };
        unescaped.push(byte);
        rest = tail;
    }
    unescaped
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;
    use std::os::unix::ffi::OsStrExt;

    use proptest::prelude::*;

    use super::*;

    const SAMPLE_MOUNTINFO: &[u8] = b"\
22 1 254:0 / / rw,relatime shared:1 - ext4 /dev/root rw\n\
40 22 0:35 / /mnt/my\\040forest rw,nosuid - cifs //box.example/back\\134up rw,vers=3.1.1,username=u1\n\
nonsense\n\
41 22 0:36 / /mnt/forest rw master:1 propagate_from:2 - tmpfs  rw\n\
44 42 0:38 / /mnt/forest rw - fuse upper rw\n\
42 41 0:37 / /mnt/forest rw - tmpfs middle rw";

    #[test]
    fn mountinfo_parser_handles_escapes_optional_fields_and_an_empty_source() {
        let mounts = parse(SAMPLE_MOUNTINFO);
        assert_eq!(mounts.len(), 5);
        assert_eq!(
            mounts[1],
            MountinfoEntry {
                id: 40,
                parent: 22,
                mountpoint: "/mnt/my forest".into(),
                fstype: "cifs".into(),
                source: "//box.example/back\\up".into(),
            }
        );
        assert_eq!(mounts[2].source, "");
    }

    #[test]
    fn mountinfo_lookup_returns_the_topmost_of_mounts_stacked_on_one_path() {
        let mounts = parse(SAMPLE_MOUNTINFO);
        let id = |path: &str| topmost(&mounts, Path::new(path)).map(|mount| mount.id);
        assert_eq!(id("/mnt/forest"), Some(44));
        assert_eq!(id("/"), Some(22));
        assert_eq!(id("/mnt"), None);
        assert_eq!(id("/mnt/forest/bin"), None);
    }

    #[test]
    fn mountinfo_lookup_ignores_a_mount_hidden_by_a_mount_on_a_parent_directory() {
        let text = b"184 150 254:0 / / ro - ext4 r rw\n205 184 254:0 /mnt /mnt rw - ext4 r rw\n\
            225 205 0:33 / /mnt/forest rw - cifs seen rw\n224 184 0:33 / /mnt/forest rw - cifs hidden rw\n";
        let mounts = parse(text);
        assert_eq!(topmost(&mounts, Path::new("/mnt/forest")).map(|mount| mount.id), Some(225));
        // The view from a root directory that is not itself a mountpoint.
        let mounts = parse(b"225 205 0:33 / /mnt/forest rw - cifs seen rw\n");
        assert_eq!(topmost(&mounts, Path::new("/mnt/forest")).map(|mount| mount.id), Some(225));
        let cyclic = parse(b"1 2 0:1 / / rw - a b c\n2 1 0:1 / / rw - a b c\n");
        assert_eq!(topmost(&cyclic, Path::new("/mnt")), None);
    }

    #[test]
    fn parser_finds_proc_in_the_real_mountinfo() {
        let mounts = parse(&std::fs::read("/proc/self/mountinfo").unwrap());
        let proc = topmost(&mounts, Path::new("/proc")).unwrap();
        assert_eq!(proc.fstype, "proc");
    }

    proptest! {
        #[test]
        fn mountinfo_parser_recovers_any_path_from_the_kernels_escaping(name in prop::collection::vec(1_u8..=255, 1..40)) {
            let mut escaped = String::new();
            let mut line = b"9 1 0:1 / /".to_vec();
            for &byte in &name {
                if matches!(byte, b' ' | b'\t' | b'\n' | b'\\' | b'#') {
                    escaped.clear();
                    write!(escaped, "\\{byte:03o}").unwrap();
                    line.extend_from_slice(escaped.as_bytes());
                } else {
                    line.push(byte);
                }
            }
            line.extend_from_slice(b" rw - cifs s rw");
            let mounts = parse(&line);
            prop_assert_eq!(mounts.len(), 1);
            prop_assert_eq!(&mounts[0].mountpoint.as_os_str().as_bytes()[1..], &name[..]);
        }

        #[test]
        fn mountinfo_parser_never_panics_on_arbitrary_bytes(text in prop::collection::vec(any::<u8>(), 0..200)) {
            prop_assert!(parse(&text).len() <= 200);
        }
    }
}
