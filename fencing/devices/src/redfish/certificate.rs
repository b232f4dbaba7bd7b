//! The certificate of a service that is not known yet, for a person to compare. Says nothing to the service, no password either.

use core::fmt;
use std::net::SocketAddr;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use palisade_ladder::DeviceError;
use rustls::pki_types::CertificateDer;

use super::tls_failure::tls_failure;
use crate::{tcp, unverified_tls};

/// Characters in a line of PEM (RFC 7468 section 2).
const LINE: usize = 64;

/// A certificate that a service has shown, and whose key it has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerCertificate(CertificateDer<'static>);

impl ServerCertificate {
    /// Asks the service at `address` for its certificate.
    ///
    /// # Errors
    /// Nothing answers there, or what answers speaks no TLS that the driver accepts.
    pub async fn fetch(address: SocketAddr) -> Result<Self, DeviceError> {
        let stream = tcp::connect(address)
            .await
            .map_err(|error| DeviceError::Unreachable { error: error.to_string() })?;
        let stream = unverified_tls::connect(stream, &address.ip().to_string()).await.map_err(tls_failure)?;
        let shown = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let shown = shown.ok_or_else(|| DeviceError::MalformedResponse {
            detail: "the Redfish service has no certificate".to_owned(),
        })?;
        Ok(Self(shown.clone().into_owned()))
    }

    /// As a file of PEM, which the setting `ca` takes.
    #[must_use]
    pub fn pem(&self) -> String {
        let text = BASE64_STANDARD.encode(&self.0);
        let mut pem = "-----BEGIN CERTIFICATE-----\n".to_owned();
        for (at, char) in text.chars().enumerate() {
            if at > 0 && at.is_multiple_of(LINE) {
                pem.push('\n');
            }
            pem.push(char);
        }
        pem + "\n-----END CERTIFICATE-----\n"
    }
}

/// The SHA-256 fingerprint, as browsers and openssl print it.
impl fmt::Display for ServerCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digest = ring::digest::digest(&ring::digest::SHA256, &self.0);
        for (at, byte) in digest.as_ref().iter().enumerate() {
            write!(f, "{}{byte:02X}", if at == 0 { "" } else { ":" })?;
        }
        Ok(())
    }
}
