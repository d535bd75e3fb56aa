//! A fake forest-agent for the tests of morpheus. It has the real agent's command line, instance lock, registry entry
//! and `/health`, starts a child process that outlives it, and serves `/varz`. It does not run NATS.
//!
//! Environment variables inject faults. `FAKE_WARN` names a node on which one check never passes, and `FAKE_EXIT` names
//! a node whose agent exits immediately. `FAKE_CPU` sets the load average that every node reports. If the file
//! `stale-reports` in the node's state directory holds a number, that many health reports have a warning.
//! `FAKE_UNREADABLE_STREAMS` makes the request for the streams fail.
// The health report has more keys than `json!` can expand by default.
#![recursion_limit = "256"]

use std::error::Error;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use forest_basics::yaml::raw;
use forest_core::keys::{NODE_KEY_FILE, NodeKey};
use forest_core::registry::{NodeLivenessResults, NodePorts, NodeRegistration, Registry, register};
use forest_core::rpc;
use forest_core::signed_document::{self, TrustedDocument};
use forest_core::streams::{InventoryCompleteness, StreamInventory};
use forest_shared_file::{
    FileUpdateOptions, FsRegistryBackend, ProcessIdentity, RegistryTimeouts, SingleInstanceLock, SystemClock,
    update,
};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};

type AnyResult<T> = Result<T, Box<dyn Error>>;

struct AgentConfigFile(raw::YamlNode);

impl AgentConfigFile {
    fn string_at(&self, key: &str) -> String {
        self.0.find(key).and_then(raw::YamlNode::text).expect(key).to_owned()
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    match run().await {
        Ok(code) => code,
        Err(err) => log_and_exit_code(&err.to_string(), 1),
    }
}

fn log(text: &str) {
    let _ = writeln!(std::io::stderr(), "{} ERROR {text}", jiff::Timestamp::now());
}

fn log_and_exit_code(text: &str, code: u8) -> ExitCode {
    log(text);
    ExitCode::from(code)
}

async fn run() -> AnyResult<ExitCode> {
    let arguments: Vec<String> = std::env::args().collect();
    if arguments[1] == "--version" {
        writeln!(std::io::stdout(), "forest-agent 0.0.0")?;
        return Ok(ExitCode::SUCCESS);
    }
    if arguments[1] == rpc::SUBCOMMAND {
        return serve_request();
    }
    assert_eq!((arguments[1].as_str(), arguments[2].as_str()), ("run", "--config"));
    let text = std::fs::read_to_string(&arguments[3])?;
    let config = AgentConfigFile(raw::parse(&text).map_err(|error| error.to_string())?);
    let node = config.string_at("node_id");
    if env_equals("FAKE_EXIT", &node) {
        return Ok(log_and_exit_code("exiting because FAKE_EXIT is set", 78));
    }
    let mut term = signal(SignalKind::terminate())?;
    let state_dir = PathBuf::from(config.string_at("state_dir"));
    let runtime_dir = PathBuf::from(config.string_at("runtime_dir"));
    std::fs::create_dir_all(state_dir.join("log"))?;
    std::fs::create_dir_all(&runtime_dir)?;
    let _lock = SingleInstanceLock::acquire(&state_dir.join("agent.lock"))?;
    let engine_pid = ensure_engine(&state_dir, &runtime_dir)?;
    register_node(&config)?;
    let varz = varz_body(&config);
    serve(&config.string_at("listen.monitor"), move || varz.clone())?;
    let health_address = config.string_at("listen.health");
    serve(&health_address, move || health_body(&config, engine_pid))?;
    log("fake agent is up");
    term.recv().await;
    kill_process(to_pid(engine_pid), Signal::TERM)?;
    Ok(ExitCode::SUCCESS)
}

/// Accepts any state, lists no streams, and exits without a result for every other request.
fn serve_request() -> AnyResult<ExitCode> {
    write!(std::io::stdout(), "{}", rpc::GREETING)?;
    let request = serde_json::from_slice(&rpc::read_line(std::io::stdin().lock())?)?;
    let result = match request {
        rpc::AnyAgentRequest::CheckState(_) => json!({"format_version": 1, "error": null}),
        rpc::AnyAgentRequest::ListStreams(_) if std::env::var_os("FAKE_UNREADABLE_STREAMS").is_none() => {
            json!(StreamInventory { completeness: InventoryCompleteness::Complete, ..<_>::default() })
        }
        _ => return Err("the fake agent does not serve this request".into()),
    };
    rpc::write_line(std::io::stdout(), &json!({"result": result}))?;
    Ok(ExitCode::SUCCESS)
}

fn env_equals(variable: &str, node: &str) -> bool {
    std::env::var(variable).is_ok_and(|value| value == node)
}

fn to_pid(pid: i32) -> Pid {
    Pid::from_raw(pid).expect("invalid pid")
}

/// Returns the PID of the fake engine process, starting one if none is running.
fn ensure_engine(state_dir: &Path, runtime_dir: &Path) -> AnyResult<i32> {
    let file = runtime_dir.join("engine.pid");
    let recorded_pid = std::fs::read_to_string(&file).ok().and_then(|text| text.parse().ok());
    if let Some(recorded_pid) =
        recorded_pid.filter(|recorded_pid| test_kill_process(to_pid(*recorded_pid)).is_ok())
    {
        return Ok(recorded_pid);
    }
    std::fs::write(state_dir.join("log/engine.log"), "[1] 2026/11/22 20:16:55.123456 [INF] fake engine\n")?;
    let child = Command::new("sleep")
        .arg("300")
        .env("FOREST_AGENT_CHILD", "fake.1")
        .env("JETSTREAM_DIR", runtime_dir.join("data"))
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    std::fs::write(&file, child.id().to_string())?;
    Ok(child.id().cast_signed())
}

fn read_document(config: &AgentConfigFile) -> AnyResult<TrustedDocument> {
    let name = signed_document::document_paths(&config.string_at("forest_id").parse()?).file;
    let file = std::fs::read(Path::new(&config.string_at("registry")).with_file_name(name))?;
    Ok(TrustedDocument::from_own_copy(serde_json::from_slice(&file)?)?)
}

fn register_node(config: &AgentConfigFile) -> AnyResult<()> {
    let path = PathBuf::from(config.string_at("registry"));
    let backend = FsRegistryBackend::open(path.parent().expect("the path has no parent directory"), None)?;
    let owner = ProcessIdentity::current("fake-agent");
    let registration = NodeRegistration {
        forest: config.string_at("forest_id").parse()?,
        node: config.string_at("node_id").parse()?,
        address: config.string_at("address").parse()?,
        source_addresses: Vec::new(),
        instance: config.string_at("state_dir"),
        ports: NodePorts::default(),
        engine_version: None,
        accepted_downgrade: None,
        now: jiff::Timestamp::now(),
        probes: NodeLivenessResults::default(),
    };
    let NodeRegistration { node, now, .. } = &registration;
    let key: NodeKey =
        std::fs::read_to_string(Path::new(&config.string_at("state_dir")).join(NODE_KEY_FILE))?.parse()?;
    let document = read_document(config)?;
    if !document.content().admits(node, key.public_key()) {
        return Err("the node was started before its key was admitted".into());
    }
    let change = |before: &Registry| {
        register(before, &registration).map(|change| {
            let after = change.registry.unwrap_or_else(|| before.clone()).with_signed_entry(
                before,
                document.content(),
                node,
                &key,
                *now,
            );
            (after != *before).then_some(after)
        })
    };
    update(
        &backend,
        &SystemClock,
        &owner,
        &RegistryTimeouts::default(),
        &FileUpdateOptions::default(),
        change,
    )?;
    Ok(())
}

fn varz_body(_config: &AgentConfigFile) -> Value {
    json!({"port": 4222, "cpu": 0.0, "mem": 10_485_760, "connections": 2})
}

/// Counts down the number in the file `stale-reports`, and returns whether it was above zero.
fn take_stale_report(config: &AgentConfigFile) -> bool {
    let file = Path::new(&config.string_at("state_dir")).join("stale-reports");
    let count: u32 = std::fs::read_to_string(&file).unwrap_or_default().parse().unwrap_or_default();
    count > 0 && std::fs::write(&file, (count - 1).to_string()).is_ok()
}

fn health_body(config: &AgentConfigFile, engine_pid: i32) -> Value {
    let node = config.string_at("node_id");
    let cpu: f64 = std::env::var("FAKE_CPU").ok().and_then(|cpu| cpu.parse().ok()).unwrap_or_default();
    let is_unhealthy = env_equals("FAKE_WARN", &node) || take_stale_report(config);
    let now = forest_basics::time::rfc3339(jiff::Timestamp::now());
    let passing_check =
        |unit: &str| json!([{"status": "pass", "time": now, "observedValue": 1, "observedUnit": unit}]);
    let failing_check = json!([{"status": "warn", "time": now, "observedValue": null, "observedUnit": "nodes",
                      "reason": "jetstream_no_leader", "output": "the meta group has no leader"}]);
    json!({
        "status": if is_unhealthy { "warn" } else { "pass" }, "version": "1", "releaseId": "0", "serviceId": node,
        "role": "none", "cpu_history": [], "routes_encrypted": false, "founder": false, "witness": false, "notes": [],
        "server_config": null,
        "binaries": {"agent": null, "engine": null}, "gate": null,
        "nimsforest_start": null, "stored_document": read_document(config).ok().map(|document| document.summary()),
        "applied_document": null, "admission": "closed", "signed_document": null, "leader": null, "jetstream": null, "certificate": null, "ingress": null,
        "tls_ports_digest": null,
        "acme": null,
        "backup": null, "oldest_held_message_seconds": null, "remote_client_port": null, "local_users": null,
        "load": {"cpu_percent": null, "mem_mb": null, "connections": null, "external_connections": null,
            "client_messages_per_second": null, "load_average_percent": cpu},
        "boot": null, "notifications": null, "verification": null,
        "forest_id": config.string_at("forest_id"), "node_id": node, "address": config.string_at("address"),
        "uptime_seconds": 1, "step": "ready",
        "engine": {"kind": "nats-server", "version": null, "pid": engine_pid, "restarts": 0, "last_exit": null,
            "last_crash": null, "log_tail": []},
        "checks": {
            "engine:process": passing_check("pid"), "nats:server": passing_check("ms"),
            "nats:jetstream": if is_unhealthy { failing_check } else { passing_check("nodes") }, "peers:reachable": passing_check("peers"),
            "registry:entry": passing_check("s"), "share:mounted": passing_check("ms"), "firewall:rules": passing_check("rules"),
        },
    })
}

/// Starts a thread that responds to every HTTP request at `address` with the result of `body`.
fn serve(address: &str, body: impl Fn() -> Value + Send + 'static) -> AnyResult<()> {
    let listener = TcpListener::bind(address)?;
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            // A write error only means that the client has disconnected.
            let _ = respond(stream, &body().to_string());
        }
    });
    Ok(())
}

fn respond(mut stream: TcpStream, body: &str) -> std::io::Result<()> {
    for line in BufReader::new(stream.try_clone()?).lines() {
        if line?.is_empty() {
            break;
        }
    }
    write!(
        stream,
        "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    )
}
