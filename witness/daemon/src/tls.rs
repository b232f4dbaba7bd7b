//! Builds the TLS configuration for the connection to the broker. Only the configured CA is trusted.
//!
//! A machine without a battery-backed clock boots with a date around 1970, at which no certificate is valid,
//! and the cluster may need its witness before NTP has corrected that. The real date cannot be earlier than
//! the date of this program's source code. Certificates are therefore checked against the system clock or the
//! source date, whichever is later.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use palisade_mqtt::MqttConnection;
use palisade_proto::broker::explain_client_cert_error;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::time_provider::TimeProvider;
use rustls::{ClientConfig, RootCertStore};

use crate::config::{PemFiles, TlsFileKind};

/// The maximum number of certificates in one file, which bounds memory use (SAFE-12). A file may hold a
/// chain, or the old and the new CA during a replacement.
const MAX_CERTIFICATES: usize = 16;

/// The date of the source code, as the time since 1970. A release build sets `SOURCE_DATE_EPOCH` to the date
/// of the commit, which keeps the build reproducible.
const SOURCE_DATE: Duration = Duration::from_secs(match option_env!("SOURCE_DATE_EPOCH") {
    Some(text) => match u64::from_str_radix(text, 10) {
        Ok(seconds) => seconds,
        Err(_) => panic!("SOURCE_DATE_EPOCH must be a whole number of seconds"),
    },
    None => 1_797_552_000, // 2026-12-18
});

/// The trusted CA, and the client certificate if there is one.
#[derive(Clone, Debug)]
pub(crate) struct TlsClientConfig(Arc<ClientConfig>);

impl TlsClientConfig {
    /// Builds the configuration from the content of the PEM files. An error identifies the file, and never
    /// contains key material (SAFE-6).
    pub(crate) fn new(pem: &PemFiles) -> Result<Self, (TlsFileKind, String)> {
        let clock = CertificateClock { clock: wall_clock, earliest: SOURCE_DATE };
        if wall_clock() < SOURCE_DATE {
            tracing::warn!(
                "the system clock is not set. Until it is set, the broker's certificate is checked against the date of this program's source code"
            );
        }
        Self::with_clock(pem, clock)
    }

    fn with_clock(pem: &PemFiles, clock: CertificateClock) -> Result<Self, (TlsFileKind, String)> {
        let mut roots = RootCertStore::empty();
        for certificate in parse_certificates(&pem.ca).map_err(|message| (TlsFileKind::Ca, message))? {
            roots.add(certificate).map_err(|error| (TlsFileKind::Ca, error.to_string()))?;
        }
        #[expect(
            deprecated,
            reason = "ring has no post-quantum key exchange, but is our only crypto library"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_details(provider, Arc::new(clock))
            .with_safe_default_protocol_versions()
            .map_err(|error| (TlsFileKind::Ca, error.to_string()))?
            .with_root_certificates(roots);
        let Some((chain, key)) = &pem.client_cert_and_key else {
            return Ok(Self(Arc::new(builder.with_no_client_auth())));
        };
        let chain = parse_certificates(chain).map_err(|message| (TlsFileKind::Certificate, message))?;
        // SAFE-6: the parser's error is discarded, because it may quote the key.
        let key = PrivateKeyDer::from_pem_slice(key)
            .map_err(|_| (TlsFileKind::Key, "the file has no private key in PEM format".to_owned()))?;
        let config = builder.with_client_auth_cert(chain, key).map_err(|error| {
            let error = error.to_string();
            (TlsFileKind::Key, explain_client_cert_error(&error).map_or(error, str::to_owned))
        })?;
        Ok(Self(Arc::new(config)))
    }

    pub(crate) fn apply_to(&self, connection: MqttConnection) -> MqttConnection {
        connection.with_tls(self.0.clone())
    }
}

fn parse_certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(pem)
        .map(|certificate| certificate.map(CertificateDer::into_owned))
        .collect::<Result<_, _>>()
        .map_err(|error| error.to_string())?;
    if !(1..=MAX_CERTIFICATES).contains(&certificates.len()) {
        return Err(format!(
            "the file has {} certificates in PEM format, but must have 1 to {MAX_CERTIFICATES}",
            certificates.len()
        ));
    }
    Ok(certificates)
}

/// The clock against which certificates are checked. Votes never depend on the wall clock.
#[derive(Clone, Copy, Debug)]
struct CertificateClock {
    clock: fn() -> Duration,
    /// The lower limit for the reported time.
    earliest: Duration,
}

impl TimeProvider for CertificateClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch((self.clock)().max(self.earliest)))
    }
}

fn wall_clock() -> Duration {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::TcpStream;

    use rustls::pki_types::ServerName;
    use rustls::{ClientConnection, StreamOwned};

    use super::*;
    use crate::support::ca::Ca;
    use crate::support::{TempDir, WAIT_LIMIT, free_port, start_tls_broker};

    /// The clock of a machine that has just booted without knowing the date.
    fn clock_in_1970() -> Duration {
        Duration::from_secs(1)
    }

    #[test]
    #[ignore = "needs openssl and mosquitto"]
    fn the_handshake_succeeds_with_a_clock_set_to_1970() {
        let directory = TempDir::new();
        let port = free_port();
        let ca = Ca::new(&directory);
        ca.sign("broker", "IP:127.0.0.1");
        let _broker = start_tls_broker(&directory, port, "");
        let pem = PemFiles {
            ca: std::fs::read(directory.path("ca.pem")).unwrap().into(),
            client_cert_and_key: None,
        };
        let connect = |clock: CertificateClock| {
            let config = TlsClientConfig::with_clock(&pem, clock).unwrap().0;
            let name = ServerName::try_from("127.0.0.1").unwrap();
            let connection = ClientConnection::new(config, name).unwrap();
            let socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
            socket.set_read_timeout(Some(WAIT_LIMIT)).unwrap();
            // The first write completes the handshake.
            StreamOwned::new(connection, socket).write_all(&[0xc0, 0]).map_err(|error| error.to_string())
        };
        // The certificate was issued just now, so the test uses today as the date of the source code.
        let today = wall_clock();
        assert_eq!(connect(CertificateClock { clock: clock_in_1970, earliest: today }), Ok(()));
        let not_yet_valid_error =
            connect(CertificateClock { clock: clock_in_1970, earliest: Duration::ZERO }).unwrap_err();
        assert!(not_yet_valid_error.contains("not valid yet"), "{not_yet_valid_error}");
        let week = Duration::from_secs(7 * 86_400);
        let expired = connect(CertificateClock { clock: wall_clock, earliest: today + week }).unwrap_err();
        assert!(expired.contains("expired"), "{expired}");
    }
}
