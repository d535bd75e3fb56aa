//! Builds every HTTP client, and reads responses with a size limit.
//!
//! Proxies, trust roots and redirects decide who can see or answer a request. A caller must therefore choose the first
//! two, and a client follows no redirect unless its caller sets a policy. Clippy rejects other ways to create a client.

pub mod request_failure;
pub mod system_roots;

use std::sync::Arc;
use std::time::Duration;

use reqwest::{Certificate, Client, ClientBuilder, Response, redirect};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, PeerIncompatible, SignatureScheme,
    WantsVerifier,
};
use url::{Host, Url};

/// Whether a client sends its requests through a proxy.
#[derive(Debug, Clone, Copy)]
pub enum ProxyPolicy {
    /// Always connect directly.
    Direct,
    /// Follow `HTTP_PROXY`, `HTTPS_PROXY`, `ALL_PROXY` and `NO_PROXY`.
    FromEnvironment,
}

impl ProxyPolicy {
    /// Returns the policy for a server that the user configured. A proxy cannot reach this machine's loopback
    /// addresses, and would carry a request for them off the machine, often unencrypted.
    #[must_use]
    pub fn unless_loopback(is_loopback: bool) -> Self {
        if is_loopback { Self::Direct } else { Self::FromEnvironment }
    }
}

/// The certificate authorities that a client trusts.
#[derive(Debug)]
pub enum TrustRoots {
    /// None, for a client that uses only plain HTTP. This avoids loading the system's hundreds of certificates.
    Empty,
    /// Those of the operating system, for forest-agent. On Android, reqwest would need a Java VM for this, so morpheus
    /// reads the system's roots itself.
    #[cfg(target_os = "linux")]
    System,
    /// Only the given ones, such as a forest's own CA.
    Only(Vec<Certificate>),
    /// None, because the server must have this key, a DER `SubjectPublicKeyInfo`. Its certificate's names and dates do
    /// not matter.
    PublicKey(Vec<u8>),
}

/// Returns whether the host of `url` is `localhost` or a loopback address.
#[must_use]
pub fn has_loopback_host(url: &Url) -> bool {
    url.host().is_some_and(|host| match host {
        Host::Domain(name) => name == "localhost",
        Host::Ipv4(address) => address.is_loopback(),
        Host::Ipv6(address) => address.is_loopback(),
    })
}

/// Returns a builder for a client that follows no redirects. It has no timeouts yet, so the caller must set them.
#[expect(clippy::disallowed_methods, reason = "every client is created here")]
pub fn client_builder(proxy: ProxyPolicy, roots: TrustRoots) -> ClientBuilder {
    install_crypto_provider();
    // `object_store` compiles HTTP/2 in, but the Storage Box and the other servers were measured with HTTP/1.1.
    let builder = Client::builder().http1_only().redirect(redirect::Policy::none());
    let builder = match proxy {
        ProxyPolicy::Direct => builder.no_proxy(),
        ProxyPolicy::FromEnvironment => builder,
    };
    match roots {
        TrustRoots::Empty => builder.tls_certs_only([]),
        #[cfg(target_os = "linux")]
        TrustRoots::System => builder,
        TrustRoots::Only(certificates) => builder.tls_certs_only(certificates),
        TrustRoots::PublicKey(spki) => match public_key_tls_config(spki) {
            Ok(config) => builder.tls_backend_preconfigured(config),
            // Without TLS 1.3 no agent can be identified, so the client trusts no server.
            Err(_) => builder.tls_certs_only([]),
        },
    }
}

/// Returns the TLS configuration of a client that accepts only a server with the key of `certificate`.
///
/// # Errors
/// Fails if the certificate cannot be parsed.
pub fn pinned_tls_config(certificate: &CertificateDer<'_>) -> Result<ClientConfig, rustls::Error> {
    public_key_tls_config(ParsedCertificate::try_from(certificate)?.subject_public_key_info().to_vec())
}

/// Returns the TLS configuration of a client that accepts only a server with this DER `SubjectPublicKeyInfo`.
///
/// # Errors
/// Fails if the cryptography provider lacks TLS 1.3.
pub fn public_key_tls_config(spki: Vec<u8>) -> Result<ClientConfig, rustls::Error> {
    let provider = crypto_provider();
    let verifier = PublicKeyVerifier { spki, algorithms: provider.signature_verification_algorithms };
    let config =
        ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&rustls::version::TLS13])?;
    Ok(config.dangerous().with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth())
}

/// Accepts a server that proves that it has a certain key. A chain would not identify a node, because every
/// member's intermediate can sign any name.
#[derive(Debug)]
struct PublicKeyVerifier {
    spki: Vec<u8>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for PublicKeyVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if *ParsedCertificate::try_from(certificate)?.subject_public_key_info() != *self.spki {
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Returns a client for a plain HTTP port of a node. `timeout` covers a request and its whole response.
///
/// # Errors
/// Returns an error if the TLS library cannot be initialized.
pub fn plain_client(timeout: Duration) -> Result<Client, reqwest::Error> {
    client_builder(ProxyPolicy::Direct, TrustRoots::Empty).timeout(timeout).build()
}

/// Returns the cryptography of every TLS connection.
#[must_use]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// Makes [`crypto_provider`] the process's default, without which reqwest panics. [`client_builder`] calls this, so only
/// a program that may first use TLS through another library needs to.
pub fn install_crypto_provider() {
    // This fails only if a provider is already installed.
    let _ = Arc::unwrap_or_clone(crypto_provider()).install_default();
}

/// Starts the TLS configuration of a client.
#[must_use]
pub fn tls_client_builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    let builder = ClientConfig::builder_with_provider(crypto_provider());
    builder.with_safe_default_protocol_versions().expect("the provider supports the default versions")
}

/// The reason why [`read_body`] failed.
#[derive(Debug, thiserror::Error)]
pub enum BodyReadError {
    /// The connection failed or timed out.
    #[error(transparent)]
    Transport(#[from] reqwest::Error),
    /// The body exceeds the limit. The rest of it was not read.
    #[error("the response body exceeds the size limit")]
    TooLarge {
        /// The number of bytes that had arrived.
        received: usize,
    },
}

/// Reads a body of at most `max_bytes`, so that a server cannot exhaust the client's memory.
///
/// # Errors
/// Returns an error if the body is larger or the connection fails.
pub async fn read_body(mut response: Response, max_bytes: usize) -> Result<Vec<u8>, BodyReadError> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        body.extend_from_slice(&chunk);
        if body.len() > max_bytes {
            return Err(BodyReadError::TooLarge { received: body.len() });
        }
    }
    Ok(body)
}

#[cfg(test)]
mod tests {
    use reqwest::StatusCode;
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    /// Sends a request to a server that responds once, with a redirect that has a body of five bytes.
    async fn get_redirect() -> Response {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        tokio::spawn(async move {
            let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
            while !lines.next_line().await.unwrap().unwrap().is_empty() {}
            let response = b"HTTP/1.1 302 Found\r\nlocation: /elsewhere\r\ncontent-length: 5\r\n\r\nmoved";
            lines.get_mut().write_all(response).await.unwrap();
        });
        plain_client(Duration::from_secs(120)).unwrap().get(url).send().await.unwrap()
    }

    #[test]
    fn post_quantum_key_exchange_is_preferred() {
        assert_eq!(crypto_provider().kx_groups[0].name(), rustls::NamedGroup::X25519MLKEM768);
    }

    #[tokio::test]
    async fn client_does_not_follow_redirects_by_default() {
        assert_eq!(get_redirect().await.status(), StatusCode::FOUND);
    }

    #[tokio::test]
    async fn body_is_read_only_up_to_the_size_limit() {
        assert_eq!(read_body(get_redirect().await, 5).await.unwrap(), b"moved");
        let result = read_body(get_redirect().await, 4).await;
        assert!(matches!(result, Err(BodyReadError::TooLarge { received: 5 })), "{result:?}");
    }
}
