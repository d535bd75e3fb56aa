//! Builds SSH commands for cloud nodes. Hetzner reuses the addresses of deleted servers, so each forest instance has
//! its own `known_hosts` file. A node may be compromised, so neither the SSH agent, nor X11, nor morpheus's environment
//! variables are forwarded to it.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use forest_core::reason::Reason;
use tokio::process::Command;

use super::labels::Mark;
use crate::config::Machine;
use crate::environment::Environment;
use crate::failure::Failure;
use crate::files;
use crate::forest::hosts::Host;
use crate::shell;

/// Path of the agent binary on a node.
pub const AGENT: &str = "/usr/local/bin/forest-agent";

/// Login user. Hetzner's images have no other.
const USER: &str = "root";

/// Options that the user's SSH configuration cannot override, because ssh uses the first value it finds and reads the
/// command line first.
const OPTIONS: [&str; 12] = [
    "BatchMode=yes",
    "ConnectTimeout=10",
    "ServerAliveInterval=15",
    "StrictHostKeyChecking=accept-new",
    // A multiplexed connection could still lead to the previous owner of the address.
    "ControlMaster=no",
    "ControlPath=none",
    // Hashed entries could not be removed by address.
    "HashKnownHosts=no",
    // A compromised node could otherwise log in elsewhere as the operator, or capture keystrokes.
    "ForwardAgent=no",
    "ForwardX11=no",
    "GSSAPIDelegateCredentials=no",
    "PermitLocalCommand=no",
    "Tunnel=no",
];

/// SSH settings for the nodes of a forest.
#[derive(Debug, Clone)]
pub struct Ssh {
    program: PathBuf,
    key: Option<PathBuf>,
    known_hosts: PathBuf,
    /// Variables removed from ssh's environment, because the user's configuration could forward them.
    hidden: Vec<String>,
}

impl Ssh {
    /// Creates the settings for the nodes of one forest instance.
    ///
    /// # Errors
    /// Returns a [`Failure`] if ssh is not installed or the directory for host keys cannot be created.
    pub fn new(machine: &Machine, mark: &Mark, env: &Environment) -> Result<Self, Failure> {
        let (program, dir) = (program(env)?, known_hosts_dir(env)?);
        files::make_dir(&dir)?;
        let known_hosts = dir.join(known_hosts(mark));
        Ok(Self { program, key: private_key(machine), known_hosts, hidden: env.own_names() })
    }

    /// Returns an ssh command that runs `remote_args` on `host`. `extra_options` holds additional ssh options.
    pub fn command(&self, host: Host, more: &[&str], words: &[&str]) -> Command {
        tracing::debug!("ssh {}: {}", host.ip(), words.join(" "));
        let mut command = Command::new(&self.program);
        command.args(self.arguments(host, more, words)).stdin(Stdio::null()).kill_on_drop(true);
        for name in &self.hidden {
            command.env_remove(name);
        }
        command
    }

    /// Returns the ssh arguments that run `remote_args` on `host`. `extra_options` holds additional ssh options.
    pub fn arguments(&self, host: Host, more: &[&str], words: &[&str]) -> Vec<String> {
        let known_hosts = format!("UserKnownHostsFile={}", quoted(&self.known_hosts));
        // A remote command must not open the user's configured port forwards. A tunnel has no remote command and needs
        // forwarding.
        let forwards = (!words.is_empty()).then_some("ClearAllForwardings=yes");
        let options = OPTIONS.iter().copied().chain([known_hosts.as_str()]).chain(forwards);
        let mut all: Vec<String> = options.flat_map(|option| ["-o", option]).map(str::to_owned).collect();
        if let Some(key) = &self.key {
            all.extend(["-i".to_owned(), key.display().to_string()]);
        }
        all.extend(more.iter().map(|text| (*text).to_owned()));
        all.extend(["-l".to_owned(), USER.to_owned(), "--".to_owned(), host.ip().to_string()]);
        all.extend(words.iter().map(|word| shell::quoted(word)));
        all
    }
}

impl Ssh {
    /// Removes the host key of a deleted server, because a new server may get its address.
    pub fn forget(&self, ip: IpAddr) {
        let Ok(text) = std::fs::read_to_string(&self.known_hosts) else { return };
        let is_its = |line: &&str| line.split([' ', ',']).next() == Some(&ip.to_string());
        let rest: String =
            text.lines().filter(|line| !is_its(line)).map(|line| format!("{line}\n")).collect();
        if rest != text {
            // A stale key only causes an ssh error that names the file.
            let _ = std::fs::write(&self.known_hosts, rest);
        }
    }
}

/// Quotes a path for an ssh option that takes several paths and expands `%` tokens.
fn quoted(path: &Path) -> String {
    let text = path.display().to_string().replace('\\', r"\\").replace('"', "\\\"").replace('%', "%%");
    format!("\"{text}\"")
}

pub fn forget(mark: &Mark, env: &Environment) {
    if let Ok(dir) = known_hosts_dir(env) {
        // The file may not exist.
        let _ = std::fs::remove_file(dir.join(known_hosts(mark)));
    }
}

fn known_hosts_dir(env: &Environment) -> Result<PathBuf, Failure> {
    let state = env.xdg("XDG_STATE_HOME", ".local/state");
    state.map(|state| state.join("morpheus/known_hosts")).ok_or_else(|| {
        Failure::new(Reason::LocalState, "cannot locate the state directory: set HOME or XDG_STATE_HOME")
    })
}

fn known_hosts(mark: &Mark) -> String {
    format!("{}-{}", mark.forest, mark.planting)
}

/// Returns the path of the private key, if it is next to the configured public key.
pub fn private_key(machine: &Machine) -> Option<PathBuf> {
    let public = machine.key_path.as_ref()?;
    let private = public.with_extension("");
    (private != *public && private.exists()).then_some(private)
}

/// Finds a binary in `PATH`.
pub fn in_path(name: &str, env: &Environment) -> Option<PathBuf> {
    let dirs = std::env::split_paths(env.get("PATH").unwrap_or_default());
    dirs.filter(|dir| dir.is_absolute()).map(|dir| dir.join(name)).find(|path: &PathBuf| Path::is_file(path))
}

/// Returns the path of the `ssh` binary.
///
/// # Errors
/// Returns a [`Failure`] if it is not in `PATH`.
pub fn program(env: &Environment) -> Result<PathBuf, Failure> {
    in_path("ssh", env).ok_or_else(|| {
        let message = "ssh is not in PATH: install it (Debian, Ubuntu: sudo apt-get install openssh-client)";
        Failure::new(Reason::ProgramMissing, message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a home directory that contains a fake `ssh`, and a host address.
    fn home() -> (tempfile::TempDir, Host) {
        let home = tempfile::tempdir().unwrap();
        std::fs::write(home.path().join("ssh"), "").unwrap();
        (home, Host::told("2001:db8::1".parse().unwrap()))
    }

    fn mark() -> Mark {
        Mark { forest: "grove".parse().unwrap(), planting: "p1".to_owned() }
    }

    #[test]
    fn known_hosts_path_with_special_characters_is_quoted() {
        let (home, host) = home();
        let home = home.path().to_str().unwrap();
        let state = format!(r#"{home}/my "own" 100%d\state"#);
        let env = Environment::from([("XDG_STATE_HOME", state.as_str()), ("PATH", home)]);
        let ssh = Ssh::new(&Machine::default(), &mark(), &env).unwrap();
        let line = ssh.arguments(host, &[], &[]);
        let option = line.iter().find_map(|word| word.strip_prefix("UserKnownHostsFile=")).unwrap();
        let due = format!(r#""{home}/my \"own\" 100%%d\\state/morpheus/known_hosts/grove-p1""#);
        assert_eq!(option, due);
    }

    #[test]
    fn ssh_runs_in_batch_mode_with_removable_host_keys_per_forest_instance() {
        let (home, host) = home();
        let path = home.path().to_str().unwrap();
        let env = Environment::from([("HOME", path), ("PATH", path)]);
        let key = home.path().join("id_ed25519");
        std::fs::write(&key, "").unwrap();
        let machine = Machine { key_path: Some(key.with_extension("pub")), ..Machine::default() };
        let ssh = Ssh::new(&machine, &mark(), &env).unwrap();
        let line = ssh.arguments(host, &["-N"], &["true", "a;b"]).join(" ");
        assert!(line.contains("BatchMode=yes") && line.contains("known_hosts/grove-p1"), "{line}");
        assert!(line.contains(&format!("-i {}", key.display())), "{line}");
        assert!(line.ends_with("-N -l root -- 2001:db8::1 'true' 'a;b'"), "{line}");
        let known = home.path().join(".local/state/morpheus/known_hosts/grove-p1");
        std::fs::write(&known, "2001:db8::1 ssh-ed25519 A\n2001:db8::11 ssh-ed25519 B\n").unwrap();
        ssh.forget(host.ip());
        assert_eq!(std::fs::read_to_string(&known).unwrap(), "2001:db8::11 ssh-ed25519 B\n");
        forget(&mark(), &env);
        assert_eq!(home.path().join(".local/state/morpheus/known_hosts").read_dir().unwrap().count(), 0);
    }

    /// Runs the real ssh against a configuration that enables all forwarding for every host.
    #[tokio::test]
    async fn user_config_cannot_enable_forwarding_to_a_node() {
        let (home, host) = home();
        let path = format!("{}:/usr/bin:/bin", home.path().display());
        std::fs::remove_file(home.path().join("ssh")).unwrap();
        let home = home.path().to_str().unwrap();
        let env = Environment::from([("HOME", home), ("PATH", &path), ("HCLOUD_TOKEN", "t")]);
        if program(&env).is_err() {
            return;
        }
        let config = format!("{home}/config");
        let lent =
            ["forwardagent", "forwardx11", "gssapidelegatecredentials", "permitlocalcommand", "tunnel"];
        let all: String = lent.iter().map(|name| format!("  {name} yes\n")).collect();
        std::fs::write(&config, format!("Host *\n{all}")).unwrap();
        let ssh = Ssh::new(&Machine::default(), &mark(), &env).unwrap();
        let mut command = ssh.command(host, &["-G", "-F", &config], &[]);
        let hidden =
            command.as_std().get_envs().any(|(name, value)| name == "HCLOUD_TOKEN" && value.is_none());
        assert!(hidden, "the token must be removed from the environment, or SendEnv could forward it");
        let output = command.output().await.unwrap();
        let said = String::from_utf8(output.stdout).unwrap();
        for name in lent {
            let value = said.lines().find_map(|line| line.strip_prefix(&format!("{name} ")));
            assert!(["no", "false"].contains(&value.unwrap_or("no")), "{name} {value:?}");
        }
        assert!(said.contains("batchmode yes"), "{said} {output:?}", output = output.stderr);
    }
}
