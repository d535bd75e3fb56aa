//! Runs the commands of the user data locally, with the real curl and sha256sum, in a temporary directory.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Output};
use std::thread;

use forest_core::secret::Secret;
use serde::Deserialize;

use super::{DIGEST, example_inputs, render};

/// The content whose SHA-256 is [`DIGEST`].
const FAKE_BINARY: &str = "hello\n";

#[derive(Deserialize)]
struct CloudInitConfigDocument {
    write_files: Vec<CloudInitWriteFile>,
    runcmd: Vec<Vec<String>>,
}

#[derive(Deserialize)]
struct CloudInitWriteFile {
    path: String,
    content: String,
}

/// Serves one HTTP request. Returns the URL and a thread that yields the request's Basic credentials.
fn serve_once(status: &'static str) -> (String, thread::JoinHandle<Option<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/agent", listener.local_addr().unwrap());
    let server_thread = thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let head: Vec<String> = BufReader::new(stream.try_clone().unwrap())
            .lines()
            .map(Result::unwrap)
            .take_while(|line| !line.is_empty())
            .collect();
        write!(
            stream,
            "HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{FAKE_BINARY}",
            FAKE_BINARY.len()
        )
        .unwrap();
        head.iter().find_map(|line| line.strip_prefix("Authorization: Basic ").map(str::to_owned))
    });
    (url, server_thread)
}

/// Runs the script that cloud-init would generate, with all paths moved below `dir` and the agent downloaded from
/// `url`. The VM tests cover TLS.
fn run_script(dir: &Path, user_data: &str, url: &str) -> Output {
    let config: CloudInitConfigDocument = serde_saphyr::from_str(user_data).unwrap();
    let relocate = |text: &str| {
        let prefix_path = |from: &str, text: String| text.replace(from, &format!("{}{from}", dir.display()));
        prefix_path("/run/forest-plant", prefix_path("/usr/local/bin", text.to_owned()))
    };
    for folder in ["run/forest-plant", "usr/local/bin"] {
        fs::create_dir_all(dir.join(folder)).unwrap();
    }
    for file in config.write_files.iter().filter(|file| file.path.starts_with("/run")) {
        let lines = file.content.lines();
        let lines = lines
            .map(|line| if line.starts_with("url = ") { format!("url = \"{url}\"") } else { relocate(line) });
        fs::write(relocate(&file.path), lines.map(|line| line + "\n").collect::<String>()).unwrap();
    }
    let quoted =
        |arg: &String| format!("'{}'", relocate(arg).replace('\'', r"'\''").replace("=https", "=http"));
    let line = |args: &Vec<String>| args.iter().map(quoted).collect::<Vec<_>>().join(" ") + "\n";
    Command::new("sh").arg("-c").arg(config.runcmd.iter().map(line).collect::<String>()).output().expect("sh")
}

fn lossy_utf8(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[test]
fn cloud_init_download_sends_a_password_with_special_characters_unchanged() {
    for password in
        ["plain", "a\"b\\c", "$(reboot)`id`", "#: {x}", "tab\there", "päss 💥", " edges ", "\\n", "a,b:c'd"]
    {
        let dir = tempfile::tempdir().unwrap();
        let mut inputs = example_inputs();
        inputs.share.password = Secret::from(password);
        let (url, server_thread) = serve_once("200 OK");
        run_script(dir.path(), &render(&inputs), &url);
        let credentials = server_thread.join().unwrap().expect("an Authorization header");
        assert_eq!(decode_base64(&credentials), format!("u12345:{password}"));
    }
}

#[test]
fn cloud_init_installs_and_runs_the_downloaded_agent_if_its_sha256_matches() {
    let dir = tempfile::tempdir().unwrap();
    let (url, _) = serve_once("200 OK");
    let output = run_script(dir.path(), &render(&example_inputs()), &url);
    // The file is not a real binary, so this error proves that it was run.
    assert!(lossy_utf8(&output.stderr).contains("hello: not found"), "{output:?}");
    assert_eq!(fs::read_to_string(dir.path().join("usr/local/bin/forest-agent")).unwrap(), FAKE_BINARY);
}

#[test]
fn cloud_init_never_runs_a_downloaded_agent_with_a_wrong_sha256() {
    let dir = tempfile::tempdir().unwrap();
    let user_data = render(&example_inputs()).replace(DIGEST, &"0".repeat(64));
    let (url, _) = serve_once("200 OK");
    let output = run_script(dir.path(), &user_data, &url);
    assert!(!output.status.success());
    assert!(lossy_utf8(&output.stdout).contains("forest-agent.new: FAILED"), "{output:?}");
    assert!(lossy_utf8(&output.stderr).contains("did NOT match"), "{output:?}");
    assert!(!dir.path().join("usr/local/bin/forest-agent").exists());
}

#[test]
fn failed_cloud_init_download_reports_the_url_but_not_the_password() {
    let dir = tempfile::tempdir().unwrap();
    let (url, _) = serve_once("404 Not Found");
    let output = run_script(dir.path(), &render(&example_inputs()), &url);
    assert_eq!(output.status.code(), Some(22), "{output:?}");
    let stderr = lossy_utf8(&output.stderr);
    assert!(
        stderr.contains(&format!("failed to download forest-agent from {url}: ")) && stderr.contains("404"),
        "{stderr}"
    );
    assert!(!stderr.contains("horse"), "{stderr}");
}

/// Decodes Base64 with the `base64` command.
fn decode_base64(text: &str) -> String {
    let output =
        Command::new("sh").args(["-c", "printf %s \"$1\" | base64 -d", "sh", text]).output().unwrap();
    lossy_utf8(&output.stdout)
}
