//! Authenticates a Redfish service over TLS, either through a certificate authority (CA) or by pinning the
//! service's own certificate.

use core::fmt;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};

/// The TLS settings for one Redfish service.
#[derive(Clone)]
pub(crate) struct TlsConfig {
    pem: Vec<u8>,
    name: ServerName<'static>,
    config: Arc<ClientConfig>,
}

impl TlsConfig {
    /// Creates settings that accept a certificate in two cases:
    /// - The certificate is valid for `name`, and chains to a certificate in `pem`.
    /// - The certificate itself is in `pem`. Its names and dates are then ignored, because most BMCs ship
    ///   with a self-signed certificate.
    ///
    /// # Errors
    /// Fails if `pem` contains no certificate or an invalid one, or if `name` is neither a host name nor an
    /// IP address.
    pub(crate) fn new(pem: &[u8], name: &str) -> Result<Self, String> {
        let invalid_ca = |error: String| format!("the CA certificates cannot be used: {error}");
        let mut roots = RootCertStore::empty();
        let mut pinned = Vec::new();
        for certificate in CertificateDer::pem_slice_iter(pem) {
            let certificate = certificate.map_err(|error| invalid_ca(error.to_string()))?.into_owned();
            roots.add(certificate.clone()).map_err(|error| invalid_ca(error.to_string()))?;
            pinned.push(certificate);
        }
        if pinned.is_empty() {
            return Err(invalid_ca("the file has no certificate in PEM format".to_owned()));
        }
        let name = ServerName::try_from(name.to_owned())
            .map_err(|_| format!("{name:?} is neither a host name nor an address"))?;
        #[expect(
            deprecated,
            reason = "ring has no post-quantum key exchange, but is our only crypto library"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let ca_verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider)).build();
        let verifier = PinningVerifier {
            pinned,
            ca_verifier: ca_verifier.map_err(|error| invalid_ca(error.to_string()))?,
        };
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| invalid_ca(error.to_string()))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth();
        Ok(Self { pem: pem.to_vec(), name, config: Arc::new(config) })
    }

    pub(super) fn client_config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.config)
    }

    pub(super) fn server_name(&self) -> ServerName<'static> {
        self.name.clone()
    }

    /// Returns the server name, unless it is an IP address.
    pub(super) fn host_name(&self) -> Option<String> {
        if let ServerName::DnsName(name) = &self.name { Some(name.as_ref().to_owned()) } else { None }
    }
}

impl PartialEq for TlsConfig {
    fn eq(&self, other: &Self) -> bool {
        self.pem == other.pem && self.name == other.name
    }
}

impl Eq for TlsConfig {}

impl fmt::Debug for TlsConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Accepts a certificate that is identical to a pinned one, and verifies any other against the CAs. In both
/// cases, the handshake still proves that the service holds the private key.
#[derive(Debug)]
struct PinningVerifier {
    pinned: Vec<CertificateDer<'static>>,
    ca_verifier: Arc<WebPkiServerVerifier>,
}

impl ServerCertVerifier for PinningVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if self.pinned.iter().any(|pinned| pinned == end_entity) {
            return Ok(ServerCertVerified::assertion());
        }
        self.ca_verifier.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.ca_verifier.verify_tls12_signature(message, cert, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.ca_verifier.verify_tls13_signature(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.ca_verifier.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ca_file_without_a_valid_certificate_is_rejected() {
        let broken = "-----BEGIN CERTIFICATE-----\naGVsbG8=\n-----END CERTIFICATE-----\n";
        for pem in ["", "hello", broken] {
            let error = TlsConfig::new(pem.as_bytes(), "bmc").unwrap_err();
            assert!(error.starts_with("the CA certificates cannot be used: "), "{error}");
        }
    }
}
