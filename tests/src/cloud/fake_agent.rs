//! A fake agent and engine that serve canned `/health` and `/varz` responses. Like a real agent, it accepts TLS with
//! the key in its user data.

use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::{IpAddr, Ipv6Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use forest_core::keys::NodeKey;
use forest_core::signed_document::{DocumentSummary, TrustedDocument, document_paths};
use jiff::Timestamp;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};

use crate::netns::SimulatedHostsBridgeNetwork;

/// First byte of a TLS handshake.
const TLS_HANDSHAKE_BYTE: u8 = 0x16;

/// Builds a node's health report from its name and address.
pub type HealthReportFn = Arc<dyn Fn(&str, Ipv6Addr) -> Value + Send + Sync>;

/// The canned health and monitoring responses of a fake agent.
#[derive(Clone)]
pub struct FakeAgentResponses {
    /// Builds the body of `/health`.
    pub build_health: HealthReportFn,
    /// The engine's CPU usage and the machine's load average, in percent.
    pub cpu: f64,
    /// The CPU usage that responses without TLS claim instead, as if an attacker had changed them.
    pub forged_cpu: Option<f64>,
    /// Whether TLS handshakes succeed.
    pub accepts_tls: bool,
}

impl FakeAgentResponses {
    /// Returns the canned health and monitoring responses of a healthy node.
    #[must_use]
    pub fn healthy() -> Self {
        Self::at_step("ready", &[])
    }

    /// Returns the canned health responses of a node whose agent is at the reconcile step `step`. `failing_checks`
    /// lists the checks that do not pass, as (key, status, reason, output).
    #[must_use]
    pub fn at_step(step: &'static str, failing_checks: &'static [[&'static str; 4]]) -> Self {
        Self {
            build_health: Arc::new(move |node, ip| health_report(node, ip, step, failing_checks)),
            cpu: 1.0,
            forged_cpu: None,
            accepts_tls: true,
        }
    }

    /// Sets the engine's CPU usage and the machine's load average, in percent.
    #[must_use]
    pub fn with_cpu(self, cpu: f64) -> Self {
        Self { cpu, ..self }
    }
}

/// Builds a health report for `node`. The forest id is derived from the node's name, and `failing_checks` lists the
/// checks that do not pass.
#[must_use]
pub fn health_report(node: &str, ip: Ipv6Addr, step: &str, failing_checks: &[[&str; 4]]) -> Value {
    let time = forest_basics::time::rfc3339(Timestamp::now());
    let mut report = json!({
        "status": "pass", "version": "1", "releaseId": "0.1.0", "serviceId": node,
        "role": "none", "cpu_history": [], "routes_encrypted": false, "founder": false, "witness": false, "notes": [],
        "load": {"cpu_percent": null, "mem_mb": null, "connections": null, "external_connections": null,
            "client_messages_per_second": null, "load_average_percent": null},
        "boot": null, "notifications": null, "verification": null,
        "forest_id": node.rsplit_once("-node-").map_or("", |(forest, _)| forest), "node_id": node,
        "address": ip.to_string(), "uptime_seconds": 12, "step": step,
        "engine": {"kind": "nats-server", "version": "2.15.1", "pid": 4711, "restarts": 0, "last_exit": null,
            "last_crash": null, "log_tail": []},
        "server_config": null,
        "binaries": {"agent": null, "engine": null}, "gate": null,
        "nimsforest_start": null, "stored_document": null,
        "applied_document": null, "admission": "closed", "signed_document": null, "leader": null, "jetstream": null, "certificate": null, "ingress": null,
        "tls_ports_digest": null,
        "acme": null,
        "backup": null, "oldest_held_message_seconds": null, "remote_client_port": null,
        "local_users": {"listed": [], "without_access": []},
        "checks": {},
    });
    let keys = [
        ("engine:process", "pid"),
        ("nats:server", "ms"),
        ("nats:jetstream", "nodes"),
        ("peers:reachable", "peers"),
        ("registry:entry", "s"),
        ("share:mounted", "ms"),
        ("firewall:rules", "rules"),
    ];
    for (key, unit) in keys {
        let mut check =
            json!({"status": "pass", "time": time, "observedValue": 1, "observedUnit": unit, "output": "ok"});
        if let Some([_, status, reason, output]) = failing_checks.iter().find(|check| check[0] == key) {
            (check["status"], check["reason"], check["output"]) =
                ((*status).into(), (*reason).into(), (*output).into());
            if report["status"] != "fail" {
                report["status"] = (*status).into();
            }
        }
        report["checks"][key] = json!([check]);
    }
    report
}

/// A fake agent's HTTP health and monitoring listeners on one simulated host. They serve until this value is dropped.
pub(super) struct FakeAgent {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl FakeAgent {
    pub(super) fn start(
        network: &SimulatedHostsBridgeNetwork,
        host: usize,
        ip: Ipv6Addr,
        node: &str,
        responses: &FakeAgentResponses,
        key: Option<&NodeKey>,
        share: &Path,
    ) -> Self {
        let server = Arc::new(FakeAgentHttpServer {
            node: node.to_owned(),
            ip,
            responses: responses.clone(),
            share: share.to_owned(),
            tls: key.and_then(|key| tls_config(key, node)).filter(|_| responses.accepts_tls),
        });
        let stop = Arc::new(AtomicBool::new(false));
        let threads = [8223, 8222].map(|port| {
            let listener = network.listen(host, (ip, port));
            let server = Arc::clone(&server);
            let stop = Arc::clone(&stop);
            std::thread::spawn(move || server.accept_loop(&listener, &stop))
        });
        Self { stop, threads: threads.into() }
    }
}

impl Drop for FakeAgent {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

fn tls_config(key: &NodeKey, node: &str) -> Option<Arc<ServerConfig>> {
    let issued = key.issue_agent_certificate(&node.parse().ok()?, Timestamp::now()).ok()?;
    let certificate = CertificateDer::from_pem_slice(issued.certificate.as_bytes()).ok()?;
    let key = PrivateKeyDer::from_pem_slice(issued.key.expose().as_bytes()).ok()?;
    let provider = forest_basics::http::crypto_provider();
    let config = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().ok()?;
    config.with_no_client_auth().with_single_cert(vec![certificate], key).ok().map(Arc::new)
}

/// The state from which both ports of a fake agent respond.
struct FakeAgentHttpServer {
    node: String,
    ip: Ipv6Addr,
    responses: FakeAgentResponses,
    share: PathBuf,
    tls: Option<Arc<ServerConfig>>,
}

impl FakeAgentHttpServer {
    /// Builds the report for each request, because one with old times means a wrong clock.
    fn report(&self) -> Value {
        (self.responses.build_health)(&self.node, self.ip)
    }

    fn accept_loop(&self, listener: &TcpListener, stop: &AtomicBool) {
        listener.set_nonblocking(true).expect("failed to make the listener non-blocking");
        while !stop.load(Ordering::SeqCst) {
            match listener.accept() {
                Ok((stream, _)) => {
                    // An error only means that the client disconnected.
                    let _ = self.serve(stream);
                }
                Err(_) => crate::wait::sleep_poll_interval(),
            }
        }
    }

    fn serve(&self, stream: TcpStream) -> io::Result<()> {
        stream.set_nonblocking(false)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(Duration::from_secs(5)))?;
        let caller = stream.peer_addr()?.ip();
        let mut first_byte = [0];
        stream.peek(&mut first_byte)?;
        if first_byte != [TLS_HANDSHAKE_BYTE] {
            return self.reply(stream, caller, self.responses.forged_cpu.unwrap_or(self.responses.cpu));
        }
        let Some(config) = &self.tls else { return Ok(()) };
        let connection = ServerConnection::new(Arc::clone(config)).map_err(io::Error::other)?;
        self.reply(StreamOwned::new(connection, stream), caller, self.responses.cpu)
    }

    fn document_on_share(&self) -> Option<DocumentSummary> {
        let forest = self.report()["forest_id"].as_str()?.parse().ok()?;
        let file = std::fs::read(self.share.join(document_paths(&forest).file)).ok()?;
        Some(TrustedDocument::from_own_copy(serde_json::from_slice(&file).ok()?).ok()?.summary())
    }

    fn reply(&self, mut stream: impl Read + Write, caller: IpAddr, cpu: f64) -> io::Result<()> {
        let lines = BufReader::new(&mut stream).lines().map_while(Result::ok);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let body = match head.first().and_then(|line| line.split(' ').nth(1)) {
            Some("/varz") => {
                json!({"host": "127.0.0.1", "port": 4222, "cpu": cpu, "mem": 12_000_000, "connections": 3, "external_connections": null})
            }
            Some("/livez") => json!({
                "status": "pass", "forest_id": self.report()["forest_id"], "node_id": self.node, "instance": "i",
                "process": "p", "caller": caller, "time": Timestamp::now(),
            }),
            _ => {
                let mut report = self.report();
                report["stored_document"] = json!(self.document_on_share());
                report["load"]["cpu_percent"] = json!(cpu);
                report["load"]["load_average_percent"] = json!(cpu);
                report["load"]["mem_mb"] = json!(11.4);
                report["load"]["connections"] = json!(3);
                report
            }
        };
        let body = body.to_string();
        let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close", body.len());
        stream.write_all(format!("{head}\r\nContent-Type: application/json\r\n\r\n{body}").as_bytes())?;
        stream.flush()
    }
}
