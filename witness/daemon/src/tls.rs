//! TLS 1.2 or 1.3 with the broker: the configured CA alone is believed.
//!
//! A board without a battery for its clock boots in 1970 or thereabouts, and its hosts need it before it knows better. Nothing here
//! runs earlier than it was written, though: until the clock is set, certificates are checked against the date of the source.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use palisade_mqtt::MqttConnection;
use palisade_proto::broker::explain_client_cert_error;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::time_provider::TimeProvider;
use rustls::{ClientConfig, RootCertStore};

use crate::config::{PemFiles, TlsFileKind};

/// Certificates that one file may hold: a chain, or a CA that is being replaced (SAFE-12).
const CERTIFICATES_MAX: usize = 16;

/// The date of the source, since 1970: the build's `SOURCE_DATE_EPOCH`, which is the commit's and so the same in every build of it;
/// without one, that of this line.
const SOURCE_DATE: Duration = Duration::from_secs(match option_env!("SOURCE_DATE_EPOCH") {
    Some(text) => match u64::from_str_radix(text, 10) {
        Ok(seconds) => seconds,
        Err(_) => panic!("SOURCE_DATE_EPOCH must be a whole number of seconds"),
    },
    None => 1_797_552_000, // 2026-12-18
});

/// Whom to believe, and how to be believed.
#[derive(Clone, Debug)]
pub(crate) struct TlsClientConfig(Arc<ClientConfig>);

impl TlsClientConfig {
    /// Out of the files' content; which of them is wrong, and how. No key is repeated (SAFE-6).
    pub(crate) fn new(pem: &PemFiles) -> Result<Self, (TlsFileKind, String)> {
        let calendar = Calendar { clock: wall_clock, earliest: SOURCE_DATE };
        if wall_clock() < SOURCE_DATE {
            tracing::warn!(
                "the system clock is not set. Until it is set, the broker's certificate is checked against the date of this program's source code"
            );
        }
        Self::at(pem, calendar)
    }

    fn at(pem: &PemFiles, calendar: Calendar) -> Result<Self, (TlsFileKind, String)> {
        let mut roots = RootCertStore::empty();
        for certificate in certificates(&pem.ca).map_err(|what| (TlsFileKind::Ca, what))? {
            roots.add(certificate).map_err(|error| (TlsFileKind::Ca, error.to_string()))?;
        }
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_details(provider, Arc::new(calendar))
            .with_safe_default_protocol_versions()
            .map_err(|error| (TlsFileKind::Ca, error.to_string()))?
            .with_root_certificates(roots);
        let Some((chain, key)) = &pem.client_cert_and_key else {
            return Ok(Self(Arc::new(builder.with_no_client_auth())));
        };
        let chain = certificates(chain).map_err(|what| (TlsFileKind::Certificate, what))?;
        // SAFE-6: the reader's own words may quote the file.
        let key = PrivateKeyDer::from_pem_slice(key)
            .map_err(|_| (TlsFileKind::Key, "the file has no private key in PEM format".to_owned()))?;
        let config = builder.with_client_auth_cert(chain, key);
        let config = config.map_err(|error| {
            let error = error.to_string();
            (TlsFileKind::Key, explain_client_cert_error(&error).map_or(error, str::to_owned))
        });
        Ok(Self(Arc::new(config?)))
    }

    pub(crate) fn apply_to(&self, connection: MqttConnection) -> MqttConnection {
        connection.with_tls(self.0.clone())
    }
}

fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let found: Result<Vec<_>, _> =
        CertificateDer::pem_slice_iter(pem).map(|found| found.map(CertificateDer::into_owned)).collect();
    match found {
        Ok(found) if (1..=CERTIFICATES_MAX).contains(&found.len()) => Ok(found),
        Ok(found) => Err(format!(
            "the file has {} certificates in PEM format, but must have 1 to {CERTIFICATES_MAX}",
            found.len()
        )),
        Err(error) => Err(error.to_string()),
    }
}

/// The time for certificates, and for nothing else: leases never look at a wall clock.
#[derive(Clone, Copy, Debug)]
struct Calendar {
    clock: fn() -> Duration,
    /// It cannot be earlier than this.
    earliest: Duration,
}

impl TimeProvider for Calendar {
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
    use crate::parts::ca::Ca;
    use crate::parts::{Directory, LIMIT, free_port, tls_broker};

    /// As of a board that was never told the time: the very first second.
    fn in_1970() -> Duration {
        Duration::from_secs(1)
    }

    #[test]
    #[ignore = "needs openssl and mosquitto"]
    fn a_clock_in_1970_does_not_keep_the_witness_from_its_broker() {
        let (directory, port) = (Directory::new(), free_port());
        let ca = Ca::new(&directory);
        ca.sign("broker", "IP:127.0.0.1");
        let _broker = tls_broker(&directory, port, "");
        let pem = PemFiles {
            ca: std::fs::read(directory.path("ca.pem")).unwrap().into(),
            client_cert_and_key: None,
        };
        let connect = |calendar: Calendar| {
            let config = TlsClientConfig::at(&pem, calendar).unwrap().0;
            let name = ServerName::try_from("127.0.0.1").unwrap();
            let connection = ClientConnection::new(config, name).unwrap();
            let socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
            socket.set_read_timeout(Some(LIMIT)).unwrap();
            // The first write completes the handshake.
            StreamOwned::new(connection, socket).write_all(&[0xc0, 0]).map_err(|error| error.to_string())
        };
        // The certificate is a moment old, as the program's date then has to be.
        let today = wall_clock();
        assert_eq!(connect(Calendar { clock: in_1970, earliest: today }), Ok(()));
        let untimely = connect(Calendar { clock: in_1970, earliest: Duration::ZERO }).unwrap_err();
        assert!(untimely.contains("not valid yet"), "{untimely}");
        let week = Duration::from_secs(7 * 86_400);
        let expired = connect(Calendar { clock: wall_clock, earliest: today + week }).unwrap_err();
        assert!(expired.contains("expired"), "{expired}");
    }
}
