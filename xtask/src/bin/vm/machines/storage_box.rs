//! A simulated Storage Box: one directory on a small tmpfs, served by Samba and by Apache's WebDAV.
//!
//! Like the real one, both servers access files as the same user and accept the same credentials. Sub-accounts see only
//! the forests' directory. Scenarios can make it crash, drop packets, fill up, become read-only or change its password.

use std::fs::{self, File};
use std::io::Write as _;
use std::net::Ipv6Addr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal};

use super::run;
use forest_tests::wait::wait_until;

/// The host's address on the bridge, where the Storage Box listens. The image's `/etc/hosts` maps `box.test` to it.
pub(crate) const STORAGE_BOX_IP: &str = "fd77::1";

/// The simulated Storage Box's main account's user name, for both SMB and WebDAV.
pub(crate) const USER: &str = "u12345";
/// The simulated Storage Box's main account's password. It is distinctive, so that leaks can be found.
pub(crate) const PASSWORD: &str = "Zq7'\"$x #: battery";
/// A part of the Storage Box password that no quoting changes. Leak scans search for it.
pub(crate) const PASSWORD_FRAGMENT: &str = "#: battery";
/// The system user that owns the share's files, for both Samba and Apache.
const FILE_OWNER: &str = "www-data";
/// Maximum number of Storage Box sub-accounts. Their names are the main account's plus `-sub1`, `-sub2` and so on.
const MAX_SUBACCOUNTS: u32 = 40;
/// The WebDAV port at which sub-accounts reach the forests' directory.
pub(crate) const SUBACCOUNT_PORT: u16 = 8443;
/// Size of the share in MB, enough for the binaries and a registry.
const SHARE_SIZE_MB: u32 = 192;

/// A handle for managing the simulated Storage Box's sub-accounts.
#[derive(Debug, Clone)]
pub(crate) struct SimulatedStorageBoxSubaccountManager {
    dir: PathBuf,
    samba_config: String,
}

impl SimulatedStorageBoxSubaccountManager {
    /// Sets a Storage Box sub-account's password, or deletes the sub-account if `password` is `None`. Existing sessions
    /// stay open.
    ///
    /// # Errors
    /// Fails if `smbpasswd` or `htpasswd` fails.
    pub(crate) fn set_or_delete(&self, username: &str, password: Option<&str>) -> anyhow::Result<()> {
        // The real provider creates a sub-account's home directory.
        let home = self.dir.join("share/morpheus");
        fs::create_dir_all(&home)?;
        run("chown", &[&format!("{FILE_OWNER}:"), &home.to_string_lossy()])?;
        let users = self.dir.join("apache/accounts");
        let users = users.to_string_lossy();
        match password {
            Some(password) => {
                run_with_stdin(
                    "smbpasswd",
                    &["-c", &self.samba_config, "-s", "-a", username],
                    &format!("{password}\n{password}\n"),
                )?;
                run_with_stdin("htpasswd", &["-iB", &users, username], password)
            }
            None => {
                run_with_stdin("smbpasswd", &["-c", &self.samba_config, "-x", username], "")?;
                run_with_stdin("htpasswd", &["-D", &users, username], "")
            }
        }
    }
}

/// The simulated Storage Box. Its servers are killed on drop.
#[derive(Debug)]
pub(crate) struct SimulatedHetznerStorageBox {
    dir: PathBuf,
    samba: Option<Child>,
    apache: Option<Child>,
}

impl SimulatedHetznerStorageBox {
    pub(super) fn start(dir: &Path, image: &Path) -> anyhow::Result<Self> {
        for folder in ["share", "samba", "apache"] {
            fs::create_dir_all(dir.join(folder))?;
        }
        let share = dir.join("share");
        let share = share.to_str().context("the share's path is not valid UTF-8")?;
        run("mount", &["-t", "tmpfs", "-o", &format!("size={SHARE_SIZE_MB}M,mode=0755"), "tmpfs", share])?;
        fs::write(dir.join("apache/accounts"), "")?;
        add_system_users(dir)?;
        let mut this = Self { dir: dir.to_owned(), samba: None, apache: None };
        this.clear_share()?;
        this.set_password(PASSWORD)?;
        this.start_samba(false)?;
        this.start_apache(image)?;
        Ok(this)
    }

    /// Returns a handle for managing the simulated Storage Box's sub-accounts.
    ///
    /// # Errors
    /// Fails if Samba's configuration cannot be written.
    pub(crate) fn subaccounts(&self) -> anyhow::Result<SimulatedStorageBoxSubaccountManager> {
        Ok(SimulatedStorageBoxSubaccountManager {
            dir: self.dir.clone(),
            samba_config: self.write_samba_config(false)?,
        })
    }

    /// Returns the directory that nodes mount, which the CLI sees as `/morpheus`.
    #[must_use]
    pub(crate) fn forest_dir(&self) -> PathBuf {
        self.dir.join("share/morpheus")
    }

    /// Resets the Storage Box: empty, writable, reachable and with the original password.
    ///
    /// # Errors
    /// Fails if any of these steps fails.
    pub(crate) fn reset(&mut self) -> anyhow::Result<()> {
        self.set_reachable(true)?;
        self.clear_share()?;
        self.set_password(PASSWORD)?;
        self.kill_samba();
        self.start_samba(false)
    }

    fn clear_share(&self) -> anyhow::Result<()> {
        let share = self.dir.join("share");
        for entry in fs::read_dir(&share)? {
            let path = entry?.path();
            if path.is_dir() { fs::remove_dir_all(&path)? } else { fs::remove_file(&path)? }
        }
        fs::create_dir_all(self.forest_dir().join("bin"))?;
        self.chown_share()
    }

    /// Writes the file `name` in the forest's directory on the simulated Storage Box.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub(crate) fn put(&self, name: &str, content: &[u8]) -> anyhow::Result<()> {
        let path = self.forest_dir().join(name);
        fs::write(&path, content).with_context(|| format!("failed to write {}", path.display()))?;
        self.chown_share()
    }

    fn chown_share(&self) -> anyhow::Result<()> {
        let share = self.dir.join("share");
        run("chown", &["-R", &format!("{FILE_OWNER}:"), &share.to_string_lossy()]).map(drop)
    }

    /// Sets the simulated Storage Box's password for both SMB and WebDAV. Existing sessions stay open until Samba is
    /// killed.
    ///
    /// # Errors
    /// Fails if `smbpasswd` or `htpasswd` fails.
    pub(crate) fn set_password(&self, password: &str) -> anyhow::Result<()> {
        self.set_samba_password(password)?;
        let users = self.dir.join("apache/users");
        run_with_stdin("htpasswd", &["-ciB", &users.to_string_lossy(), USER], password)
    }

    /// Sets the simulated Storage Box's password for SMB only.
    ///
    /// # Errors
    /// Fails if `smbpasswd` fails.
    pub(crate) fn set_samba_password(&self, password: &str) -> anyhow::Result<()> {
        let config = self.write_samba_config(false)?;
        run_with_stdin(
            "smbpasswd",
            &["-c", &config, "-s", "-a", FILE_OWNER],
            &format!("{password}\n{password}\n"),
        )
    }

    /// Starts Samba. With `read_only`, it rejects all writes.
    ///
    /// # Errors
    /// Fails if Samba cannot be started.
    pub(crate) fn start_samba(&mut self, read_only: bool) -> anyhow::Result<()> {
        let config = self.write_samba_config(read_only)?;
        let log = self.dir.join("samba/out.log");
        self.samba = Some(spawn_server("smbd", &["-F", "--no-process-group", "-s", &config], &log)?);
        wait_until_listening("Samba", 445);
        Ok(())
    }

    /// Kills Samba and all its connections with SIGKILL.
    pub(crate) fn kill_samba(&mut self) {
        kill_server(&mut self.samba);
    }

    /// Accepts or silently drops packets to the simulated Storage Box's SMB port, 445.
    ///
    /// # Errors
    /// Fails if `nft` fails.
    pub(crate) fn set_reachable(&self, reachable: bool) -> anyhow::Result<()> {
        run("nft", &["add", "table", "inet", "box"])?;
        run("nft", &["delete", "table", "inet", "box"])?;
        if reachable { Ok(()) } else { drop_packets("tcp dport 445") }
    }

    /// Drops packets from `guest` to port 445, until [`Self::set_reachable`] resets the rules.
    ///
    /// # Errors
    /// Fails if `nft` fails.
    pub(crate) fn block_smb_from(&self, guest: Ipv6Addr) -> anyhow::Result<()> {
        drop_packets(&format!("ip6 saddr {guest} tcp dport 445"))
    }

    /// Atomically replaces a file in the forest's directory, as a WebDAV client would.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub(crate) fn replace(&self, name: &str, content: &[u8]) -> anyhow::Result<()> {
        let new = self.forest_dir().join("replacement");
        let path = self.forest_dir().join(name);
        fs::write(&new, content).with_context(|| format!("failed to write {}", new.display()))?;
        run("chown", &[&format!("{FILE_OWNER}:"), &new.to_string_lossy()])?;
        fs::rename(&new, &path).with_context(|| format!("failed to replace {}", path.display()))
    }

    /// Fills the share with a filler file to simulate a full disk. It can be called again to fill space that was freed.
    ///
    /// # Errors
    /// Fails if the filler file cannot be created.
    pub(crate) fn fill(&self) -> anyhow::Result<()> {
        let mut file = File::options().create(true).append(true).open(self.filler_path())?;
        let block = vec![0; 1 << 16];
        while file.write_all(&block).is_ok() {}
        self.chown_share()
    }

    /// Frees `bytes` on a share that was filled to simulate a full disk.
    ///
    /// # Errors
    /// Fails if the share was not filled.
    pub(crate) fn free_bytes(&self, bytes: u64) -> anyhow::Result<()> {
        let file = File::options().write(true).open(self.filler_path())?;
        Ok(file.set_len(file.metadata()?.len().saturating_sub(bytes))?)
    }

    /// Deletes the filler file that simulated a full share.
    ///
    /// # Errors
    /// Fails if the filler file cannot be removed.
    pub(crate) fn remove_filler(&self) -> anyhow::Result<()> {
        Ok(fs::remove_file(self.filler_path())?)
    }

    fn filler_path(&self) -> PathBuf {
        self.dir.join("share/filler")
    }

    pub(super) fn save_logs(&self, dir: &Path) -> anyhow::Result<()> {
        for log in ["samba/log.smbd", "apache/error.log", "apache/access.log"] {
            // A log that was never written is skipped.
            let _ = fs::copy(self.dir.join(log), dir.join(log.replace('/', "-")));
        }
        let _ = fs::copy(self.forest_dir().join("registry.json"), dir.join("registry.json"));
        Ok(())
    }

    fn write_samba_config(&self, read_only: bool) -> anyhow::Result<String> {
        let path = self.dir.join("samba/smb.conf");
        let dir = self.dir.join("samba");
        let dir = dir.display();
        let share = self.dir.join("share");
        let users = self.dir.join("samba/users");
        fs::write(&users, format!("{FILE_OWNER} = {USER}\n"))?;
        let private =
            ["private dir", "lock directory", "state directory", "cache directory", "pid directory"];
        let private = private.map(|key| format!("{key} = {dir}\n")).concat();
        let text = format!(
            "[global]\n\
             server role = standalone server\nserver min protocol = SMB3_11\nsmb ports = 445\n\
             interfaces = br0\nbind interfaces only = yes\ndisable netbios = yes\nmap to guest = never\n\
             {private}ncalrpc dir = {dir}/ncalrpc\npassdb backend = tdbsam:{dir}/passdb.tdb\n\
             username map = {users}\nlog file = {dir}/log.smbd\nlog level = 1\nload printers = no\n\
             disable spoolss = yes\nstore dos attributes = no\n\
             [backup]\npath = {share}\nread only = {read_only}\nforce user = {FILE_OWNER}\nvalid users = {FILE_OWNER}\n\
             [homes]\npath = {share}/morpheus\nread only = {read_only}\nforce user = {FILE_OWNER}\nvalid users = %S\n\
             browseable = no\n",
            users = users.display(),
            share = share.display(),
            read_only = if read_only { "yes" } else { "no" },
        );
        fs::write(&path, text)?;
        Ok(path.to_string_lossy().into_owned())
    }

    fn start_apache(&mut self, image: &Path) -> anyhow::Result<()> {
        let path = self.dir.join("apache/apache.conf");
        let dir = self.dir.join("apache");
        run("chown", &[FILE_OWNER, &dir.to_string_lossy()])?;
        let modules = [
            "mpm_event",
            "authn_core",
            "authn_file",
            "authz_core",
            "authz_user",
            "auth_basic",
            "dav",
            "dav_fs",
            "socache_shmcb",
            "ssl",
        ];
        let modules = modules
            .map(|name| format!("LoadModule {name}_module /usr/lib/apache2/modules/mod_{name}.so\n"))
            .concat();
        let text = format!(
            "{modules}ServerName box.test\nServerRoot {dir}\nPidFile {dir}/pid\nUser {FILE_OWNER}\nGroup {FILE_OWNER}\n\
             Mutex file:{dir} default\nErrorLog {dir}/error.log\nCustomLog {dir}/access.log \"%h %u %m %U %>s %b\"\n\
             Listen [{STORAGE_BOX_IP}]:443\nSSLEngine on\nSSLCertificateFile {image}/box.crt\nSSLCertificateKeyFile {image}/box.key\n\
             DavLockDB {dir}/locks\nDocumentRoot {share}\n\
             <Directory />\nRequire all denied\n</Directory>\n\
             <Directory {share}>\nDav On\nAuthType Basic\nAuthName box\nAuthUserFile {dir}/users\nRequire valid-user\n\
             </Directory>\n\
             Listen [{STORAGE_BOX_IP}]:{SUBACCOUNT_PORT}\n<VirtualHost [{STORAGE_BOX_IP}]:{SUBACCOUNT_PORT}>\nDocumentRoot {share}/morpheus\n\
             <Directory {share}/morpheus>\nAuthUserFile {dir}/accounts\n</Directory>\n</VirtualHost>\n",
            dir = dir.display(),
            image = image.display(),
            share = self.dir.join("share").display(),
        );
        fs::write(&path, text.replace("CustomLog", "#CustomLog"))?;
        let log = dir.join("out.log");
        self.apache =
            Some(spawn_server("apache2", &["-f", &path.to_string_lossy(), "-D", "FOREGROUND"], &log)?);
        wait_until_listening("Apache", 443);
        Ok(())
    }
}

impl Drop for SimulatedHetznerStorageBox {
    fn drop(&mut self) {
        kill_server(&mut self.samba);
        kill_server(&mut self.apache);
    }
}

/// Adds the sub-accounts to `/etc/passwd` in this process's mount namespace, because Samba requires a system user for
/// each login.
fn add_system_users(dir: &Path) -> anyhow::Result<()> {
    let mut text = fs::read_to_string("/etc/passwd")?;
    for n in 1..=MAX_SUBACCOUNTS {
        text.push_str(&format!("{USER}-sub{n}:x:{}:65534::/nonexistent:/usr/sbin/nologin\n", 20_000 + n));
    }
    let file = dir.join("passwd");
    fs::write(&file, text)?;
    run("mount", &["--bind", &file.to_string_lossy(), "/etc/passwd"]).map(drop)
}

fn drop_packets(filter: &str) -> anyhow::Result<()> {
    let rules =
        format!("table inet box {{ chain input {{ type filter hook input priority 0; {filter} drop; }}; }}");
    run("nft", &[&rules]).map(drop)
}

/// Starts a server in its own process group, with its output appended to `log`.
fn spawn_server(program: &str, args: &[&str], log: &Path) -> anyhow::Result<Child> {
    let out = File::options().create(true).append(true).open(log)?;
    Command::new(program)
        .args(args)
        .stdin(Stdio::null())
        .stdout(out.try_clone()?)
        .stderr(out)
        .process_group(0)
        .spawn()
        .with_context(|| format!("failed to start {program}"))
}

fn kill_server(server: &mut Option<Child>) {
    let Some(mut child) = server.take() else { return };
    if let Some(group) = i32::try_from(child.id()).ok().and_then(Pid::from_raw) {
        let _ = rustix::process::kill_process_group(group, Signal::KILL);
    }
    let _ = child.wait();
}

fn wait_until_listening(server_name: &str, port: u16) {
    let address = format!("[{STORAGE_BOX_IP}]:{port}");
    wait_until(&format!("{server_name} listens"), || std::net::TcpStream::connect(&address).ok());
}

fn run_with_stdin(program: &str, args: &[&str], input: &str) -> anyhow::Result<()> {
    let mut child = Command::new(program)
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("failed to run {program}"))?;
    child.stdin.take().context("the child process has no stdin pipe")?.write_all(input.as_bytes())?;
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}
