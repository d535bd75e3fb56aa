//! Download tests against a minimal server that responds with fixed bytes.

use std::fs;
use std::io::{self, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;

use forest_basics::binary::Sha256;

use super::*;

/// Serves one request with `bytes` and closes the connection. Returns a URL with secrets in its user info and query.
fn serve(bytes: Vec<u8>) -> Url {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let mut request = [0; 4096];
        let _ = stream.read(&mut request);
        let _ = stream.write_all(&bytes);
    });
    format!("http://user:secret@{address}/engine?token=secret").parse().unwrap()
}

fn http_response(status: &str, length: usize, body: &[u8]) -> Vec<u8> {
    let mut bytes = format!("HTTP/1.1 {status}\r\nContent-Length: {length}\r\n\r\n").into_bytes();
    bytes.extend_from_slice(body);
    bytes
}

/// Temporary directory that holds the download target.
struct TempDownloadDir {
    dir: tempfile::TempDir,
}

impl TempDownloadDir {
    fn with_existing_binary() -> Self {
        let target_dir = Self { dir: tempfile::tempdir().unwrap() };
        fs::write(target_dir.target(), "old").unwrap();
        target_dir
    }

    fn target(&self) -> PathBuf {
        self.dir.path().join("engine")
    }

    async fn fetch(&self, url: Url, content: &[u8], limits: DownloadLimits) -> Result<(), Fault> {
        let download = BinaryDownloadUrlAndDigest { url, sha256: Sha256::digest(content) };
        fetch_http(&download, &self.target(), limits).await
    }

    #[track_caller]
    fn assert_untouched(&self) {
        assert_eq!(fs::read(self.target()).unwrap(), b"old");
        assert_eq!(fs::read_dir(self.dir.path()).unwrap().count(), 1, "no temporary file may remain");
    }
}

#[test]
fn binary_download_creates_missing_parent_directories_of_the_target() {
    let dir = tempfile::tempdir().unwrap();
    let source = dir.path().join("source");
    fs::write(&source, "program").unwrap();
    let url = Url::from_file_path(&source).unwrap();
    let download = BinaryDownloadUrlAndDigest { url, sha256: Sha256::digest("program") };
    let target = dir.path().join("opt/nimsforest/bin/engine");
    copy(&mut fs::File::open(&source).unwrap(), &download, &target, DownloadLimits::default()).unwrap();
    assert_eq!(fs::read(target).unwrap(), b"program");
}

#[test]
fn compressed_copy_stands_in_for_a_missing_source_and_is_verified_like_it() {
    let share = tempfile::tempdir().unwrap();
    let source = share.path().join("engine");
    let url = Url::from_file_path(&source).unwrap();
    let download = BinaryDownloadUrlAndDigest { url, sha256: Sha256::digest("program") };
    let target_dir = TempDownloadDir::with_existing_binary();
    let install_from = |compressed: &[u8]| {
        fs::write(share.path().join("engine.gz"), compressed).unwrap();
        let limits = DownloadLimits { max_bytes: 100, ..DownloadLimits::default() };
        copy(&mut open_source(&source).unwrap(), &download, &target_dir.target(), limits)
    };
    let compress = |content: &[u8]| {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(content).unwrap();
        encoder.finish().unwrap()
    };

    assert_eq!(open_source(&source).err().unwrap().kind(), io::ErrorKind::NotFound);
    assert_eq!(install_from(&compress(b"another")).unwrap_err().reason, Reason::DownloadSha256);
    assert_eq!(install_from(&compress(b"program")[..15]).unwrap_err().reason, Reason::DownloadFailed);
    assert!(install_from(&compress(&[0; 200])).unwrap_err().message.contains("larger than"));
    target_dir.assert_untouched();

    install_from(&compress(b"program")).unwrap();
    assert_eq!(fs::read(target_dir.target()).unwrap(), b"program");
}

#[tokio::test]
async fn valid_download_is_installed_as_an_executable() {
    let target_dir = TempDownloadDir::with_existing_binary();
    let content = vec![7; 300_000];
    let url = serve(http_response("200 OK", content.len(), &content));
    target_dir.fetch(url, &content, DownloadLimits::default()).await.unwrap();
    assert_eq!(fs::read(target_dir.target()).unwrap(), content);
    let mode = fs::metadata(target_dir.target()).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o755);
    assert_eq!(fs::read_dir(target_dir.dir.path()).unwrap().count(), 1);
}

#[tokio::test]
async fn download_with_a_wrong_sha256_is_rejected_and_the_error_shows_both_digests() {
    let target_dir = TempDownloadDir::with_existing_binary();
    let fault = target_dir
        .fetch(serve(http_response("200 OK", 3, b"bad")), b"good", DownloadLimits::default())
        .await
        .unwrap_err();
    assert_eq!(fault.reason, Reason::DownloadSha256);
    for content in ["bad", "good"] {
        let digest = Sha256::digest(content).to_string();
        assert!(fault.message.contains(&digest), "{fault}");
    }
    assert!(!fault.message.contains("secret"), "{fault}");
    target_dir.assert_untouched();
}

#[tokio::test]
async fn failed_download_keeps_the_existing_binary() {
    let small = DownloadLimits { max_bytes: 100, ..DownloadLimits::default() };
    let chunked = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nc8\r\n".to_vec();
    let endless = [chunked, vec![7; 200], b"\r\n0\r\n\r\n".to_vec()].concat();
    for (bytes, expected_message) in [
        (http_response("404 Not Found", 0, b""), "404 Not Found"),
        (http_response("200 OK", 50, b"cut"), "failed to download"),
        (http_response("200 OK", 200, b"long"), "larger than"),
        (endless, "larger than"),
        (b"nonsense\r\n\r\n".to_vec(), "failed to download"),
    ] {
        let target_dir = TempDownloadDir::with_existing_binary();
        let fault = target_dir.fetch(serve(bytes), b"good", small).await.unwrap_err();
        assert_eq!(fault.reason, Reason::DownloadFailed);
        assert!(fault.message.contains(expected_message), "{fault}");
        assert!(!fault.message.contains("secret"), "{fault}");
        target_dir.assert_untouched();
    }
}

#[tokio::test]
async fn https_download_fails_cleanly_instead_of_panicking_for_lack_of_a_tls_crypto_provider() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("https://{}/engine", listener.local_addr().unwrap()).parse().unwrap();
    std::thread::spawn(move || drop(listener.accept()));
    let target_dir = TempDownloadDir::with_existing_binary();
    let fault = target_dir.fetch(url, b"good", DownloadLimits::default()).await.unwrap_err();
    assert_eq!(fault.reason, Reason::DownloadFailed);
    target_dir.assert_untouched();
}

#[tokio::test]
async fn download_times_out_when_the_server_stalls() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/engine", listener.local_addr().unwrap()).parse().unwrap();
    let target_dir = TempDownloadDir::with_existing_binary();
    let limits = DownloadLimits { stall_timeout: Duration::from_millis(50), ..DownloadLimits::default() };
    let fault = target_dir.fetch(url, b"good", limits).await.unwrap_err();
    assert_eq!(fault.reason, Reason::DownloadFailed);
    target_dir.assert_untouched();
}

#[test]
fn binary_from_a_file_url_is_checksummed_and_installed_like_an_http_download() {
    let target_dir = TempDownloadDir::with_existing_binary();
    let mut download = BinaryDownloadUrlAndDigest {
        url: "file:///mnt/forest/bin/engine".parse().unwrap(),
        sha256: Sha256::digest("new"),
    };
    assert_eq!(file_path(&download.url), Some("/mnt/forest/bin/engine".into()));
    let fault =
        copy(&mut &b"other"[..], &download, &target_dir.target(), DownloadLimits::default()).unwrap_err();
    assert_eq!(fault.reason, Reason::DownloadSha256);
    target_dir.assert_untouched();

    let fault =
        copy(&mut FailingReader, &download, &target_dir.target(), DownloadLimits::default()).unwrap_err();
    assert!(fault.message.contains("file:///mnt/forest/bin/engine"), "{fault}");
    target_dir.assert_untouched();

    copy(&mut &b"new"[..], &download, &target_dir.target(), DownloadLimits::default()).unwrap();
    assert_eq!(fs::read(target_dir.target()).unwrap(), b"new");
    download.url = "https://example.org/engine".parse().unwrap();
    assert_eq!(file_path(&download.url), None);
}

struct FailingReader;

impl Read for FailingReader {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::Error::other("share disconnected"))
    }
}
