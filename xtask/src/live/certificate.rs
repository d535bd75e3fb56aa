//! The step of the live check in which the nodes order certificates for their bare addresses.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use forest_basics::http::{self, ProxyPolicy, system_roots};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, ClientConnection, RootCertStore};
use serde_json::json;

use super::session::LiveCheckSession;

const STAGING_DIRECTORY: &str = "https://acme-staging-v02.api.letsencrypt.org/directory";
/// The roots of the staging service. Its newer roots are cross-signed by these.
const STAGING_ROOT_URLS: [&str; 2] = [
    "https://letsencrypt.org/certs/staging/letsencrypt-stg-root-x1.pem",
    "https://letsencrypt.org/certs/staging/letsencrypt-stg-root-x2.pem",
];
const HTTPS_PORT: u16 = 443;
/// Timeout of a download, of a connection and of a handshake.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(30);

/// The arguments of `xtask live` that choose the CA.
#[derive(clap::Args)]
pub(super) struct AcmeArgs {
    /// The ACME directory from which the nodes order certificates.
    #[arg(long, value_name = "URL", default_value = STAGING_DIRECTORY)]
    acme_directory: String,
    /// The PEM file with the roots of that CA. The default is a download of those of Let's Encrypt's staging service.
    #[arg(long, value_name = "FILE")]
    acme_roots: Option<PathBuf>,
}

/// The CA from which the nodes order certificates.
pub(super) struct LiveCheckCa {
    directory: String,
    /// The root certificates, as PEM text.
    roots: String,
    /// A client that trusts only those.
    tls: Arc<ClientConfig>,
}

impl LiveCheckCa {
    /// Reads or downloads the CA's roots.
    ///
    /// # Errors
    /// Fails if they are unavailable or invalid, so that this is not found out after a purchase.
    pub(super) async fn load(args: &AcmeArgs) -> anyhow::Result<Self> {
        let roots = match &args.acme_roots {
            Some(path) => {
                fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?
            }
            None => download_staging_roots().await.context("cannot download the staging roots")?,
        };

        let mut store = RootCertStore::empty();
        for root in CertificateDer::pem_slice_iter(roots.as_bytes()) {
            store.add(root?).context("a root certificate is invalid")?;
        }
        anyhow::ensure!(!store.is_empty(), "the CA's roots contain no certificate");

        let tls = http::tls_client_builder().with_root_certificates(store).with_no_client_auth();
        Ok(Self { directory: args.acme_directory.clone(), roots, tls: Arc::new(tls) })
    }

    /// Opens a TLS port with `certificate: auto`, verifies the certificates at the servers' `addresses`, and closes the
    /// port again. The forest must not have a host name yet, because no CA can resolve the check's zone.
    pub(super) async fn order_and_verify(
        &self,
        session: &mut LiveCheckSession,
        mut addresses: BTreeSet<IpAddr>,
    ) -> anyhow::Result<()> {
        let spec = json!({
            "name": session.forest,
            "ports": {"live": {"port": 8081, "tls_port": HTTPS_PORT, "from": ["any"], "certificate": "auto"}},
            "acme": {"directory": self.directory, "roots": self.roots},
        });
        session.write_file("https.yaml", &spec.to_string())?;
        session.run(&["apply", "-f", "https.yaml", "--yes"]).await?;

        // The servers have IPv4 only if this machine lacks IPv6.
        if addresses.iter().any(IpAddr::is_ipv4) {
            addresses.retain(IpAddr::is_ipv4);
        }
        for ip in addresses {
            let tls = Arc::clone(&self.tls);
            let verified = tokio::task::spawn_blocking(move || complete_handshake(tls, ip)).await?;
            verified.with_context(|| format!("failed to verify the certificate at {ip}"))?;
        }

        session.write_file("no-https.yaml", &format!("name: {}\n", session.forest))?;
        session.run(&["apply", "-f", "no-https.yaml", "--prune", "--yes"]).await
    }
}

async fn download_staging_roots() -> anyhow::Result<String> {
    let builder = http::client_builder(ProxyPolicy::FromEnvironment, system_roots::load());
    let client = builder.timeout(NETWORK_TIMEOUT).build()?;

    let mut roots = String::new();
    for url in STAGING_ROOT_URLS {
        let text = client.get(url).send().await?.error_for_status()?.text().await?;
        roots.push_str(text.trim());
        roots.push('\n');
    }
    Ok(roots)
}

fn complete_handshake(tls: Arc<ClientConfig>, ip: IpAddr) -> anyhow::Result<()> {
    let mut socket = TcpStream::connect_timeout(&(ip, HTTPS_PORT).into(), NETWORK_TIMEOUT)?;
    socket.set_read_timeout(Some(NETWORK_TIMEOUT))?;
    ClientConnection::new(tls, ip.into())?.complete_io(&mut socket)?;
    Ok(())
}
