//! The service user: the account that the servers run as when it differs from the agent's. This module finds the user
//! in `/etc/passwd`, transfers ownership of the store to it, and checks that it can reach the paths it needs.

use std::fs::Metadata;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;

use crate::engine_dir::{EngineOwnedDir, FileOwner};

/// Name of the service user that `install` creates.
pub const SERVICE_USER_NAME: &str = "nimsforest";
/// Name of the user that `install` creates for the ingress server.
pub const INGRESS_USER_NAME: &str = "forest-ingress";

/// Subdirectory that a server creates inside its configured store directory.
const STORE_SUBDIR: &str = "jetstream";
/// The file that lists the local users.
pub const PASSWD_PATH: &str = "/etc/passwd";

/// A local user account, as listed in `/etc/passwd`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceUser {
    /// The login name.
    pub name: String,
    /// The user id.
    pub uid: u32,
    /// The id of the primary group.
    pub gid: u32,
    /// The home directory.
    pub home: PathBuf,
}

impl ServiceUser {
    /// Looks up the user `name`. Returns `None` if no name is given or this process already runs as that user.
    ///
    /// # Errors
    /// Fails with `engine_user` if the user does not exist or this process may not start processes as another user.
    pub fn lookup(name: Option<&str>) -> Result<Option<Self>, Fault> {
        let Some(name) = name else { return Ok(None) };
        let fault = |message: String| Fault::new(Reason::EngineUser, message);
        let user = find_in_passwd(&read_passwd()?, name)
            .ok_or_else(|| fault(format!("service user {name} does not exist in {PASSWD_PATH}")))?;
        let current_uid = rustix::process::geteuid().as_raw();
        match user.uid == current_uid {
            true => Ok(None),
            false if current_uid == 0 => Ok(Some(user)),
            false => Err(fault(format!("cannot start servers as user {name}: the agent is not root"))
                .with_remedy(
                    "run the agent as root, or remove engine.user and ingress.user from agent.yaml",
                )),
        }
    }

    /// Checks that the service user can traverse every directory leading to `path`. The path itself need not exist.
    ///
    /// # Errors
    /// Fails with `engine_user`, naming the outermost directory that the user cannot enter.
    pub fn check_access(&self, path: &Path) -> Result<(), Fault> {
        let inaccessible = self.inaccessible_ancestors(path);
        let Some(dir) = inaccessible.first().map(|dir| dir.display()) else { return Ok(()) };
        let message = format!("user {} cannot enter {dir} to access {}", self.name, path.display());
        Err(Fault::new(Reason::EngineUser, message).with_remedy(format!("chmod o+x {dir}")))
    }

    /// Returns the ancestors of `path` that the service user cannot enter, outermost first.
    pub fn inaccessible_ancestors(&self, path: &Path) -> Vec<PathBuf> {
        let can_enter = |dir: &Metadata| {
            let bit = match (dir.uid() == self.uid, dir.gid() == self.gid) {
                (true, _) => 0o100,
                (_, true) => 0o010,
                _ => 0o001,
            };
            dir.permissions().mode() & bit != 0
        };
        let is_inaccessible = |dir: &&Path| {
            std::fs::metadata(dir).is_ok_and(|metadata| metadata.is_dir() && !can_enter(&metadata))
        };
        let mut dirs: Vec<_> = path.ancestors().skip(1).filter(is_inaccessible).map(Path::to_owned).collect();
        dirs.reverse();
        dirs
    }

    /// Makes the service user the owner of `dir` and, recursively, of the JetStream store inside it. Other entries are
    /// left alone.
    ///
    /// # Errors
    /// Fails with `engine_user` if ownership cannot be changed.
    pub fn chown_store(&self, dir: &Path) -> Result<(), Fault> {
        let owner = FileOwner { uid: self.uid, gid: self.gid };
        let result = EngineOwnedDir::open(dir).and_then(|top_dir| {
            // There may be no store yet. Any other reason why it cannot be opened is reported when it is classified.
            if let Ok(store) = top_dir.subdir(STORE_SUBDIR) {
                // A user who owns the top directory can also choose which directory is the store.
                let previous_uid = match top_dir.owner()?.uid {
                    0 => store.owner()?.uid,
                    uid => uid,
                };
                store.chown_tree(owner, previous_uid)?;
            }
            top_dir.chown(owner)
        });
        result.map_err(|err| {
            let message =
                format!("failed to change the owner of {} to user {}: {err}", dir.display(), self.name);
            Fault::new(Reason::EngineUser, message)
        })
    }
}

/// Returns the text of `/etc/passwd`.
///
/// # Errors
/// Fails with `engine_user` if the file cannot be read.
pub fn read_passwd() -> Result<String, Fault> {
    let bytes = std::fs::read(PASSWD_PATH)
        .map_err(|err| Fault::new(Reason::EngineUser, format!("cannot read {PASSWD_PATH}: {err}")))?;
    // Users choose their own full names, which need not be UTF-8.
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Finds the user `name` in the contents of `/etc/passwd`.
pub fn find_in_passwd(passwd: &str, name: &str) -> Option<ServiceUser> {
    passwd.lines().find_map(|line| {
        let fields: Vec<_> = line.split(':').collect();
        let [entry_name, _, uid, gid, _, home, ..] = fields[..] else { return None };
        if entry_name != name {
            return None;
        }

        let uid = uid.parse().ok()?;
        let gid = gid.parse().ok()?;
        Some(ServiceUser { name: name.to_owned(), uid, gid, home: home.into() })
    })
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::symlink;

    use super::*;

    fn test_user(uid: u32) -> ServiceUser {
        ServiceUser { name: "n".into(), uid, gid: uid, home: "/".into() }
    }

    #[test]
    fn passwd_lookup_matches_only_the_whole_user_name() {
        let passwd = "root:x:0:0:root:/root:/bin/sh\nnimsforest2:x:7:7::/:\nbroken\n\
                     nimsforest:x:998:997:NATS:/var/lib/nimsforest/home:/usr/sbin/nologin\n";
        let user = find_in_passwd(passwd, SERVICE_USER_NAME).unwrap();
        assert_eq!((user.uid, user.gid), (998, 997));
        assert_eq!(user.home, Path::new("/var/lib/nimsforest/home"));
        assert_eq!(find_in_passwd(passwd, "nims"), None);
        assert_eq!(find_in_passwd(passwd, "broken"), None);
    }

    #[test]
    fn service_user_lookup_returns_none_if_unset_or_the_current_user_and_fails_if_unknown() {
        assert_eq!(ServiceUser::lookup(None), Ok(None));
        let fault = ServiceUser::lookup(Some("no-such-user")).unwrap_err();
        assert_eq!(fault.reason, Reason::EngineUser);
        if rustix::process::geteuid().is_root() {
            assert_eq!(ServiceUser::lookup(Some("root")), Ok(None));
            assert_eq!(ServiceUser::lookup(Some("nobody")).unwrap().unwrap().uid, 65534);
        }
    }

    #[test]
    fn parent_directory_that_the_service_user_cannot_enter_is_reported_with_a_chmod_hint() {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
        let inaccessible = dir.path().join("closed");
        fs::create_dir_all(inaccessible.join("in")).unwrap();
        fs::set_permissions(&inaccessible, Permissions::from_mode(0o700)).unwrap();
        let other_user = test_user(54_321);
        assert_eq!(
            other_user.inaccessible_ancestors(&inaccessible.join("in/server")),
            [inaccessible.as_path()]
        );
        let fault = other_user.check_access(&inaccessible.join("in/server")).unwrap_err();
        assert_eq!(fault.remedy(), format!("chmod o+x {}", inaccessible.display()));
        assert_eq!(other_user.check_access(&inaccessible), Ok(()), "only the ancestors must be accessible");
        let owner = test_user(fs::metadata(&inaccessible).unwrap().uid());
        assert_eq!(owner.check_access(&inaccessible.join("in/server")), Ok(()));
    }

    /// This test needs root, because it changes file ownership.
    #[test]
    fn chown_covers_the_whole_jetstream_store_but_not_link_targets_or_unrelated_files() {
        if !rustix::process::geteuid().is_root() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let store = dir.path().join("store");
        let secret = dir.path().join("secret");
        fs::create_dir_all(store.join("jetstream/$G/streams/A/msgs")).unwrap();
        fs::write(&secret, "").unwrap();
        let block = store.join("jetstream/$G/streams/A/msgs/1.blk");
        fs::write(&block, "").unwrap();
        fs::hard_link(&block, dir.path().join("backup")).unwrap();
        symlink(&secret, store.join("jetstream/link")).unwrap();
        fs::write(store.join("other"), "").unwrap();
        let owner = |path: &Path| fs::symlink_metadata(path).unwrap().uid();
        let user = test_user(54_321);
        user.chown_store(&store).unwrap();
        for path in [&store, &store.join("jetstream/$G"), &block] {
            assert_eq!(owner(path), 54_321, "{}", path.display());
        }
        assert_eq!(owner(&secret), 0, "a symlink target must keep its owner");
        assert_eq!(owner(&store.join("other")), 0, "files outside the store must keep their owner");

        // From here on the user owns the store and could have created any link in it.
        fs::hard_link(&secret, store.join("jetstream/hard")).unwrap();
        fs::write(store.join("jetstream/restored"), "").unwrap();
        user.chown_store(&store).unwrap();
        assert_eq!(owner(&store.join("jetstream/restored")), 54_321);
        assert_eq!(owner(&secret), 0, "a hard-linked file must keep its owner");

        // The links of the previous user stay harmless when `engine.user` changes.
        test_user(54_322).chown_store(&store).unwrap();
        assert_eq!((owner(&block), owner(&secret)), (54_322, 0));
        fs::rename(store.join("jetstream"), store.join("moved")).unwrap();
        symlink(dir.path(), store.join("jetstream")).unwrap();
        user.chown_store(&store).unwrap();
        assert_eq!(owner(&secret), 0, "a store that is a symlink must not be followed");
    }
}
