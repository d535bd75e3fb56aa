//! A real WebDAV server for tests: Apache with `mod_dav` and basic authentication. Each instance has its own directory
//! and loopback address, and stops with the test.
//!
//! The user who runs the tests owns its files, because one account owns all files on a real share, for both backends.
//! Apache refuses to serve as root, so under root it runs in a user namespace that maps root to another uid.

use std::fmt::Write as _;
use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use forest_webdav::{HttpTransport, WebDavBackend, WebDavClient, WebDavCredentials, WebDavRegistryUrl};
use rustix::process::{Pid, Signal, kill_process_group};
use tempfile::TempDir;

use crate::fake_hetzner::STORAGE_BOX_DOMAIN;
use crate::process;
use crate::wait::wait_until;

/// Path of the Apache binary. `make test-system` installs it.
const APACHE_BINARY: &str = "/usr/sbin/apache2";
const MODULES_DIR: &str = "/usr/lib/apache2/modules";
/// The WebDAV port of the main account.
pub const PORT: u16 = 8480;
/// The WebDAV port for simulated Storage Box sub-accounts, which see only the forests' directory.
pub const SUBACCOUNT_PORT: u16 = 8490;
/// The forests' directory on the simulated Storage Box, which is the home directory of the sub-accounts.
const SUBACCOUNT_HOME: &str = "morpheus";

/// The user name of the simulated Storage Box's main account.
pub const USER: &str = "u12345";
/// The password of the simulated Storage Box's main account. Tests also use it as a canary to detect leaks.
pub const PASSWORD: &str = "canary-of-webdav";
/// The SHA-1 hash of the WebDAV test password, in the format of Apache's password file.
const PASSWORD_SHA: &str = "{SHA}aSQqg2F/5OUQVap1ehIEG0+ymBc=";

/// Configuration options for the Apache WebDAV test server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ApacheOptions {
    /// Whether to serve TLS with a self-signed certificate, which is stored at [`ApacheServer::certificate_path`].
    pub tls: bool,
    /// Whether the WebDAV server ignores the `If-Match` and `If-None-Match` headers.
    pub ignore_conditional_headers: bool,
    /// Whether to derive ETags from file contents. Such ETags are never weak, so conditional requests always work.
    pub content_etags: bool,
}

/// An Apache server, which is stopped on drop.
#[derive(Debug)]
pub struct ApacheServer {
    dir: TempDir,
    address: SocketAddr,
    options: ApacheOptions,
    /// The network namespace that Apache runs in, or `None` for the current one.
    namespace: Option<String>,
    child: Option<Child>,
}

impl ApacheServer {
    /// Starts an Apache WebDAV server. Its directory is in memory (`/dev/shm`) if possible.
    ///
    /// # Panics
    /// Panics if Apache is not installed or does not start.
    #[must_use]
    pub fn start(options: ApacheOptions) -> Self {
        let ip = Ipv4Addr::new(127, rand::random_range(100..120), rand::random(), rand::random_range(1..255));
        Self::start_at((ip, PORT).into(), None, options)
    }

    /// Starts an Apache WebDAV server in the named network namespace.
    ///
    /// # Panics
    /// Panics in the same cases as [`Self::start`].
    #[must_use]
    pub fn start_in_namespace(namespace: &str, ip: Ipv6Addr, options: ApacheOptions) -> Self {
        Self::start_at((ip, PORT).into(), Some(namespace.to_owned()), options)
    }

    fn start_at(address: SocketAddr, namespace: Option<String>, options: ApacheOptions) -> Self {
        assert!(Path::new(APACHE_BINARY).exists(), "Apache is not installed: run `make test-system`");
        let dir = tempfile::Builder::new()
            .prefix("apache.")
            .tempdir_in("/dev/shm")
            .or_else(|_| tempfile::tempdir());
        let mut apache = Self {
            dir: dir.expect("failed to create a directory"),
            address,
            options,
            namespace,
            child: None,
        };
        apache.write_files().expect("failed to write Apache's configuration files");
        apache.spawn();
        apache
    }

    /// Returns the directory that Apache serves.
    #[must_use]
    pub fn root(&self) -> PathBuf {
        self.dir.path().join("root")
    }

    /// Returns the URL of `path`, which is relative to the served directory.
    #[must_use]
    pub fn url(&self, path: &str) -> String {
        format!("{}://{}/{path}", if self.options.tls { "https" } else { "http" }, self.address)
    }

    /// Offers `contents` for download without a login, in place of any earlier file with this `name`, and returns the URL.
    ///
    /// The URL redirects to the file, as that of a release on GitHub does. `unencrypted/NAME` redirects to plain HTTP.
    ///
    /// # Panics
    /// Panics if the file cannot be written.
    #[expect(clippy::must_use_candidate, reason = "a caller that replaces a file knows its URL")]
    pub fn publish_release(&self, name: &str, contents: &[u8]) -> String {
        let dir = self.dir.path().join("downloads");
        fs::create_dir_all(&dir).expect("failed to create the directory for downloads");
        fs::write(dir.join(name), contents).expect("failed to write the release");
        self.url(&format!("releases/{name}"))
    }

    /// Returns the path of the Apache server's PEM certificate.
    #[must_use]
    pub fn certificate_path(&self) -> PathBuf {
        self.dir.path().join("cert.pem")
    }

    /// Changes the main WebDAV account's password in the password file `users`.
    ///
    /// # Panics
    /// Panics if Python is not installed or the file cannot be written.
    pub fn change_password(users: &Path, password: &str) {
        fs::write(users, format!("{USER}:{}\n", hash_password(password)))
            .expect("failed to write the password file");
    }

    /// Sets a WebDAV sub-account's password in the file `accounts`, or deletes the sub-account if `password` is `None`.
    ///
    /// # Panics
    /// Panics in the same cases as [`Self::change_password`].
    pub fn set_subaccount(accounts: &Path, username: &str, password: Option<&str>) {
        let previous = fs::read_to_string(accounts).unwrap_or_default();
        // The real provider creates a sub-account's home directory.
        let home = accounts.with_file_name("root").join(SUBACCOUNT_HOME);
        fs::create_dir_all(home).expect("failed to create the sub-account's home directory");
        let others = previous.lines().filter(|line| line.split(':').next() != Some(username));
        let entry = password.map(|password| format!("{username}:{}", hash_password(password)));
        let lines: Vec<String> = others.map(str::to_owned).chain(entry).collect();
        let temp_file = accounts.with_extension("new");
        fs::write(&temp_file, lines.join("\n") + "\n").expect("failed to write the password file");
        fs::rename(temp_file, accounts).expect("failed to replace the sub-accounts' password file");
    }

    /// Returns the path of Apache's password file for Storage Box sub-accounts.
    #[must_use]
    pub fn subaccounts_file(&self) -> PathBuf {
        self.dir.path().join("accounts")
    }

    /// Returns the `host:port` that Storage Box sub-accounts connect to.
    #[must_use]
    pub fn subaccount_host(&self) -> String {
        SocketAddr::new(self.address.ip(), SUBACCOUNT_PORT).to_string()
    }

    /// Returns the path of Apache's password file for the main Storage Box account.
    #[must_use]
    pub fn users_file(&self) -> PathBuf {
        self.dir.path().join("users")
    }

    /// Returns the contents of Apache's error log.
    #[must_use]
    pub fn error_log(&self) -> String {
        fs::read_to_string(self.dir.path().join("error.log")).unwrap_or_default()
    }

    /// Returns the method and the path of each request that the main account has completed.
    #[must_use]
    pub fn operator_requests(&self) -> Vec<String> {
        let log = fs::read_to_string(self.dir.path().join("access.log")).unwrap_or_default();
        let prefix = format!("{USER} ");
        log.lines().filter_map(|line| line.strip_prefix(&prefix)).map(str::to_owned).collect()
    }

    /// Returns the WebDAV location of `path`, which is relative to the served directory.
    ///
    /// # Panics
    /// Panics if `path` does not name a document.
    #[must_use]
    pub fn location(&self, path: &str) -> WebDavRegistryUrl {
        WebDavRegistryUrl::parse(&self.url(path)).expect("invalid WebDAV URL")
    }

    /// Returns the production WebDAV client, with the main Storage Box account's credentials.
    ///
    /// # Panics
    /// Panics if the client cannot be created.
    #[must_use]
    pub fn client(&self) -> WebDavClient {
        let login = WebDavCredentials { username: USER.to_owned(), password: PASSWORD.into() };
        WebDavClient::new(&self.location("registry.json"), login).expect("failed to create the WebDAV client")
    }

    /// Returns a registry backend for the directory of the WebDAV file at `path`, using `http` as its transport.
    #[must_use]
    pub fn backend_with_transport(&self, path: &str, http: impl HttpTransport + 'static) -> WebDavBackend {
        WebDavBackend::new(self.location(path), Box::new(http))
    }

    /// Returns a registry backend for the directory of the WebDAV file at `path`.
    #[must_use]
    pub fn backend(&self, path: &str) -> WebDavBackend {
        self.backend_with_transport(path, self.client())
    }

    /// Kills the Apache server to simulate a crash.
    pub fn kill(&mut self) {
        self.stop_with(Signal::KILL);
    }

    /// Starts the Apache process, for example after it was killed.
    ///
    /// # Panics
    /// Panics if the server does not start.
    pub fn spawn(&mut self) {
        // Apache exits with the thread that started it, even if the test is killed.
        let setpriv_args = ["setpriv", "--pdeathsig", "TERM", APACHE_BINARY];
        let mut command = if rustix::process::geteuid().is_root() {
            let mut command = match &self.namespace {
                None => Command::new("unshare"),
                Some(namespace) => {
                    let mut command = Command::new("ip");
                    command.args(["netns", "exec", namespace, "unshare"]);
                    command
                }
            };
            command.args(["--user", "--map-user=1000", "--map-group=1000"]).args(setpriv_args);
            command
        } else {
            let mut command = Command::new(setpriv_args[0]);
            command.args(&setpriv_args[1..]);
            command
        };
        command.arg("-f").arg(self.dir.path().join("apache.conf")).arg("-DFOREGROUND");
        command.process_group(0).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::inherit());
        let mut child = command.spawn().expect("failed to start Apache");
        wait_until("Apache listens", || {
            let exit_status = child.try_wait().expect("failed to query the child's exit status");
            assert!(exit_status.is_none(), "Apache exited with {exit_status:?}: {}", self.error_log());
            match &self.namespace {
                None => TcpStream::connect_timeout(&self.address, Duration::from_secs(1)).is_ok(),
                // Apache writes its pid file once it is listening.
                Some(_) => self.dir.path().join("pid").exists(),
            }
            .then_some(())
        });
        self.child = Some(child);
    }

    fn stop_with(&mut self, signal: Signal) {
        let Some(mut child) = self.child.take() else {
            return;
        };
        let group = i32::try_from(child.id()).ok().and_then(Pid::from_raw).expect("invalid pid");
        // The process group may have exited already.
        let _ = kill_process_group(group, signal);
        let _ = child.wait();
        let all_exited = || process::processes_using(self.dir.path()).is_empty().then_some(());
        wait_until("all Apache processes have exited", || {
            let _ = kill_process_group(group, Signal::KILL);
            all_exited()
        });
    }

    fn write_files(&self) -> std::io::Result<()> {
        let dir = self.dir.path();
        fs::create_dir(self.root())?;
        fs::write(dir.join("users"), format!("{USER}:{PASSWORD_SHA}\n"))?;
        fs::write(self.subaccounts_file(), "")?;
        if self.options.tls {
            let names = vec![self.address.ip().to_string(), format!("*.{STORAGE_BOX_DOMAIN}")];
            let certified_key = rcgen::generate_simple_self_signed(names)
                .expect("failed to generate a self-signed certificate");
            fs::write(self.certificate_path(), certified_key.cert.pem())?;
            fs::write(dir.join("key.pem"), certified_key.signing_key.serialize_pem())?;
        }
        fs::write(dir.join("apache.conf"), self.config())
    }

    fn config(&self) -> String {
        let dir = self.dir.path().display();
        let mut modules =
            "mpm_event authn_core authn_file authz_core authz_user auth_basic dav dav_fs headers alias"
                .to_owned();
        let mut extra_directives = String::new();
        if self.options.tls {
            modules.push_str(" ssl");
            extra_directives
                .push_str("SSLEngine on\nSSLCertificateFile cert.pem\nSSLCertificateKeyFile key.pem\n");
        }
        if self.options.ignore_conditional_headers {
            extra_directives
                .push_str("RequestHeader unset If-Match early\nRequestHeader unset If-None-Match early\n");
        }
        if self.options.content_etags {
            extra_directives.push_str("FileETag Digest\n");
        }
        let mut text = format!("ServerRoot {dir}\nDefaultRuntimeDir {dir}\n");
        for module in modules.split(' ') {
            // Writing to a String cannot fail.
            let _ = writeln!(text, "LoadModule {module}_module {MODULES_DIR}/mod_{module}.so");
        }
        text + &format!(
            "ServerName localhost\nListen {address}\nPidFile pid\nErrorLog error.log\nMutex file:{dir}\n\
             CustomLog access.log \"%u %m %U\"\n\
             StartServers 1\nServerLimit 1\nThreadsPerChild 40\nMaxRequestWorkers 40\n\
             KeepAliveTimeout 60\nMaxKeepAliveRequests 0\n\
             DocumentRoot {dir}/root\nDavLockDB {dir}/locks\n{extra_directives}\
             <Directory {dir}/root>\nDav on\nAuthType Basic\nAuthName share\nAuthUserFile users\n\
             Require valid-user\n</Directory>\n\
             Redirect /releases/ /downloads/\nRedirect /unencrypted/ http://{address}/downloads/\n\
             Alias /downloads/ {dir}/downloads/\n\
             Listen {accounts}\n<VirtualHost {accounts}>\nDocumentRoot {dir}/root/{SUBACCOUNT_HOME}\n\
             <Directory {dir}/root/{SUBACCOUNT_HOME}>\nAuthUserFile accounts\n</Directory>\n</VirtualHost>\n",
            address = self.address,
            accounts = self.subaccount_host(),
        )
    }
}

/// Hashes a password into the format of Apache's password file.
fn hash_password(password: &str) -> String {
    let script = "import base64, hashlib, sys; print(base64.b64encode(hashlib.sha1(sys.argv[1].encode()).digest()).decode())";
    let output =
        Command::new("python3").args(["-c", script, password]).output().expect("failed to run python3");
    let digest = String::from_utf8(output.stdout).expect("the password hash is not UTF-8");
    format!("{{SHA}}{}", digest.trim())
}

impl Drop for ApacheServer {
    fn drop(&mut self) {
        self.stop_with(Signal::TERM);
    }
}
