//! Mutual TLS between agents, on the health port.
//!
//! A caller selects it by an ALPN name, so that no browser is ever asked for a certificate. The handshake proves only
//! that the caller has the key in its certificate. The handler of the connection decides what that key may do.

use std::sync::Arc;

use forest_basics::id::NodeId;
use forest_core::keys::ca::ServerCertificate;
use forest_core::keys::{NodeKey, NodePublicKey};
use futures::future::BoxFuture;
use jiff::Timestamp;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::verify_tls13_signature;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, DigitallySignedStruct, DistinguishedName, PeerIncompatible, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite};

/// The ALPN name of the protocol of [`forest_core::rpc::ShareRequest`].
pub(super) const SHARE_PROTOCOL: &[u8] = b"forest-share/1";

/// A connection whose handshake has finished.
pub trait MemberStream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> MemberStream for T {}

/// Serves a connection. The second argument is the DER `SubjectPublicKeyInfo` of the caller's key.
pub type MemberConnectionHandler =
    Arc<dyn Fn(Box<dyn MemberStream>, Arc<[u8]>) -> BoxFuture<'static, anyhow::Result<()>> + Send + Sync>;

/// Returns the configuration with which `node` presents its `key`, and accepts only the agent with the key `server`.
pub fn client_config(node: &NodeId, key: &NodeKey, server: &NodePublicKey) -> anyhow::Result<ClientConfig> {
    let mut config = forest_basics::http::public_key_tls_config(server.identity_spki())?;
    config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(certified_key(node, key)?));
    config.alpn_protocols = vec![SHARE_PROTOCOL.to_vec()];
    Ok(config)
}

/// Requires a certificate and a signature with its key, and ignores the certificate's names, dates and issuer.
#[derive(Debug)]
pub(super) struct KeyPossessionVerifier;

impl ClientCertVerifier for KeyPossessionVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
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
        let algorithms = forest_basics::http::crypto_provider().signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, &algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }
}

/// Issues a certificate for the identity key of `node`.
pub(super) fn certified_key(node: &NodeId, key: &NodeKey) -> anyhow::Result<CertifiedKey> {
    let ServerCertificate { certificate, key, .. } = key.issue_agent_certificate(node, Timestamp::now())?;
    let certificate = CertificateDer::from_pem_slice(certificate.as_bytes())?;
    let key = PrivateKeyDer::from_pem_slice(key.expose().as_bytes())?;
    Ok(CertifiedKey::from_der(vec![certificate], key, &forest_basics::http::crypto_provider())?)
}
