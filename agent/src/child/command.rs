//! Describes the command that starts a child. Commands are compared by digest.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use forest_core::secret::Secret;
use sha2::{Digest, Sha256};

use crate::account::Account;
use crate::fault::Fault;

/// The only variables that children inherit from the agent's environment.
const INHERITED: [&str; 4] = ["PATH", "HOME", "TZ", "LANG"];

/// Launch options that the operator sets for a child, in addition to what it needs in order to run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Gifts {
    /// Environment variables as (name, value) pairs. The values are never displayed or interpreted as paths.
    pub env: Vec<(String, Secret)>,
    /// Digests of the files that the child reads at startup.
    pub reads: Vec<forest_core::program::Sha256>,
}

impl Gifts {
    /// Returns a digest (64 hex digits) of all the options, or `None` if no option is set.
    pub fn digest(&self) -> Option<String> {
        if *self == Self::default() {
            return None;
        }
        let mut sha = Sha256::new();
        for text in self.env.iter().flat_map(|(name, value)| [name.as_str(), value.expose()]) {
            sha.update(text.len().to_le_bytes());
            sha.update(text);
        }
        // Separates the variables from the file digests: no string can have this length.
        sha.update(usize::MAX.to_le_bytes());
        self.reads.iter().for_each(|read| sha.update(read.0));
        Some(const_hex::encode(sha.finalize()))
    }
}

/// A command line with its environment, working directory and user. `Debug` omits the environment values because they
/// may be secrets.
#[derive(Clone, PartialEq, Eq)]
pub struct Command {
    pub program: PathBuf,
    /// Arguments, without the program name. They never contain a secret.
    pub args: Vec<OsString>,
    /// Environment variables in addition to the few inherited ones.
    pub env: Vec<(OsString, OsString)>,
    /// Launch options set by the operator.
    pub gifts: Box<Gifts>,
    /// The working directory.
    pub cwd: PathBuf,
    /// User to run as, or `None` for the agent's own user. It is not part of the digest, and a change takes effect at
    /// the next start.
    pub user: Option<String>,
    /// Directory whose ownership is transferred to that user before each start.
    pub store: Option<PathBuf>,
}

impl Command {
    /// Creates a command that runs `binary` in `/` without arguments.
    pub fn new(program: impl Into<PathBuf>) -> Self {
        Self {
            program: program.into(),
            args: Vec::new(),
            env: Vec::new(),
            gifts: Box::default(),
            cwd: PathBuf::from("/"),
            user: None,
            store: None,
        }
    }

    pub fn args<A: Into<OsString>>(mut self, args: impl IntoIterator<Item = A>) -> Self {
        self.args.extend(args.into_iter().map(Into::into));
        self
    }

    pub fn env(mut self, name: impl Into<OsString>, value: impl Into<OsString>) -> Self {
        self.env.push((name.into(), value.into()));
        self
    }

    pub fn cwd(mut self, cwd: impl Into<PathBuf>) -> Self {
        self.cwd = cwd.into();
        self
    }

    /// Sets the operator's launch options.
    pub fn given(mut self, gifts: Gifts) -> Self {
        self.gifts = Box::new(gifts);
        self
    }

    /// Sets the user to run as and the store directory that this user must own.
    pub fn run_by(mut self, user: Option<&str>, store: Option<&Path>) -> Self {
        (self.user, self.store) = (user.map(str::to_owned), store.map(Path::to_owned));
        self
    }

    /// Returns the account to run as, or `None` if it is the user of this process.
    ///
    /// # Errors
    /// Fails with `engine_user` if the user does not exist or cannot access a path that the command names.
    pub fn account(&self) -> Result<Option<Account>, Fault> {
        let Some(account) = Account::of(self.user.as_deref())? else { return Ok(None) };
        let named = self.args.iter().chain(self.env.iter().map(|(_, value)| value)).map(Path::new);
        let paths =
            [self.program.as_path(), &self.cwd].into_iter().chain(named.filter(|path| path.is_absolute()));
        for path in paths {
            account.reach(path)?;
        }
        Ok(Some(account))
    }

    /// Transfers ownership of the store to the account to run as, and returns that account. Blocks while it does so.
    pub fn hand_over(&self) -> Result<Option<Account>, Fault> {
        let account = self.account()?;
        if let (Some(account), Some(store)) = (&account, &self.store) {
            account.give(store)?;
        }
        Ok(account)
    }

    /// Returns a digest (64 hex digits) of the whole command except its user and store directory.
    pub fn digest(&self) -> String {
        let names_and_values = self.env.iter().flat_map(|(name, value)| [name, value]);
        let mut parts = vec![self.program.as_os_str(), self.cwd.as_os_str()];
        parts.extend(self.args.iter().map(OsString::as_os_str));
        let mut sha = Sha256::new();
        sha.update(self.args.len().to_le_bytes());
        let gifts = self.gifts.digest().map(OsString::from);
        let rest = names_and_values.chain(&gifts).map(OsString::as_os_str);
        for part in parts.into_iter().chain(rest) {
            sha.update(part.len().to_le_bytes());
            sha.update(part.as_bytes());
        }
        const_hex::encode(sha.finalize())
    }
}

impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let given = self.gifts.env.iter().map(|(name, _)| OsStr::new(name));
        let names: Vec<_> = self.env.iter().map(|(name, _)| name.as_os_str()).chain(given).collect();
        f.debug_struct("Command")
            .field("binary", &self.program)
            .field("args", &self.args)
            .field("env", &names)
            .field("cwd", &self.cwd)
            .field("user", &self.user)
            .finish()
    }
}

/// Filters `vars` down to the variables that children inherit: PATH, HOME, TZ and LANG. `main` passes
/// `std::env::vars_os()`.
pub fn inherited(vars: impl IntoIterator<Item = (OsString, OsString)>) -> Vec<(OsString, OsString)> {
    let keep = |name: &OsString| INHERITED.iter().any(|kept| name == kept);
    vars.into_iter().filter(|(name, _)| keep(name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gifts(name: &str, value: &str, read: u8) -> Gifts {
        Gifts {
            env: vec![(name.to_owned(), value.into())],
            reads: vec![forest_core::program::Sha256([read; 32])],
        }
    }

    #[test]
    fn digest_changes_with_every_part_and_with_part_boundaries() {
        let base = || Command::new("/bin/a").args(["b", "c"]).env("D", "e");
        let others = [
            Command::new("/bin/a").args(["bc"]).env("D", "e"),
            Command::new("/bin/a").args(["b", "c", "D"]).env("e", ""),
            base().cwd("/tmp"),
            base().env("F", ""),
            base().given(gifts("F", "", 0)),
            base().given(gifts("F", "g", 0)),
            base().given(gifts("F", "g", 1)),
            Command::new("/bin/A").args(["b", "c"]).env("D", "e"),
        ];
        assert_eq!(base().digest(), base().digest());
        let digests: Vec<_> = others.iter().map(Command::digest).collect();
        for (index, digest) in digests.iter().enumerate() {
            assert_ne!(base().digest(), *digest, "{:?}", others[index]);
            assert!(!digests[..index].contains(digest), "{:?}", others[index]);
        }
    }

    #[test]
    fn debug_output_hides_environment_values() {
        let command = Command::new("/bin/a").env("TOKEN", "s3cret").given(gifts("KEY", "s3cret", 0));
        let shown = format!("{command:?}");
        assert!(shown.contains("TOKEN") && shown.contains("KEY") && !shown.contains("s3cret"), "{shown}");
    }

    #[test]
    fn only_allowlisted_variables_are_inherited() {
        let vars = [("PATH", "/bin"), ("HCLOUD_TOKEN", "x"), ("LANG", "C")];
        let vars = vars.map(|(name, value)| (OsString::from(name), OsString::from(value)));
        let names: Vec<_> = inherited(vars).into_iter().map(|(name, _)| name).collect();
        assert_eq!(names, ["PATH", "LANG"]);
    }
}
