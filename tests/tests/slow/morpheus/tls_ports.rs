//! A TLS port in a forest that has no NATS user: its certificates, its warnings and its removal.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;

use forest_tests::certificate::{CERTIFICATE_KEYS, ExternalCa};
use forest_tests::command::run_with_timeout;
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::webhook::WebhookReceiver;
use forest_tests::{http, signed};

use crate::common::cli_host::LocalForestCliFixture;

const HOSTNAME: &str = "hooks.example.org";
const TLS_PORT: u16 = 9443;

/// A local forest, and an HTTP server that is both the application and the receiver of notifications.
struct TlsPortFixture {
    cli: LocalForestCliFixture,
    application: WebhookReceiver,
    application_port: u16,
}

impl TlsPortFixture {
    fn new() -> Self {
        let listener = listen_on_a_free_port();
        let application_port = listener.local_addr().unwrap().port();
        Self {
            cli: LocalForestCliFixture::new(),
            application: WebhookReceiver::start(listener),
            application_port,
        }
    }

    fn spec(&self, tls_port: u16, certificate: &str) -> String {
        format!(
            "name: grove
notify: {{ url: '{}' }}
clients: {{ hostnames: [{HOSTNAME}], {certificate} }}
ports: {{ shop: {{ port: {}, tls_port: {tls_port}, from: [any] }} }}",
            self.application.url, self.application_port
        )
    }

    fn address(&self, port: u16) -> SocketAddr {
        self.cli.addresses("grove", port)[0]
    }

    fn health_checks(&self) -> String {
        http::get(self.address(8223), "/health").unwrap().json()["checks"].to_string()
    }

    /// Asserts that the first request of a client that trusts `ca_file` reaches the application. It uses TLS 1.2, which
    /// is the newest version that some senders have.
    #[track_caller]
    fn assert_serves(&self, tls_port: u16, ca_file: &Path) {
        let received = self.application.state().heartbeats;
        let origin = format!("http://127.0.0.1:{}", self.application_port);
        let path = self.application.heartbeat_url.strip_prefix(&origin).unwrap();

        let mut curl = Command::new("curl");
        curl.args(["-fsS", "--noproxy", "*", "--tls-max", "1.2", "--cacert"]).arg(ca_file);
        curl.arg("--connect-to").arg(format!("::{}", self.address(tls_port)));
        let output = run_with_timeout(curl.arg(format!("https://{HOSTNAME}{path}")));

        assert!(output.status.success(), "{output:?}");
        assert_eq!(self.application.state().heartbeats, received + 1);
    }
}

/// The spec refuses the range from which the kernel would pick a port.
pub(super) fn listen_on_a_free_port() -> TcpListener {
    (10_000..11_000).find_map(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()).unwrap()
}

#[test]
#[ignore = "slow: make test-slow"]
fn tls_port_follows_the_spec_and_reports_its_problems_without_a_nats_user() {
    let fixture = TlsPortFixture::new();
    new_forest_serves_a_certificate_of_its_own_ca(&fixture);
    let pids = fixture.cli.engine_pids();

    expiring_certificate_is_notified(&fixture);
    let ca = new_certificate_is_served_when_apply_returns(&fixture);
    taken_port_is_reported_until_it_is_free(&fixture, &ca);
    doctor_reports_a_port_that_clients_cannot_use(&fixture);

    fixture.cli.assert_engines_not_restarted(&pids);
}

fn new_forest_serves_a_certificate_of_its_own_ca(fixture: &TlsPortFixture) {
    let cli = &fixture.cli;
    cli.apply_expecting("applied", &fixture.spec(TLS_PORT, ""), &[]);

    let ca_file = cli.state.path().join("forest-ca.pem");
    fs::write(&ca_file, signed::read_document(&cli.share_dir(), "grove").client_ca_bundle()).unwrap();
    fixture.assert_serves(TLS_PORT, &ca_file);
}

fn expiring_certificate_is_notified(fixture: &TlsPortFixture) {
    let ca = ExternalCa::create(fixture.cli.state.path());
    ca.issue(HOSTNAME, 10);

    fixture.cli.apply_expecting("applied", &fixture.spec(TLS_PORT, CERTIFICATE_KEYS), &[]);

    fixture.assert_serves(TLS_PORT, &ca.ca_file());
    wait_for_value(
        "the operator is notified",
        || fixture.application.summary(),
        |messages| messages.iter().any(|message| message.ends_with("supplied_certificate_expiring")),
    );
}

/// The certificate has another CA, so that the client rejects the previous one.
fn new_certificate_is_served_when_apply_returns(fixture: &TlsPortFixture) -> ExternalCa {
    let ca = ExternalCa::create(fixture.cli.state.path());
    ca.issue(HOSTNAME, 89);

    fixture.cli.apply_expecting("applied", &fixture.spec(TLS_PORT, CERTIFICATE_KEYS), &[]);

    fixture.assert_serves(TLS_PORT, &ca.ca_file());
    assert!(!fixture.health_checks().contains("supplied_certificate_expiring"));
    ca
}

fn taken_port_is_reported_until_it_is_free(fixture: &TlsPortFixture, ca: &ExternalCa) {
    let new_port = TLS_PORT + 1;
    let other_program = TcpListener::bind(fixture.address(new_port)).unwrap();
    let mut apply = fixture.cli.apply_command(&fixture.spec(new_port, CERTIFICATE_KEYS), &[]);

    std::thread::scope(|scope| {
        let apply = scope.spawn(|| run_with_timeout(&mut apply));
        wait_for_value(
            "the node reports the port",
            || fixture.health_checks(),
            |health| health.contains("tls_port_unavailable") && health.contains("ports.shop.tls_port"),
        );
        assert!(!apply.is_finished(), "the command should wait for the port");

        drop(other_program);
        let output = apply.join().unwrap();
        assert!(output.status.success(), "{output:?}");
    });

    wait_until("the previous port is closed", || TcpStream::connect(fixture.address(TLS_PORT)).err());
    fixture.assert_serves(new_port, &ca.ca_file());
}

fn doctor_reports_a_port_that_clients_cannot_use(fixture: &TlsPortFixture) {
    let cli = &fixture.cli;
    let application = listen_on_a_free_port();
    let address = application.local_addr().unwrap();
    let port = address.port();
    let spec =
        format!("name: grove\nports: {{ shop: {{ port: {port}, tls_port: {TLS_PORT}, from: [any] }} }}");
    cli.apply_expecting("applied", &spec, &["--prune"]);

    drop(application);
    let (code, doctor) = cli.run(&["doctor", "grove"]);
    assert_eq!(code, Some(4), "{doctor:#}");
    assert_eq!(doctor["findings"][0]["reason"], "application_not_listening", "{doctor:#}");

    let _application = TcpListener::bind(address).unwrap();
    cli.run_ok(&["doctor", "grove"]);
}
