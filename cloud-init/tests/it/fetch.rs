//! Runs the script of the user data locally, with the real curl and sha256sum, in a temporary directory.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Output};
use std::thread;

use forest_basics::secret::Secret;
use serde::Deserialize;

use super::{DIGEST, example_inputs, render};

/// The content whose SHA-256 is [`DIGEST`].
const FAKE_BINARY: &str = "hello\n";

#[derive(Deserialize)]
struct CloudConfig {
    write_files: Vec<CloudInitWriteFile>,
}

#[derive(Deserialize)]
struct CloudInitWriteFile {
    path: String,
    content: String,
}

/// The path of the installation script, relative to the test's directory.
const SCRIPT_PATH: &str = "var/lib/cloud/scripts/per-boot/install-forest-agent";

/// Serves one HTTP request for each of `statuses`. Returns the URL and a thread that yields the last request's Basic
/// credentials.
fn serve(statuses: &'static [u16]) -> (String, thread::JoinHandle<Option<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/agent", listener.local_addr().unwrap());
    let server_thread = thread::spawn(move || {
        let mut credentials = None;
        for status in statuses {
            let (mut stream, _) = listener.accept().unwrap();
            let head: Vec<String> = BufReader::new(stream.try_clone().unwrap())
                .lines()
                .map(Result::unwrap)
                .take_while(|line| !line.is_empty())
                .collect();
            let length = FAKE_BINARY.len();
            let response = format!(
                "HTTP/1.1 {status} X\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{FAKE_BINARY}"
            );
            stream.write_all(response.as_bytes()).unwrap();
            credentials =
                head.iter().find_map(|line| line.strip_prefix("Authorization: Basic ").map(str::to_owned));
        }
        credentials
    });
    (url, server_thread)
}

/// Writes the files of the user data as cloud-init would, with all paths moved below `dir` and the agent downloaded
/// from `url`. The simulated cloud covers TLS and name lookups.
fn write_files(dir: &Path, user_data: &str, url: &str) {
    let config: CloudConfig = serde_saphyr::from_str(user_data).unwrap();
    let relocate = |line: &str| {
        if line.starts_with("url = ") {
            return format!("url = \"{url}\"\n");
        }
        let prefix_path = |text: String, from: &str| text.replace(from, &format!("{}{from}", dir.display()));
        ["/etc/morpheus", "/usr/local/bin"].into_iter().fold(line.replace("=https", "=http"), prefix_path)
            + "\n"
    };
    fs::create_dir_all(dir.join("usr/local/bin")).unwrap();
    for file in &config.write_files {
        let path = dir.join(file.path.trim_start_matches('/'));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, file.content.lines().map(relocate).collect::<String>()).unwrap();
    }
}

/// Runs the installation script below `dir`, with the shell commands `sleep` in place of each delay.
fn boot(dir: &Path, sleep: &str) -> Output {
    let mut command = Command::new("sh");
    command.args(["-ec", &format!("sleep() {{ {sleep}; }}; . \"$0\"")]).arg(dir.join(SCRIPT_PATH));
    command.env_clear().env("PATH", format!("{}:/usr/bin:/bin", dir.display())).output().expect("sh")
}

/// Runs a first boot that prints its delays instead of waiting.
fn run_script(dir: &Path, user_data: &str, url: &str) -> Output {
    write_files(dir, user_data, url);
    boot(dir, "echo \"sleep $1\"")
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
        let (url, server_thread) = serve(&[200]);
        run_script(dir.path(), &render(&inputs), &url);
        let credentials = server_thread.join().unwrap().expect("an Authorization header");
        assert_eq!(decode_base64(&credentials), format!("u12345:{password}"));
    }
}

#[test]
fn cloud_init_installs_and_runs_the_downloaded_agent_if_its_sha256_matches() {
    let dir = tempfile::tempdir().unwrap();
    let (url, _) = serve(&[200]);
    let output = run_script(dir.path(), &render(&example_inputs()), &url);
    // The file is not a real binary, so this error proves that it was run.
    assert!(lossy_utf8(&output.stderr).contains("hello: not found"), "{output:?}");
    assert_eq!(fs::read_to_string(dir.path().join("usr/local/bin/forest-agent")).unwrap(), FAKE_BINARY);
}

#[test]
fn cloud_init_never_runs_a_downloaded_agent_with_a_wrong_sha256() {
    let dir = tempfile::tempdir().unwrap();
    let user_data = render(&example_inputs()).replace(DIGEST, &"0".repeat(64));
    let (url, _) = serve(&[200]);
    let output = run_script(dir.path(), &user_data, &url);
    assert!(!output.status.success());
    assert!(lossy_utf8(&output.stdout).contains("forest-agent.new: FAILED"), "{output:?}");
    assert!(lossy_utf8(&output.stderr).contains("did NOT match"), "{output:?}");
    assert!(!dir.path().join("usr/local/bin/forest-agent").exists());
}

#[test]
fn failed_cloud_init_download_reports_the_url_but_not_the_password() {
    let dir = tempfile::tempdir().unwrap();
    let (url, _) = serve(&[404, 200]);
    let output = run_script(dir.path(), &render(&example_inputs()), &url);
    let stderr = lossy_utf8(&output.stderr);
    assert!(
        stderr.contains(&format!("failed to download forest-agent from {url}: ")) && stderr.contains("404"),
        "{stderr}"
    );
    assert!(!stderr.contains("horse"), "{stderr}");
}

#[test]
fn cloud_init_retries_the_download_until_it_succeeds_and_slows_down_after_refused_logins() {
    let dir = tempfile::tempdir().unwrap();
    let (url, _) = serve(&[503, 401, 403, 404, 401, 401, 401, 401, 401, 401, 401, 401, 401, 200]);
    let stdout = lossy_utf8(&run_script(dir.path(), &render(&example_inputs()), &url).stdout);
    let delays: Vec<&str> = stdout.lines().filter_map(|line| line.strip_prefix("sleep ")).collect();
    assert_eq!(delays.join(" "), "5 30 60 5 90 120 150 180 210 240 270 300 300");
    assert!(dir.path().join("usr/local/bin/forest-agent").exists());
}

#[test]
fn cloud_init_resumes_the_installation_after_a_reboot_and_then_removes_its_files() {
    let dir = tempfile::tempdir().unwrap();
    let (url, _) = serve(&[401, 200]);
    write_files(dir.path(), &render(&example_inputs()), &url);
    // The downloaded agent runs this command, so it succeeds.
    std::os::unix::fs::symlink("/bin/true", dir.path().join("hello")).unwrap();
    let leftovers = [SCRIPT_PATH, "etc/morpheus/agent.curl", "usr/local/bin/forest-agent.new"];

    assert_eq!(boot(dir.path(), "exit 99").status.code(), Some(99));
    let second_boot = boot(dir.path(), "exit 99");

    assert!(second_boot.status.success(), "{second_boot:?}");
    assert!(dir.path().join("usr/local/bin/forest-agent").exists());
    assert_eq!(leftovers.map(|path| dir.path().join(path).exists()), [false; 3]);
}

/// Decodes Base64 with the `base64` command.
fn decode_base64(text: &str) -> String {
    let output =
        Command::new("sh").args(["-c", "printf %s \"$1\" | base64 -d", "sh", text]).output().unwrap();
    lossy_utf8(&output.stdout)
}
