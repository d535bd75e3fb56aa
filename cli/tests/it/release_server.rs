//! A loopback HTTP server with the layout of the nats-server releases on GitHub.

use std::collections::HashMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use flate2::Compression;
use flate2::write::GzEncoder;
use forest_basics::binary::Sha256;
use forest_basics::version::NatsVersion;

/// A version whose checksums are not compiled into morpheus, so that a fake archive can pass for it.
pub(crate) const SERVED_VERSION: NatsVersion = NatsVersion::new(2, 15, 0);

/// The contents of the nats-server binary in a valid release archive.
pub(crate) const SERVER_BINARY: &[u8] = include_bytes!("../fake-nats-server");

/// The fake release download server's response for one path.
#[derive(Clone)]
pub(crate) enum CannedHttpResponse {
    File(Vec<u8>),
    /// A response that announces the whole file, but closes the connection after half of it.
    Interrupted(Vec<u8>),
    Redirect(String),
}

#[derive(Default)]
struct FakeReleaseServerState {
    responses: HashMap<String, CannedHttpResponse>,
    request_count: usize,
}

pub(crate) struct FakeReleaseDownloadServer {
    base_url: String,
    state: Arc<Mutex<FakeReleaseServerState>>,
}

impl FakeReleaseDownloadServer {
    /// Starts a fake download server with a valid nats-server release for this machine's architecture.
    pub(crate) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("failed to bind a free port");
        let base_url = format!(
            "http://{}/releases",
            listener.local_addr().expect("failed to get the listener's address")
        );
        let state = Arc::default();
        let server = Self { base_url, state: Arc::clone(&state) };
        std::thread::spawn(move || listener.incoming().flatten().for_each(|stream| respond(&stream, &state)));
        server.publish(&valid_archive());
        server
    }

    pub(crate) fn base_url(&self) -> &str {
        &self.base_url
    }

    pub(crate) fn request_count(&self) -> usize {
        self.state.lock().expect("the server state lock is poisoned").request_count
    }

    /// Serves the release archive `archive` with a matching checksum.
    pub(crate) fn publish(&self, archive: &[u8]) {
        let checksums = format!(
            "{}  nats-server-v{SERVED_VERSION}-darwin-arm64.tar.gz\n{}  {}\n",
            Sha256::digest("another platform"),
            Sha256::digest(archive),
            archive_name(SERVED_VERSION)
        );
        self.serve("SHA256SUMS", CannedHttpResponse::File(checksums.into_bytes()));
        self.serve(&archive_name(SERVED_VERSION), CannedHttpResponse::File(archive.to_vec()));
    }

    /// Serves a fake archive with a matching checksum as the release `version`, as a compromised mirror would.
    pub(crate) fn impersonate(&self, version: NatsVersion) {
        let name = archive_name(version);
        let checksums = format!("{}  {name}\n", Sha256::digest(valid_archive()));
        let responses = &mut self.state.lock().expect("the server state lock is poisoned").responses;
        for (file, contents) in [("SHA256SUMS", checksums.into_bytes()), (&name, valid_archive())] {
            responses.insert(format!("/releases/v{version}/{file}"), CannedHttpResponse::File(contents));
        }
    }

    /// Sets the response for a file of the release. Like GitHub, the server first redirects to another path.
    pub(crate) fn serve(&self, file: &str, response: CannedHttpResponse) {
        let asset = format!("/assets/{file}?signature=abc");
        let responses = &mut self.state.lock().expect("the server state lock is poisoned").responses;
        responses.insert(
            format!("/releases/v{SERVED_VERSION}/{file}"),
            CannedHttpResponse::Redirect(asset.clone()),
        );
        responses.insert(asset, response);
    }
}

/// Returns the file name of the nats-server release archive for this machine's architecture.
pub(crate) fn archive_name(version: NatsVersion) -> String {
    let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    format!("nats-server-v{version}-linux-{architecture}.tar.gz")
}

pub(crate) fn valid_archive() -> Vec<u8> {
    gzip(&build_tar(&[("LICENSE", b"license text"), ("nats-server", SERVER_BINARY)]))
}

/// Returns an uncompressed archive with these files in the release's top-level directory.
pub(crate) fn build_tar(files: &[(&str, &[u8])]) -> Vec<u8> {
    let directory = archive_name(SERVED_VERSION).replace(".tar.gz", "");
    let mut builder = tar::Builder::new(Vec::new());
    for (name, contents) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(contents.len() as u64);
        header.set_mode(0o755);
        builder
            .append_data(&mut header, format!("{directory}/{name}"), *contents)
            .expect("failed to append a tar entry");
    }
    builder.into_inner().expect("failed to finish the tar archive")
}

pub(crate) fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).expect("failed to compress the archive");
    encoder.finish().expect("failed to compress the archive")
}

fn respond(mut stream: &TcpStream, state: &Mutex<FakeReleaseServerState>) {
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let path = head.first().and_then(|line| line.split(' ').nth(1)).unwrap_or_default();
    let mut state = state.lock().expect("the server state lock is poisoned");
    state.request_count += 1;
    let (status_and_header, body): (String, &[u8]) = match state.responses.get(path) {
        Some(CannedHttpResponse::File(file)) => (format!("200 OK\r\nContent-Length: {}", file.len()), file),
        Some(CannedHttpResponse::Interrupted(file)) => {
            (format!("200 OK\r\nContent-Length: {}", file.len()), &file[..file.len() / 2])
        }
        Some(CannedHttpResponse::Redirect(location)) => (format!("302 Found\r\nLocation: {location}"), &[]),
        None => ("404 Not Found".to_owned(), &[]),
    };
    let head = format!("HTTP/1.1 {status_and_header}\r\nConnection: close\r\n\r\n");
    // The client may close the connection as soon as it has seen a redirect or an error.
    let _ = stream.write_all(&[head.as_bytes(), body].concat());
}
