//! Fetches the certificate of a Redfish service during the initial setup, so that an operator can compare its
//! fingerprint and then trust it. Only the TLS handshake is performed, so no request or password is sent.

use core::fmt;
use std::net::SocketAddr;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use palisade_ladder::DeviceError;
use rustls::pki_types::CertificateDer;

use super::tls_failure::tls_failure;
use crate::{tcp, unverified_tls};

/// The length of a line in a PEM file (RFC 7468 section 2).
const PEM_LINE_LEN: usize = 64;

/// The certificate that a service has presented. The service has proven that it holds the private key, but
/// the certificate is not trusted yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerCertificate(CertificateDer<'static>);

impl ServerCertificate {
    /// Connects to `address` and returns the server's certificate.
    ///
    /// # Errors
    /// Fails if the server is unreachable, or does not support a version of TLS that the driver accepts.
    pub async fn fetch(address: SocketAddr) -> Result<Self, DeviceError> {
        let stream = tcp::connect(address)
            .await
            .map_err(|error| DeviceError::Unreachable { error: error.to_string() })?;
        let stream = unverified_tls::connect(stream, &address.ip().to_string()).await.map_err(tls_failure)?;
        let (_, tls_connection) = stream.get_ref();
        let certificate = tls_connection.peer_certificates().and_then(|chain| chain.first());
        let certificate = certificate.ok_or_else(|| DeviceError::MalformedResponse {
            detail: "the Redfish service has no certificate".to_owned(),
        })?;
        Ok(Self(certificate.clone().into_owned()))
    }

    /// Returns the certificate in PEM format, as needed for the `ca` setting in the configuration.
    #[must_use]
    pub fn pem(&self) -> String {
        let text = BASE64_STANDARD.encode(&self.0);
        let mut pem = "-----BEGIN CERTIFICATE-----\n".to_owned();
        for (index, character) in text.chars().enumerate() {
            if index > 0 && index.is_multiple_of(PEM_LINE_LEN) {
                pem.push('\n');
            }
            pem.push(character);
        }
        pem + "\n-----END CERTIFICATE-----\n"
    }
}

/// Displays the SHA-256 fingerprint in the format that browsers and OpenSSL use.
impl fmt::Display for ServerCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digest = ring::digest::digest(&ring::digest::SHA256, &self.0);
        for (index, byte) in digest.as_ref().iter().enumerate() {
            write!(f, "{}{byte:02X}", if index == 0 { "" } else { ":" })?;
        }
        Ok(())
    }
}
