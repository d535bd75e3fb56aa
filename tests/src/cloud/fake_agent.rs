//! A fake agent and engine that serve canned `/health` and `/varz` responses.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv6Addr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use serde_json::{Value, json};

use crate::netns::SimulatedHostsBridgeNetwork;

/// Builds a node's health report from its name and address.
pub type HealthReportFn = Arc<dyn Fn(&str, Ipv6Addr) -> Value + Send + Sync>;

/// The canned health and monitoring responses of a fake agent.
#[derive(Clone)]
pub struct FakeAgentResponses {
    /// Builds the body of `/health`.
    pub build_health: HealthReportFn,
    /// The engine's CPU usage, in percent.
    pub cpu: f64,
}

impl FakeAgentResponses {
    /// Returns the canned health and monitoring responses of a healthy node.
    #[must_use]
    pub fn healthy() -> Self {
        Self { build_health: Arc::new(|node, ip| health_report(node, ip, "ready", &[])), cpu: 1.0 }
    }

    /// Returns the canned health responses of a node whose agent is at the reconcile step `step`. `failing_checks`
    /// lists the checks that do not pass, as (key, status, reason, output).
    #[must_use]
    pub fn at_step(step: &'static str, failing_checks: &'static [[&'static str; 4]]) -> Self {
        Self {
            build_health: Arc::new(move |node, ip| health_report(node, ip, step, failing_checks)),
            cpu: 1.0,
        }
    }

    /// Sets the engine's CPU usage, in percent.
    #[must_use]
    pub fn with_cpu(self, cpu: f64) -> Self {
        Self { cpu, ..self }
    }
}

/// Builds a health report for `node`. The forest id is derived from the node's name, and `failing_checks` lists the
/// checks that do not pass.
#[must_use]
pub fn health_report(node: &str, ip: Ipv6Addr, step: &str, failing_checks: &[[&str; 4]]) -> Value {
    let time = "2026-11-22T20:16:55Z";
    let mut report = json!({
        "status": "pass", "version": "1", "releaseId": "0.1.0", "serviceId": node,
        "role": "none", "cpu_history": [], "routes_encrypted": false, "founder": false, "witness": false, "notes": [],
        "load": {"cpu_percent": null, "mem_mb": null, "connections": null},
        "forest_id": node.rsplit_once("-node-").map_or("", |(forest, _)| forest), "node_id": node,
        "address": ip.to_string(), "uptime_seconds": 12, "step": step,
        "engine": {"kind": "nats-server", "version": "2.15.1", "pid": 4711, "restarts": 0, "last_exit": null, "log_tail": []},
        "rotation": null, "leader": null, "jetstream": null, "certificate": null, "ingress": null,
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
    ) -> Self {
        let report = (responses.build_health)(node, ip).to_string();
        let varz = json!({"host": "127.0.0.1", "port": 4222, "cpu": responses.cpu, "mem": 12_000_000, "connections": 3});
        let stop = Arc::new(AtomicBool::new(false));
        let threads = [(8223, report), (8222, varz.to_string())]
            .into_iter()
            .map(|(port, body)| {
                let listener = network.listen(host, (ip, port));
                let stop = Arc::clone(&stop);
                std::thread::spawn(move || accept_loop(&listener, &body, &stop))
            })
            .collect();
        Self { stop, threads }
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

fn accept_loop(listener: &TcpListener, body: &str, stop: &AtomicBool) {
    listener.set_nonblocking(true).expect("failed to make the listener non-blocking");
    while !stop.load(Ordering::SeqCst) {
        match listener.accept() {
            Ok((stream, _)) => {
                // A write error only means that the client disconnected.
                let _ = reply(stream, body);
            }
            Err(_) => crate::wait::sleep_poll_interval(),
        }
    }
}

fn reply(mut stream: TcpStream, body: &str) -> std::io::Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    let mut lines = BufReader::new(stream.try_clone()?);
    let mut line = String::new();
    while lines.read_line(&mut line)? > 2 {
        line.clear();
    }
    let length = body.len();
    write!(
        stream,
        "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    )
}
