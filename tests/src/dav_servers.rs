//! Runs several WebDAV server implementations, each with basic authentication and its own directory, until the test
//! ends. `make test-full FILTER=webdav::servers` installs them with `tools/install.sh webdav`.

use std::any::Any;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use forest_webdav::{HttpTransport, WebDavBackend, WebDavClient, WebDavCredentials, WebDavRegistryUrl};
use rustix::process::{Pid, Signal, kill_process_group};
use tempfile::TempDir;

use crate::apache::{ApacheOptions, ApacheServer, PASSWORD, USER};
use crate::process;
use crate::wait::wait_until;

const PORT: u16 = 8481;

/// A WebDAV server implementation and its configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WebDavImplementation {
    /// The Apache WebDAV server, with `mod_dav_fs`.
    Apache,
    /// lighttpd with `mod_webdav`.
    Lighttpd,
    /// nginx as a WebDAV server, with its dav and dav-ext modules.
    Nginx,
    /// The WebDAV server WsgiDAV from PyPI, running on cheroot.
    WsgiDav,
    /// `rclone serve webdav` with the directory cache disabled.
    Rclone,
    /// `rclone serve webdav` with its default cache, which keeps listings for five minutes.
    RcloneWithCache,
    /// The WebDAV server dufs, built with `cargo install`.
    Dufs,
    /// The WebDAV server copyparty from PyPI.
    Copyparty,
}

impl WebDavImplementation {
    /// All WebDAV server implementations that are tested.
    pub const ALL: [Self; 8] = [
        Self::Apache,
        Self::Lighttpd,
        Self::Nginx,
        Self::WsgiDav,
        Self::Rclone,
        Self::RcloneWithCache,
        Self::Dufs,
        Self::Copyparty,
    ];

    /// Returns the WebDAV server's display name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Apache => "Apache, mod_dav_fs",
            Self::Lighttpd => "lighttpd, mod_webdav",
            Self::Nginx => "nginx, dav and dav-ext",
            Self::WsgiDav => "WsgiDAV",
            Self::Rclone => "rclone serve webdav --dir-cache-time 0s",
            Self::RcloneWithCache => "rclone serve webdav",
            Self::Dufs => "dufs",
            Self::Copyparty => "copyparty",
        }
    }
}

/// A running WebDAV server, which is stopped on drop.
pub struct WebDavServer {
    root: PathBuf,
    url: String,
    _server: Box<dyn Any + Send + Sync>,
}

impl WebDavServer {
    /// Starts a WebDAV server.
    ///
    /// # Panics
    /// Panics if the server is not installed or does not start.
    #[must_use]
    pub fn start(implementation: WebDavImplementation) -> Self {
        if implementation == WebDavImplementation::Apache {
            let apache = ApacheServer::start(ApacheOptions::default());
            return Self { root: apache.root(), url: apache.url(""), _server: Box::new(apache) };
        }
        let server = WebDavProcess::start(implementation);
        Self { root: server.root(), url: format!("http://{}/", server.address), _server: Box::new(server) }
    }

    /// Returns the directory that the WebDAV server serves.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the URL of `path`, which is relative to the served directory.
    #[must_use]
    pub fn url(&self, path: &str) -> String {
        format!("{}{path}", self.url)
    }

    /// Returns a registry backend with its own client for the directory of the WebDAV file at `path`.
    ///
    /// # Panics
    /// Panics if `path` does not name a document, or if the client cannot be created.
    #[must_use]
    pub fn backend(&self, path: &str) -> WebDavBackend {
        self.backend_with_transport(path, |client| client)
    }

    /// Like [`Self::backend`], but with the transport that `wrap` builds around the real client.
    ///
    /// # Panics
    /// Panics if `path` does not form a valid URL.
    #[must_use]
    pub fn backend_with_transport<H: HttpTransport + 'static>(
        &self,
        path: &str,
        wrap: impl FnOnce(WebDavClient) -> H,
    ) -> WebDavBackend {
        let location = WebDavRegistryUrl::parse(&self.url(path)).expect("invalid WebDAV URL");
        let login = WebDavCredentials { username: USER.to_owned(), password: PASSWORD.into() };
        let client = WebDavClient::new(&location, login).expect("failed to create the WebDAV client");
        WebDavBackend::new(location, Box::new(wrap(client)))
    }
}

struct WebDavProcess {
    dir: TempDir,
    address: SocketAddr,
    child: Option<Child>,
}

impl WebDavProcess {
    fn start(implementation: WebDavImplementation) -> Self {
        let ip = Ipv4Addr::new(127, rand::random_range(100..120), rand::random(), rand::random_range(1..255));
        let dir = tempfile::Builder::new().prefix("dav.").tempdir_in("/dev/shm");
        let dir = dir.or_else(|_| tempfile::tempdir()).expect("failed to create a directory");
        let mut server = Self { dir, address: (ip, PORT).into(), child: None };
        for name in ["root", "temp"] {
            fs::create_dir(server.dir.path().join(name)).expect("failed to create a directory");
        }
        server.spawn(implementation);
        server
    }

    fn root(&self) -> PathBuf {
        self.dir.path().join("root")
    }

    fn spawn(&mut self, implementation: WebDavImplementation) {
        let log = self.dir.path().join("log");
        let output = fs::File::create(&log).expect("failed to create the server's log file");
        let mut command = self.command(implementation);
        command.current_dir(self.dir.path()).env("HOME", self.dir.path()).env_remove("XDG_CONFIG_HOME");
        command.process_group(0).stdin(Stdio::null());
        command.stdout(output.try_clone().expect("failed to clone a file descriptor")).stderr(output);
        let mut child = command.spawn().expect("failed to start the WebDAV server");
        wait_until("the WebDAV server listens", || {
            let exit_status = child.try_wait().expect("failed to query the child's exit status");
            let log = || fs::read_to_string(&log).unwrap_or_default();
            assert!(
                exit_status.is_none(),
                "{implementation:?} exited: {}; run `make test-full` to install it",
                log()
            );
            TcpStream::connect_timeout(&self.address, Duration::from_secs(1)).is_ok().then_some(())
        });
        self.child = Some(child);
    }

    /// Builds the command that starts the WebDAV server. The server exits with the thread that started it, even if the
    /// test is killed.
    fn command(&self, implementation: WebDavImplementation) -> Command {
        let dir = self.dir.path().display().to_string();
        let ip = self.address.ip().to_string();
        let root = format!("{dir}/root");
        let address = self.address.to_string();
        let tools = Path::new(env!("CARGO_MANIFEST_DIR")).join("../.tools");
        let config = |text: String| {
            let path = format!("{dir}/config.json");
            fs::write(&path, text).expect("failed to write the server's configuration");
            path
        };
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "TERM"]).env("PYTHONPATH", tools.join("webdav"));
        match implementation {
            WebDavImplementation::Apache => unreachable!("Apache is started by the apache module"),
            WebDavImplementation::Lighttpd => {
                fs::write(format!("{dir}/users"), format!("{USER}:{PASSWORD}\n"))
                    .expect("failed to write the password file");
                command.args(["/usr/sbin/lighttpd", "-D", "-f"]).arg(config(lighttpd_config(&dir, &ip)))
            }
            WebDavImplementation::Nginx => {
                fs::write(format!("{dir}/users"), format!("{USER}:{{PLAIN}}{PASSWORD}\n"))
                    .expect("failed to write the password file");
                command
                    .args(["/usr/sbin/nginx", "-e", "log", "-p", &dir, "-c"])
                    .arg(config(nginx_config(&address)))
            }
            WebDavImplementation::WsgiDav => {
                let run = "from wsgidav.server.server_cli import run; run()";
                command.args(["python3", "-c", run, "-c"]).arg(config(wsgidav_config(&root, &ip)))
            }
            WebDavImplementation::Rclone | WebDavImplementation::RcloneWithCache => {
                command.args(["rclone", "serve", "webdav", &root, "--addr", &address]);
                command.args(["--user", USER, "--pass", PASSWORD]);
                command
                    .args((implementation == WebDavImplementation::Rclone).then_some("--dir-cache-time=0s"))
            }
            WebDavImplementation::Dufs => {
                let user = format!("{USER}:{PASSWORD}@/:rw");
                let port = PORT.to_string();
                command.arg(tools.join("dufs/bin/dufs"));
                command.args([&root, "--bind", &ip, "--port", &port, "--allow-all", "--auth", &user])
            }
            WebDavImplementation::Copyparty => {
                let user = format!("{USER}:{PASSWORD}");
                let port = PORT.to_string();
                let volume = format!("{root}::A,{USER}");
                command.args([
                    "python3",
                    "-m",
                    "copyparty",
                    "-i",
                    &ip,
                    "-p",
                    &port,
                    "-a",
                    &user,
                    "-v",
                    &volume,
                ]);
                // `--daw` lets PUT overwrite files, and `--wram` allows writing to an in-memory file system.
                command.args(["--hist", &format!("{dir}/temp"), "--daw", "--wram", "--no-crt"])
            }
        };
        command
    }
}

impl Drop for WebDavProcess {
    fn drop(&mut self) {
        let Some(mut child) = self.child.take() else { return };
        let group = i32::try_from(child.id()).ok().and_then(Pid::from_raw).expect("invalid pid");
        // The process group may have exited already.
        let _ = kill_process_group(group, Signal::TERM);
        wait_until("all WebDAV server processes have exited", || {
            let _ = child.try_wait();
            let all_exited = process::processes_using(self.dir.path()).is_empty();
            let _ = kill_process_group(group, Signal::KILL);
            all_exited.then_some(())
        });
        let _ = child.wait();
    }
}

fn lighttpd_config(dir: &str, ip: &str) -> String {
    format!(
        r#"server.modules = ("mod_auth", "mod_authn_file", "mod_webdav")
server.document-root = "{dir}/root"
server.bind = "{ip}"
server.port = {PORT}
server.upload-dirs = ("{dir}/temp")
auth.backend = "plain"
auth.backend.plain.userfile = "{dir}/users"
auth.require = ("" => ("method" => "basic", "realm" => "share", "require" => "valid-user"))
webdav.activate = "enable"
"#
    )
}

fn nginx_config(address: &str) -> String {
    let paths: String = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|name| format!("{name}_temp_path temp/{name};\n"))
        .concat();
    let user = if rustix::process::geteuid().is_root() { "user root;\n" } else { "" };
    format!(
        "load_module /usr/lib/nginx/modules/ngx_http_dav_ext_module.so;
{user}daemon off;
pid pid;
error_log log;
worker_processes 2;
events {{ worker_connections 256; }}
http {{
access_log off;
{paths}server {{
listen {address};
root root;
auth_basic share;
auth_basic_user_file users;
location / {{ dav_methods PUT DELETE MKCOL MOVE; dav_ext_methods PROPFIND OPTIONS; }}
}} }}
"
    )
}

fn wsgidav_config(root: &str, ip: &str) -> String {
    format!(
        r#"{{"host": "{ip}", "port": {PORT}, "server": "cheroot", "verbose": 1, "provider_mapping": {{"/": "{root}"}},
"http_authenticator": {{"accept_basic": true, "accept_digest": false, "default_to_digest": false}},
"simple_dc": {{"user_mapping": {{"*": {{"{USER}": {{"password": "{PASSWORD}"}}}}}}}}}}
"#
    )
}
