//! Runs an S3-compatible server with one bucket until the test ends, behind a proxy that can break connections and
//! delay requests.
//! `tools/install.sh s3` installs the servers.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use forest_core::backup_location::{BucketAccess, BucketCredentials};
use serde_json::json;
use tempfile::TempDir;

use crate::command::{RunningCommand, run_with_timeout};
use crate::http;
use crate::ports::{ReservedPort, reserve_port};
use crate::wait::wait_until;

/// The place of the backups, in the bucket that exists.
pub const BACKUP_URL: &str = "s3://backups/forests";
/// A place in the bucket of [`S3Server::add_locked_bucket`].
pub const LOCKED_URL: &str = "s3://locked/forests";
/// Amazon's response to an upload without a checksum into a bucket with a default retention.
const MISSING_CHECKSUM_RESPONSE: &str =
    "HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n<Error><Code>InvalidRequest</Code></Error>";
/// The id and the secret of the access key that may do everything.
pub const ROOT_KEY: [&str; 2] = ["root-key-id", "root-secret-canary"];

/// An S3 server implementation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum S3Implementation {
    /// MinIO, which follows Amazon S3 closely.
    Minio,
    /// `rclone serve s3`, which has the weakest guarantees.
    Rclone,
}

/// The direction of the data in a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// From the client to the server.
    Upload,
    /// From the server to the client.
    Download,
}

/// The connections that the proxy is yet to break.
#[derive(Debug, Clone, Copy)]
struct PlannedBreaks {
    direction: Direction,
    after_bytes: usize,
    count: usize,
}

/// What the proxy does to the traffic, and what it has seen.
struct ProxyState {
    breaks: PlannedBreaks,
    read_delay: Duration,
    reads: usize,
}

/// A running server, which is stopped on drop.
pub struct S3Server {
    address: SocketAddr,
    proxy: SocketAddr,
    state: Arc<Mutex<ProxyState>>,
    _process: RunningCommand,
    _port: ReservedPort,
    dir: TempDir,
}

impl S3Server {
    /// Returns whether `tools/install.sh s3` has installed the servers.
    #[must_use]
    pub fn is_installed() -> bool {
        tool_path("minio").exists()
    }

    /// Starts a server.
    ///
    /// # Panics
    /// Panics if the server is not installed or does not start.
    #[must_use]
    pub fn start(implementation: S3Implementation) -> Self {
        let dir = tempfile::tempdir().expect("failed to create a directory");
        let data = dir.path().join("data");
        fs::create_dir_all(data.join("backups")).expect("failed to create the bucket");
        let port = reserve_port();
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port.number));
        let [id, secret] = ROOT_KEY;
        let mut command = match implementation {
            S3Implementation::Minio => {
                let mut command = tool("minio", dir.path());
                command.args(["server", "--quiet", "--address", &address.to_string()]);
                command.envs([("MINIO_ROOT_USER", id), ("MINIO_ROOT_PASSWORD", secret)]);
                command.envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off")]);
                command
            }
            S3Implementation::Rclone => {
                let mut command = tool("rclone", dir.path());
                command.args([
                    "serve",
                    "s3",
                    "--addr",
                    &address.to_string(),
                    "--auth-key",
                    &format!("{id},{secret}"),
                ]);
                command
            }
        };
        let process = RunningCommand::new(command.arg(data));
        // MinIO responds with 503 until it has initialized its drive.
        wait_until("the S3 server responds", || {
            http::get(address, "/backups").ok().filter(|response| response.code < 500)
        });
        let breaks = PlannedBreaks { direction: Direction::Upload, after_bytes: 0, count: 0 };
        let state = Arc::new(Mutex::new(ProxyState { breaks, read_delay: Duration::ZERO, reads: 0 }));
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("failed to listen");
        let proxy = start_proxy(listener, address, Arc::clone(&state));
        Self { address, proxy, state, _process: process, _port: port, dir }
    }

    /// Returns the URL of the server.
    #[must_use]
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.proxy)
    }

    /// Returns the address of [`Self::endpoint`].
    #[must_use]
    pub fn proxy_address(&self) -> SocketAddr {
        self.proxy
    }

    /// Also serves on `listener`, which may be in another network namespace, and returns its URL.
    #[must_use]
    pub fn add_endpoint(&self, listener: TcpListener) -> String {
        format!("http://{}", start_proxy(listener, self.address, Arc::clone(&self.state)))
    }

    /// Returns the access to `url` with `key`.
    ///
    /// # Panics
    /// Panics if the URL is invalid.
    #[must_use]
    pub fn access(&self, url: &str, [id, secret]: [&str; 2]) -> BucketAccess {
        let credentials = BucketCredentials {
            access_key_id: id.into(),
            secret_access_key: secret.into(),
            session_token: None,
        };
        BucketAccess {
            url: url.parse().expect("invalid URL"),
            endpoint: Some(self.endpoint()),
            region: None,
            credentials,
        }
    }

    /// Returns the environment of an operator who has [`ROOT_KEY`].
    #[must_use]
    pub fn operator_env(&self) -> [(&'static str, String); 3] {
        let [id, secret] = ROOT_KEY.map(str::to_owned);
        [("AWS_ENDPOINT_URL", self.endpoint()), ("AWS_ACCESS_KEY_ID", id), ("AWS_SECRET_ACCESS_KEY", secret)]
    }

    /// Adds an access key to MinIO that may list, read and write, but not delete, and returns its id and secret.
    ///
    /// # Panics
    /// Panics if the server refuses.
    #[must_use]
    pub fn add_key_without_delete(&self) -> [&'static str; 2] {
        let key = ["node-key-id", "node-secret-canary"];
        let actions = ["s3:ListBucket", "s3:GetObject", "s3:PutObject", "s3:AbortMultipartUpload"];
        let resources = ["arn:aws:s3:::backups", "arn:aws:s3:::backups/*"];
        let statement = json!({"Effect": "Allow", "Action": actions, "Resource": resources});
        let policy = json!({"Version": "2012-10-17", "Statement": [statement]});
        fs::write(self.dir.path().join("policy.json"), policy.to_string())
            .expect("failed to write the policy");
        for arguments in [
            format!("user add s {} {}", key[0], key[1]),
            "policy create s nodes policy.json".to_owned(),
            format!("policy attach s nodes --user {}", key[0]),
        ] {
            self.run_minio_client(&format!("admin {arguments}"));
        }
        key
    }

    /// Adds the bucket of [`LOCKED_URL`] to MinIO, with a default Object Lock retention. As at Amazon, an upload into it
    /// needs a checksum.
    ///
    /// # Panics
    /// Panics if the server refuses.
    pub fn add_locked_bucket(&self) {
        self.run_minio_client("mb --with-lock s/locked");
        self.run_minio_client("retention set --default compliance 1d s/locked");
    }

    fn run_minio_client(&self, arguments: &str) {
        let mut command = tool("mc", self.dir.path());
        command.env("MC_HOST_s", format!("http://{}:{}@{}", ROOT_KEY[0], ROOT_KEY[1], self.address));
        let output = run_with_timeout(command.args(arguments.split(' ')));
        assert!(output.status.success(), "{output:?}");
    }

    /// Breaks the next `count` connections that carry more than `after_bytes` in `direction` from now on.
    pub fn break_connections(&self, direction: Direction, after_bytes: usize, count: usize) {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).breaks =
            PlannedBreaks { direction, after_bytes, count };
    }

    /// Returns the number of connections that are yet to be broken.
    #[must_use]
    pub fn remaining_breaks(&self) -> usize {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).breaks.count
    }

    /// Delays each request that reads or lists objects from now on, as the distance to a real bucket does.
    pub fn delay_reads(&self, delay: Duration) {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).read_delay = delay;
    }

    /// Returns the number of requests that have read or listed objects since the last call.
    #[must_use]
    pub fn take_read_count(&self) -> usize {
        std::mem::take(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner).reads)
    }
}

fn tool_path(name: &str) -> PathBuf {
    [env!("CARGO_MANIFEST_DIR"), "../.tools/s3", name].iter().collect()
}

fn tool(name: &str, home: &Path) -> Command {
    let path = tool_path(name);
    assert!(path.exists(), "{name} is missing; run `tools/install.sh s3`");
    let mut command = Command::new(path);
    command.env_clear().env("HOME", home).current_dir(home);
    command
}

fn start_proxy(listener: TcpListener, server: SocketAddr, state: Arc<Mutex<ProxyState>>) -> SocketAddr {
    let address = listener.local_addr().expect("the listener has no address");
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(upstream) = TcpStream::connect(server) else { continue };
            let [client, upstream] = [client, upstream].map(Arc::new);
            for (from, to, direction) in
                [(&client, &upstream, Direction::Upload), (&upstream, &client, Direction::Download)]
            {
                let [from, to] = [from, to].map(Arc::clone);
                let state = Arc::clone(&state);
                std::thread::spawn(move || forward(&from, &to, direction, &state));
            }
        }
    });
    address
}

fn is_locked_upload_without_checksum(request: &[u8]) -> bool {
    let has_header = |name: &str| memchr::memmem::find(request, format!("\r\n{name}").as_bytes()).is_some();
    request.starts_with(b"PUT /locked/") && !has_header("content-md5:") && !has_header("x-amz-checksum-")
}

#[expect(clippy::disallowed_methods, reason = "the delay simulates a distant server")]
fn forward(mut from: &TcpStream, mut to: &TcpStream, direction: Direction, state: &Mutex<ProxyState>) {
    let _ = to.set_nodelay(true);
    let mut buffer = vec![0; 64 << 10];
    let mut counted_bytes = 0;
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        let mut state = state.lock().unwrap_or_else(PoisonError::into_inner);
        let planned = &mut state.breaks;
        if planned.count > 0 && planned.direction == direction {
            counted_bytes += length;
            if counted_bytes > planned.after_bytes {
                planned.count -= 1;
                break;
            }
        }

        // The clients do not pipeline, so a request always starts at the beginning of the buffer.
        let mut delay = Duration::ZERO;
        if direction == Direction::Upload && buffer[..length].starts_with(b"GET /") {
            state.reads += 1;
            delay = state.read_delay;
        }
        drop(state);

        if direction == Direction::Upload && is_locked_upload_without_checksum(&buffer[..length]) {
            let _ = from.write_all(MISSING_CHECKSUM_RESPONSE.as_bytes());
            break;
        }

        std::thread::sleep(delay);
        if to.write_all(&buffer[..length]).is_err() {
            break;
        }
    }
    for stream in [from, to] {
        let _ = stream.shutdown(Shutdown::Both);
    }
}
