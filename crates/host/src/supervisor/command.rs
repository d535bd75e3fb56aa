//! Describes the command that starts a child. Commands are compared by digest.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use forest_basics::fault::Fault;
use forest_basics::secret::Secret;
use sha2::{Digest, Sha256};

use crate::service_user::ServiceUser;

/// The only variables that child processes inherit from the agent's environment.
const INHERITED_ENV_VARS: [&str; 4] = ["PATH", "HOME", "TZ", "LANG"];

/// A command line with its environment, working directory and user. `Debug` omits the environment values because they
/// may be secrets.
#[derive(Clone, PartialEq, Eq)]
pub struct ChildCommand {
    /// The path of the program.
    pub binary: PathBuf,
    /// Arguments, without the program name. They never contain a secret.
    pub args: Vec<OsString>,
    /// Environment variables in addition to the few inherited ones.
    pub env: Vec<(OsString, OsString)>,
    /// The variables that the operator sets. Their values are never displayed or interpreted as paths.
    pub operator_env: Box<[(String, Secret)]>,
    /// The working directory.
    pub cwd: PathBuf,
    /// User to run as, or `None` for the agent's own user. It is not part of the command's hash, and a change takes
    /// effect at the next start.
    pub user: Option<String>,
    /// Directory whose ownership is transferred to the child process's user before each start.
    pub store_dir: Option<PathBuf>,
    /// Whether the user keeps the capability to listen on a port below 1024. It takes effect like `user`.
    pub binds_privileged_port: bool,
    /// The line of standard output after which the child is held until it is
    /// [released](super::ChildProcessControlRequest::Release). It takes effect like `user`.
    pub hold_line: Option<&'static str>,
}

impl ChildCommand {
    /// Creates a command that runs `binary` in `/` without arguments.
    pub fn new(binary: impl Into<PathBuf>) -> Self {
        Self {
            binary: binary.into(),
            args: Vec::new(),
            env: Vec::new(),
            operator_env: Box::default(),
            cwd: PathBuf::from("/"),
            user: None,
            store_dir: None,
            binds_privileged_port: false,
            hold_line: None,
        }
    }

    /// Appends arguments.
    pub fn args<A: Into<OsString>>(mut self, args: impl IntoIterator<Item = A>) -> Self {
        self.args.extend(args.into_iter().map(Into::into));
        self
    }

    /// Adds an environment variable.
    pub fn env(mut self, name: impl Into<OsString>, value: impl Into<OsString>) -> Self {
        self.env.push((name.into(), value.into()));
        self
    }

    /// Sets the working directory.
    pub fn cwd(mut self, cwd: impl Into<PathBuf>) -> Self {
        self.cwd = cwd.into();
        self
    }

    /// Sets the user to run as and the store directory that this user must own.
    pub fn run_as(mut self, user: Option<&str>, store_dir: Option<&Path>) -> Self {
        self.user = user.map(str::to_owned);
        self.store_dir = store_dir.map(Path::to_owned);
        self
    }

    /// Returns the account to run as, or `None` if it is the user of this process.
    ///
    /// # Errors
    /// Fails with `engine_user` if the user does not exist or cannot access a path that the command names.
    pub fn service_user(&self) -> Result<Option<ServiceUser>, Fault> {
        let Some(user) = ServiceUser::lookup(self.user.as_deref())? else { return Ok(None) };
        let values = self.args.iter().chain(self.env.iter().map(|(_, value)| value)).map(Path::new);
        let paths =
            [self.binary.as_path(), &self.cwd].into_iter().chain(values.filter(|path| path.is_absolute()));
        for path in paths {
            user.check_access(path)?;
        }
        Ok(Some(user))
    }

    /// Transfers ownership of the store to the account to run as, and returns that account. Blocks while it does so.
    pub(super) fn chown_store_to_user(&self) -> Result<Option<ServiceUser>, Fault> {
        let user = self.service_user()?;
        if let (Some(user), Some(store_dir)) = (&user, &self.store_dir) {
            user.chown_store(store_dir)?;
        }
        Ok(user)
    }

    /// Returns a digest (64 hex digits) of the operator's variables, or `None` if there are none.
    pub fn operator_env_digest(&self) -> Option<String> {
        if self.operator_env.is_empty() {
            return None;
        }

        let texts = self.operator_env.iter().flat_map(|(name, value)| [name.as_str(), value.expose()]);
        Some(digest_parts(Sha256::new(), texts.map(OsStr::new)))
    }

    /// Returns a digest (64 hex digits) of the whole child process command except its user and store directory.
    pub fn digest(&self) -> String {
        let names_and_values = self.env.iter().flat_map(|(name, value)| [name, value]);
        let mut parts = vec![self.binary.as_os_str(), self.cwd.as_os_str()];
        parts.extend(self.args.iter().map(OsString::as_os_str));
        let mut sha = Sha256::new();
        sha.update(self.args.len().to_le_bytes());
        let options = self.operator_env_digest().map(OsString::from);
        let rest = names_and_values.chain(&options).map(OsString::as_os_str);
        digest_parts(sha, parts.into_iter().chain(rest))
    }
}

/// Finishes `sha` with `parts`. Their lengths are included, so that moving a boundary changes the digest.
fn digest_parts<'a>(mut sha: Sha256, parts: impl Iterator<Item = &'a OsStr>) -> String {
    for part in parts {
        sha.update(part.len().to_le_bytes());
        sha.update(part.as_bytes());
    }
    const_hex::encode(sha.finalize())
}

impl fmt::Debug for ChildCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let option_names = self.operator_env.iter().map(|(name, _)| OsStr::new(name));
        let names: Vec<_> = self.env.iter().map(|(name, _)| name.as_os_str()).chain(option_names).collect();
        f.debug_struct("ChildCommand")
            .field("binary", &self.binary)
            .field("args", &self.args)
            .field("env", &names)
            .field("cwd", &self.cwd)
            .field("user", &self.user)
            .finish()
    }
}

/// Filters `vars` down to the variables that child processes inherit: PATH, HOME, TZ and LANG. `main` passes
/// `std::env::vars_os()`.
pub fn inherited_env(vars: impl IntoIterator<Item = (OsString, OsString)>) -> Vec<(OsString, OsString)> {
    let is_inherited = |name: &OsString| INHERITED_ENV_VARS.iter().any(|allowed| name == allowed);
    vars.into_iter().filter(|(name, _)| is_inherited(name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_operator_env(command: ChildCommand, name: &str, value: &str) -> ChildCommand {
        ChildCommand { operator_env: Box::new([(name.to_owned(), Secret::from(value))]), ..command }
    }

    #[test]
    fn child_command_hash_changes_with_program_args_env_cwd_and_argument_boundaries() {
        let base = || ChildCommand::new("/bin/a").args(["b", "c"]).env("D", "e");
        let others = [
            ChildCommand::new("/bin/a").args(["bc"]).env("D", "e"),
            ChildCommand::new("/bin/a").args(["b", "c", "D"]).env("e", ""),
            base().cwd("/tmp"),
            base().env("F", ""),
            with_operator_env(base(), "F", ""),
            with_operator_env(base(), "F", "g"),
            ChildCommand::new("/bin/A").args(["b", "c"]).env("D", "e"),
        ];
        assert_eq!(base().digest(), base().digest());
        let digests: Vec<_> = others.iter().map(ChildCommand::digest).collect();
        for (index, digest) in digests.iter().enumerate() {
            assert_ne!(base().digest(), *digest, "{:?}", others[index]);
            assert!(!digests[..index].contains(digest), "{:?}", others[index]);
        }
    }

    #[test]
    fn debug_output_of_a_child_command_hides_environment_variable_values() {
        let command = with_operator_env(ChildCommand::new("/bin/a").env("TOKEN", "s3cret"), "KEY", "s3cret");
        let output = format!("{command:?}");
        assert!(output.contains("TOKEN") && output.contains("KEY") && !output.contains("s3cret"), "{output}");
    }

    #[test]
    fn child_process_inherits_only_allowlisted_environment_variables() {
        let vars = [("PATH", "/bin"), ("HCLOUD_TOKEN", "x"), ("LANG", "C")];
        let vars = vars.map(|(name, value)| (OsString::from(name), OsString::from(value)));
        let names: Vec<_> = inherited_env(vars).into_iter().map(|(name, _)| name).collect();
        assert_eq!(names, ["PATH", "LANG"]);
    }
}
