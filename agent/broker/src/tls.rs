//! Builds the TLS configuration for a broker connection, with an optional client certificate.
//!
//! Only TLS 1.2 and 1.3 are allowed, and only the configured CAs are trusted, never those of the system.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use palisade_config::BrokerTls;
use palisade_os::secret;
use palisade_proto::broker::explain_client_cert_error;
use ring::digest;
use rustls::client::WantsClientCert;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ConfigBuilder, RootCertStore};
use zeroize::Zeroizing;

/// A limit on the certificates in one file (SAFE-12). It leaves room for a chain, or for a CA rotation.
const CERTIFICATES_MAX: usize = 16;

/// An error in the TLS files for a broker. Errors contain the location of a key, never its content (SAFE-6).
#[derive(Debug)]
pub enum TlsError {
    /// A file cannot be read.
    Read {
        /// The file's path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A file contains no PEM certificate, or too many.
    Certificates {
        /// The file's path.
        path: PathBuf,
        /// The number of certificates in the file.
        found: usize,
    },
    /// A certificate is invalid.
    Certificate {
        /// The file that contains the certificate.
        path: PathBuf,
        /// What is wrong with the certificate.
        error: String,
    },
    /// The key cannot be read.
    UnreadableKey(secret::SecretError),
    /// The key is invalid, or does not match the certificate.
    Key {
        /// Where the key is stored.
        reference: String,
        /// What is wrong with the key.
        error: String,
    },
}

impl std::fmt::Display for TlsError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Read { path, source } => write!(f, "{}: {source}", path.display()),
            Self::Certificates { path, found } => write!(
                f,
                "{}: the file has {found} certificates in PEM format, but must have 1 to {CERTIFICATES_MAX}",
                path.display()
            ),
            Self::Certificate { path, error } => write!(f, "{}: {error}", path.display()),
            Self::UnreadableKey(error) => write!(f, "{error}"),
            Self::Key { reference, error } => write!(f, "client key for the broker, {reference}: {error}"),
        }
    }
}

impl std::error::Error for TlsError {}

/// Loads the files that `tls` specifies. Their contents are added to `fingerprint`, so that the caller can
/// detect whether a reload changed them.
pub fn load(tls: &BrokerTls, fingerprint: &mut digest::Context) -> Result<Arc<ClientConfig>, TlsError> {
    let invalid_ca =
        |error: rustls::Error| TlsError::Certificate { path: tls.ca.clone(), error: error.to_string() };
    let builder = builder_trusting(read_certificates(&tls.ca, fingerprint)?).map_err(invalid_ca)?;
    let Some((path, reference)) = tls.client_identity() else {
        return Ok(Arc::new(builder.with_no_client_auth()));
    };
    let chain = read_certificates(path, fingerprint)?;
    let secret = secret::load(reference).map_err(TlsError::UnreadableKey)?;
    let pem = Zeroizing::new(secret.into_bytes());
    fingerprint.update(&pem);
    let invalid_key = |error: String| TlsError::Key { reference: reference.to_string(), error };
    // SAFE-6: discard the parser's error, because it may quote the key.
    let key = PrivateKeyDer::from_pem_slice(&pem)
        .map_err(|_| invalid_key("the file has no private key in PEM format".to_owned()))?;
    let config = builder.with_client_auth_cert(chain, key).map_err(|error| {
        let error = error.to_string();
        invalid_key(explain_client_cert_error(&error).map_or(error, str::to_owned))
    });
    config.map(Arc::new)
}

/// Starts a configuration that trusts only certificates signed by one of `cas`.
fn builder_trusting(
    cas: Vec<CertificateDer<'static>>,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, rustls::Error> {
    let mut roots = RootCertStore::empty();
    cas.into_iter().try_for_each(|ca| roots.add(ca))?;
    #[expect(deprecated, reason = "ring has no post-quantum key exchange, but is our only crypto library")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    Ok(builder.with_root_certificates(roots))
}

/// Builds a configuration that trusts a CA which has not been saved to a file yet. Returns `None` if `pem`
/// contains no valid certificate.
pub fn from_ca_pem(pem: &[u8]) -> Option<Arc<ClientConfig>> {
    let cas = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>().ok()?;
    let cas: Vec<_> = cas.into_iter().map(CertificateDer::into_owned).collect();
    if cas.is_empty() { None } else { Some(Arc::new(builder_trusting(cas).ok()?.with_no_client_auth())) }
}

fn read_certificates(
    path: &Path,
    fingerprint: &mut digest::Context,
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let pem = std::fs::read(path).map_err(|source| TlsError::Read { path: path.to_owned(), source })?;
    fingerprint.update(&pem);
    let invalid_certificate = |error: String| TlsError::Certificate { path: path.to_owned(), error };
    let found: Result<Vec<_>, _> =
        CertificateDer::pem_slice_iter(&pem).map(|found| found.map(CertificateDer::into_owned)).collect();
    let found = found.map_err(|error| invalid_certificate(error.to_string()))?;
    if !(1..=CERTIFICATES_MAX).contains(&found.len()) {
        return Err(TlsError::Certificates { path: path.to_owned(), found: found.len() });
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use palisade_config::Cluster;
    use palisade_testing::broker::{TestBroker, TestCa, free_port};
    use palisade_testing::run_async;
    use rumqttc::{AsyncClient, Publish};
    use tokio::sync::mpsc;

    use super::*;
    use crate::{BrokerCredentials, SessionHandler, SessionSettings, SessionStatus, run_session};

    struct NoopHandler;

    impl SessionHandler for NoopHandler {
        type Outgoing = ();

        fn topic(&self) -> Option<&str> {
            None
        }

        fn on_connected(&mut self, _: &AsyncClient) {}

        fn publish(&mut self, (): (), _: &AsyncClient) {}

        fn on_message(&mut self, _: Publish) {}
    }

    /// A configuration that uses this broker address and these TLS lines for both `[witness]` and
    /// `[telemetry]`.
    fn cluster(address: &str, tls: &str) -> Cluster {
        let text = format!(
            "[cluster]\nname = \"t\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n\
             [witness]\nbroker = \"{address}\"\nkeys = [ {{ id = 1, file = \"/w\" }} ]\n{tls}\
             [telemetry]\nbroker = \"{address}\"\n{tls}\
             [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:7411\"]\n\
             [[host]]\nid = 1\nname = \"b\"\nmachine = \"00000002-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:7412\"]\n"
        );
        Cluster::parse(&text, "t").unwrap_or_else(|error| panic!("{error}"))
    }

    fn make_private(ca: &TestCa, name: &str) {
        std::fs::set_permissions(ca.file_path(name), std::fs::Permissions::from_mode(0o600)).unwrap();
    }

    fn tls_settings(ca: &TestCa, client: Option<&str>) -> String {
        let mut text = format!("ca = \"{}\"\n", ca.file_path("ca.pem").display());
        if let Some(client) = client {
            let certificate = ca.file_path(&format!("{client}.pem"));
            let key = ca.file_path(&format!("{client}.key"));
            text += &format!(
                "certificate = \"{}\"\nkey = {{ file = \"{}\" }}\n",
                certificate.display(),
                key.display()
            );
        }
        text
    }

    /// Runs a session, and returns why it fails, or `None` if it connects.
    fn connection_failure(address: &str, tls: &str) -> Option<String> {
        let cluster = cluster(address, tls);
        let broker = cluster.witness.as_ref().unwrap().broker.clone();
        assert_eq!(Some(&broker), cluster.telemetry.as_ref().map(|telemetry| &telemetry.broker));
        let mut fingerprint = digest::Context::new(&digest::SHA256);
        let tls = broker
            .tls
            .as_ref()
            .map(|tls| load(tls, &mut fingerprint).unwrap_or_else(|error| panic!("{error}")));
        let settings = SessionSettings {
            broker,
            client_id: "test".to_owned(),
            credentials: BrokerCredentials { login: None, tls },
            keep_alive: std::time::Duration::from_secs(5),
            last_will: None,
            queue_capacity: 1,
        };
        run_async(async {
            let session = SessionStatus::default();
            let (sender, outbox) = mpsc::channel(1);
            let watch = async {
                loop {
                    let failure = session.failure();
                    // A refused connection only means that the broker has not started yet.
                    let is_too_early =
                        |failure: &String| failure == "not connected yet" || failure.contains("refused");
                    if session.is_connected()
                        || failure.as_ref().is_some_and(|failure| !is_too_early(failure))
                    {
                        drop(sender);
                        return failure;
                    }
                    tokio::task::yield_now().await;
                }
            };
            let ((), failure) = tokio::join!(run_session(settings, &session, outbox, NoopHandler), watch);
            failure
        })
    }

    #[test]
    #[ignore = "needs openssl and mosquitto"]
    fn broker_and_client_both_need_a_certificate_from_the_ca() {
        let ours = TestCa::new();
        let others = TestCa::new();
        for ca in [&ours, &others] {
            ca.sign("a", "DNS:a");
            make_private(ca, "a.key");
        }
        ours.sign("broker", "IP:127.0.0.1");
        ours.sign_v1("old");
        let file = |name: &str| ours.file_path(name).display().to_string();
        let broker = |name: &str| {
            let port = free_port();
            let config = format!(
                "listener {port} 127.0.0.1\nuser root\ncafile {}\ncertfile {}\nkeyfile {}\nrequire_certificate true\n\
                 use_identity_as_username true\n",
                file("ca.pem"),
                file(&format!("{name}.pem")),
                file(&format!("{name}.key"))
            );
            (TestBroker::start_with_config(&config, port), port)
        };
        let (_broker, port) = broker("broker");
        let (_old_broker, old_port) = broker("old");
        let address = format!("mqtts://127.0.0.1:{port}");
        assert_eq!(
            connection_failure(&address, &tls_settings(&ours, Some("a"))),
            None,
            "the right ones on both sides"
        );
        let assert_refused = |address: &str, tls: &str, expected: &str| {
            let failure = connection_failure(address, tls).unwrap_or_else(|| panic!("let in: {address}"));
            assert!(failure.contains(expected), "{address}: {failure}");
        };
        assert_refused(&address, &tls_settings(&others, Some("a")), "invalid peer certificate");
        assert_refused(&format!("mqtts://localhost:{port}"), &tls_settings(&ours, Some("a")), "certificate");
        // Without a client certificate, the broker sends an alert or just closes the connection.
        assert_refused(&address, &tls_settings(&ours, None), "");
        assert_refused(
            &format!("mqtts://127.0.0.1:{old_port}"),
            &tls_settings(&ours, Some("a")),
            "is X.509 version 1",
        );
        // A plaintext connection to a TLS port must fail.
        assert_refused(&format!("mqtt://127.0.0.1:{port}"), "", "");
    }

    #[test]
    #[ignore = "needs openssl and mosquitto"]
    fn safe_6_errors_name_the_unusable_file_and_never_show_the_key() {
        let ca = TestCa::new();
        ca.sign("a", "DNS:a");
        ca.sign("b", "DNS:b");
        for name in ["a.key", "b.key"] {
            make_private(&ca, name);
        }
        let load_error = |client: &str, cert: &str| {
            let text =
                tls_settings(&ca, Some(client)).replace(&format!("/{client}.pem"), &format!("/{cert}"));
            let cluster = cluster("mqtts://h", &text);
            let tls = cluster
                .telemetry
                .as_ref()
                .and_then(|telemetry| telemetry.broker.tls.as_ref().cloned())
                .unwrap();
            load(&tls, &mut digest::Context::new(&digest::SHA256)).unwrap_err().to_string()
        };
        assert!(
            load_error("a", "b.pem").contains("`key` does not belong to"),
            "{}",
            load_error("a", "b.pem")
        );
        ca.sign_v1("old");
        assert!(
            load_error("a", "old.pem").contains("`certificate` is X.509"),
            "{}",
            load_error("a", "old.pem")
        );
        assert!(
            load_error("a", "none.pem").contains("none.pem: No such file"),
            "{}",
            load_error("a", "none.pem")
        );
        assert!(load_error("a", "a.key").contains("0 certificates"), "{}", load_error("a", "a.key"));
        std::fs::write(ca.file_path("a.key"), "hunter2 is not a key").unwrap();
        let error = load_error("a", "a.pem");
        assert!(error.contains("no private key in PEM format") && !error.contains("hunter2"), "{error}");
        std::fs::set_permissions(ca.file_path("a.key"), std::fs::Permissions::from_mode(0o644)).unwrap();
        assert!(load_error("a", "a.pem").contains("a.key"), "readable by all");
    }
}
