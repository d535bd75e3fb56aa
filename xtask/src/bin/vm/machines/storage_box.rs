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

use super::lab::BOX;
use super::run;
use forest_tests::wait::until;

/// The main account's user name, for both SMB and WebDAV.
pub(crate) const USER: &str = "u12345";
/// The main account's password. It is distinctive, so that leaks can be found.
pub(crate) const PASSWORD: &str = "Zq7'\"$x #: battery";
/// A part of the password that no quoting changes. Leak scans search for it.
pub(crate) const NEEDLE: &str = "#: battery";
/// The system user that owns the files, for both Samba and Apache.
const OWNER: &str = "www-data";
/// Maximum number of sub-accounts. Their names are the main account's plus `-sub1`, `-sub2` and so on.
const ACCOUNTS: u32 = 40;
/// The WebDAV host and port at which sub-accounts reach the forests' directory.
pub(crate) const ACCOUNTS_HOST: &str = "box.test:8443";
/// Size of the share in MB, enough for the binaries and a registry.
const ROOM: u32 = 192;

/// A handle for managing the sub-accounts.
#[derive(Debug, Clone)]
pub(crate) struct Accounts {
    dir: PathBuf,
    samba_config: String,
}

impl Accounts {
    /// Sets a sub-account's password, or deletes the sub-account if `password` is `None`. Existing sessions stay open.
    ///
    /// # Errors
    /// Fails if `smbpasswd` or `htpasswd` fails.
    pub(crate) fn change(&self, username: &str, password: Option<&str>) -> anyhow::Result<()> {
        // The real provider creates a sub-account's home directory.
        let home = self.dir.join("share/morpheus");
        fs::create_dir_all(&home)?;
        run("chown", &[&format!("{OWNER}:"), &home.to_string_lossy()])?;
        let users = self.dir.join("apache/accounts");
        let users = users.to_string_lossy();
        match password {
            Some(password) => {
                piped(
                    "smbpasswd",
                    &["-c", &self.samba_config, "-s", "-a", username],
                    &format!("{password}\n{password}\n"),
                )?;
                piped("htpasswd", &["-iB", &users, username], password)
            }
            None => {
                piped("smbpasswd", &["-c", &self.samba_config, "-x", username], "")?;
                piped("htpasswd", &["-D", &users, username], "")
            }
        }
    }
}

/// The simulated Storage Box. Its servers are killed on drop.
#[derive(Debug)]
pub(crate) struct StorageBox {
    dir: PathBuf,
    samba: Option<Child>,
    apache: Option<Child>,
}

impl StorageBox {
    pub(super) fn start(dir: &Path, image: &Path) -> anyhow::Result<Self> {
        for folder in ["share", "samba", "apache"] {
            fs::create_dir_all(dir.join(folder))?;
        }
        let share = dir.join("share");
        let share = share.to_str().context("the share's path is not valid UTF-8")?;
        run("mount", &["-t", "tmpfs", "-o", &format!("size={ROOM}M,mode=0755"), "tmpfs", share])?;
        fs::write(dir.join("apache/accounts"), "")?;
        known_to_the_system(dir)?;
        let mut this = Self { dir: dir.to_owned(), samba: None, apache: None };
        this.empty()?;
        this.password(PASSWORD)?;
        this.start_samba(false)?;
        this.start_apache(image)?;
        Ok(this)
    }

    /// Returns a handle for managing the sub-accounts.
    ///
    /// # Errors
    /// Fails if Samba's configuration cannot be written.
    pub(crate) fn accounts(&self) -> anyhow::Result<Accounts> {
        Ok(Accounts { dir: self.dir.clone(), samba_config: self.samba_config(false)? })
    }

    /// Returns the directory that nodes mount, which the CLI sees as `/morpheus`.
    #[must_use]
    pub(crate) fn forest(&self) -> PathBuf {
        self.dir.join("share/morpheus")
    }

    /// Resets the Storage Box: empty, writable, reachable and with the original password.
    ///
    /// # Errors
    /// Fails if any of these steps fails.
    pub(crate) fn renew(&mut self) -> anyhow::Result<()> {
        self.reachable(true)?;
        self.empty()?;
        self.password(PASSWORD)?;
        self.kill_samba();
        self.start_samba(false)
    }

    fn empty(&self) -> anyhow::Result<()> {
        let share = self.dir.join("share");
        for entry in fs::read_dir(&share)? {
            let path = entry?.path();
            if path.is_dir() { fs::remove_dir_all(&path)? } else { fs::remove_file(&path)? }
        }
        fs::create_dir_all(self.forest().join("bin"))?;
        self.hand_over()
    }

    /// Writes the file `name` in the forest's directory.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub(crate) fn put(&self, name: &str, content: &[u8]) -> anyhow::Result<()> {
        let path = self.forest().join(name);
        fs::write(&path, content).with_context(|| format!("failed to write {}", path.display()))?;
        self.hand_over()
    }

    fn hand_over(&self) -> anyhow::Result<()> {
        let share = self.dir.join("share");
        run("chown", &["-R", &format!("{OWNER}:"), &share.to_string_lossy()]).map(drop)
    }

    /// Sets the password for both SMB and WebDAV. Existing sessions stay open until Samba is killed.
    ///
    /// # Errors
    /// Fails if `smbpasswd` or `htpasswd` fails.
    pub(crate) fn password(&self, password: &str) -> anyhow::Result<()> {
        self.samba_password(password)?;
        let users = self.dir.join("apache/users");
        piped("htpasswd", &["-ciB", &users.to_string_lossy(), USER], password)
    }

    /// Sets the password for SMB only.
    ///
    /// # Errors
    /// Fails if `smbpasswd` fails.
    pub(crate) fn samba_password(&self, password: &str) -> anyhow::Result<()> {
        let config = self.samba_config(false)?;
        piped("smbpasswd", &["-c", &config, "-s", "-a", OWNER], &format!("{password}\n{password}\n"))
    }

    /// Starts Samba. With `read_only`, it rejects all writes.
    ///
    /// # Errors
    /// Fails if Samba cannot be started.
    pub(crate) fn start_samba(&mut self, read_only: bool) -> anyhow::Result<()> {
        let config = self.samba_config(read_only)?;
        let log = self.dir.join("samba/out.log");
        self.samba = Some(serve("smbd", &["-F", "--no-process-group", "-s", &config], &log)?);
        listening("Samba", 445);
        Ok(())
    }

    /// Kills Samba and all its connections with SIGKILL.
    pub(crate) fn kill_samba(&mut self) {
        end(&mut self.samba);
    }

    /// Accepts or silently drops packets to port 445.
    ///
    /// # Errors
    /// Fails if `nft` fails.
    pub(crate) fn reachable(&self, reachable: bool) -> anyhow::Result<()> {
        run("nft", &["add", "table", "inet", "box"])?;
        run("nft", &["delete", "table", "inet", "box"])?;
        if reachable { Ok(()) } else { drop_packets("tcp dport 445") }
    }

    /// Drops packets from `guest` to port 445, until [`Self::reachable`] resets the rules.
    ///
    /// # Errors
    /// Fails if `nft` fails.
    pub(crate) fn unreachable_from(&self, guest: Ipv6Addr) -> anyhow::Result<()> {
        drop_packets(&format!("ip6 saddr {guest} tcp dport 445"))
    }

    /// Atomically replaces a file in the forest's directory, as a WebDAV client would.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub(crate) fn replace(&self, name: &str, content: &[u8]) -> anyhow::Result<()> {
        let (new, path) = (self.forest().join("replacement"), self.forest().join(name));
        fs::write(&new, content).with_context(|| format!("failed to write {}", new.display()))?;
        run("chown", &[&format!("{OWNER}:"), &new.to_string_lossy()])?;
        fs::rename(&new, &path).with_context(|| format!("failed to replace {}", path.display()))
    }

    /// Fills the share completely. It can be called again to fill space that was freed.
    ///
    /// # Errors
    /// Fails if the filler file cannot be created.
    pub(crate) fn fill(&self) -> anyhow::Result<()> {
        let mut file = File::options().create(true).append(true).open(self.filling())?;
        let block = vec![0; 1 << 16];
        while file.write_all(&block).is_ok() {}
        self.hand_over()
    }

    /// Frees `bytes` on a share that was filled.
    ///
    /// # Errors
    /// Fails if the share was not filled.
    pub(crate) fn room(&self, bytes: u64) -> anyhow::Result<()> {
        let file = File::options().write(true).open(self.filling())?;
        Ok(file.set_len(file.metadata()?.len().saturating_sub(bytes))?)
    }

    /// Frees all the space that was filled.
    ///
    /// # Errors
    /// Fails if the filler file cannot be removed.
    pub(crate) fn free(&self) -> anyhow::Result<()> {
        Ok(fs::remove_file(self.filling())?)
    }

    fn filling(&self) -> PathBuf {
        self.dir.join("share/filler")
    }

    pub(super) fn keep(&self, dir: &Path) -> anyhow::Result<()> {
        for log in ["samba/log.smbd", "apache/error.log", "apache/access.log"] {
            // A log that was never written is skipped.
            let _ = fs::copy(self.dir.join(log), dir.join(log.replace('/', "-")));
        }
        let _ = fs::copy(self.forest().join("registry.json"), dir.join("registry.json"));
        Ok(())
    }

    fn samba_config(&self, read_only: bool) -> anyhow::Result<String> {
        let path = self.dir.join("samba/smb.conf");
        let dir = self.dir.join("samba");
        let (dir, share) = (dir.display(), self.dir.join("share"));
        let users = self.dir.join("samba/users");
        fs::write(&users, format!("{OWNER} = {USER}\n"))?;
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
             [backup]\npath = {share}\nread only = {read_only}\nforce user = {OWNER}\nvalid users = {OWNER}\n\
             [homes]\npath = {share}/morpheus\nread only = {read_only}\nforce user = {OWNER}\nvalid users = %S\n\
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
        run("chown", &[OWNER, &dir.to_string_lossy()])?;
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
            "{modules}ServerName box.test\nServerRoot {dir}\nPidFile {dir}/pid\nUser {OWNER}\nGroup {OWNER}\n\
             Mutex file:{dir} default\nErrorLog {dir}/error.log\nCustomLog {dir}/access.log \"%h %u %m %U %>s %b\"\n\
             Listen [{BOX}]:443\nSSLEngine on\nSSLCertificateFile {image}/box.crt\nSSLCertificateKeyFile {image}/box.key\n\
             DavLockDB {dir}/locks\nDocumentRoot {share}\n\
             <Directory />\nRequire all denied\n</Directory>\n\
             <Directory {share}>\nDav On\nAuthType Basic\nAuthName box\nAuthUserFile {dir}/users\nRequire valid-user\n\
             </Directory>\n\
             Listen [{BOX}]:8443\n<VirtualHost [{BOX}]:8443>\nDocumentRoot {share}/morpheus\n\
             <Directory {share}/morpheus>\nAuthUserFile {dir}/accounts\n</Directory>\n</VirtualHost>\n",
            dir = dir.display(),
            image = image.display(),
            share = self.dir.join("share").display(),
        );
        fs::write(&path, text.replace("CustomLog", "#CustomLog"))?;
        let log = dir.join("out.log");
        self.apache = Some(serve("apache2", &["-f", &path.to_string_lossy(), "-D", "FOREGROUND"], &log)?);
        listening("Apache", 443);
        Ok(())
    }
}

impl Drop for StorageBox {
    fn drop(&mut self) {
        end(&mut self.samba);
        end(&mut self.apache);
    }
}

/// Adds the sub-accounts to `/etc/passwd` in this process's mount namespace, because Samba requires a system user for
/// each login.
fn known_to_the_system(dir: &Path) -> anyhow::Result<()> {
    let mut text = fs::read_to_string("/etc/passwd")?;
    for n in 1..=ACCOUNTS {
        text.push_str(&format!("{USER}-sub{n}:x:{}:65534::/nonexistent:/usr/sbin/nologin\n", 20_000 + n));
    }
    let file = dir.join("passwd");
    fs::write(&file, text)?;
    run("mount", &["--bind", &file.to_string_lossy(), "/etc/passwd"]).map(drop)
}

fn drop_packets(which: &str) -> anyhow::Result<()> {
    let rules =
        format!("table inet box {{ chain input {{ type filter hook input priority 0; {which} drop; }}; }}");
    run("nft", &[&rules]).map(drop)
}

/// Starts a server in its own process group, with its output appended to `log`.
fn serve(program: &str, args: &[&str], log: &Path) -> anyhow::Result<Child> {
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

fn end(server: &mut Option<Child>) {
    let Some(mut child) = server.take() else { return };
    if let Some(group) = i32::try_from(child.id()).ok().and_then(Pid::from_raw) {
        let _ = rustix::process::kill_process_group(group, Signal::KILL);
    }
    let _ = child.wait();
}

fn listening(what: &str, port: u16) {
    let address = format!("[{BOX}]:{port}");
    until(&format!("{what} listens"), || std::net::TcpStream::connect(&address).ok());
}

fn piped(program: &str, args: &[&str], input: &str) -> anyhow::Result<()> {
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
