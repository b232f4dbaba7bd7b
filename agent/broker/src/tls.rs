//! How to know a broker, and to be known by it: TLS 1.2 or 1.3 with the configured CA alone. Neither the system's own CAs nor
//! anything less is ever believed.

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

/// Certificates that one file may hold: a chain, or a CA that is being replaced (SAFE-12).
const CERTIFICATES_MAX: usize = 16;

/// A fault in the files for TLS with a broker. It names only the path of a key (SAFE-6).
#[derive(Debug)]
pub enum TlsError {
    /// A file cannot be read.
    Read {
        /// Which one.
        path: PathBuf,
        /// Why not.
        source: io::Error,
    },
    /// It holds no certificate in PEM form, or too many.
    Certificates {
        /// Which one.
        path: PathBuf,
        /// How many it holds.
        found: usize,
    },
    /// One of its certificates is none.
    Certificate {
        /// Which file.
        path: PathBuf,
        /// The fault.
        error: String,
    },
    /// The key cannot be read.
    UnreadableKey(secret::SecretError),
    /// The key is none, or not this certificate's.
    Key {
        /// Where it lies.
        reference: String,
        /// The fault.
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

/// Reads everything that `tls` names, and takes it into `print`, which tells whether a reload changed any of it.
pub fn load(tls: &BrokerTls, print: &mut digest::Context) -> Result<Arc<ClientConfig>, TlsError> {
    let not_a_ca =
        |error: rustls::Error| TlsError::Certificate { path: tls.ca.clone(), error: error.to_string() };
    let builder = believing(certificates(&tls.ca, print)?).map_err(not_a_ca)?;
    let Some((path, reference)) = tls.client_identity() else {
        return Ok(Arc::new(builder.with_no_client_auth()));
    };
    let chain = certificates(path, print)?;
    let secret = secret::load(reference).map_err(TlsError::UnreadableKey)?;
    let pem = Zeroizing::new(secret.into_bytes());
    print.update(&pem);
    let bad = |error: String| TlsError::Key { reference: reference.to_string(), error };
    // SAFE-6: the reader's own words may quote the file.
    let key = PrivateKeyDer::from_pem_slice(&pem)
        .map_err(|_| bad("the file has no private key in PEM format".to_owned()))?;
    let config = builder.with_client_auth_cert(chain, key).map_err(|error| {
        let error = error.to_string();
        bad(explain_client_cert_error(&error).map_or(error, str::to_owned))
    });
    config.map(Arc::new)
}

/// Believes a broker whose certificate one of these CAs has signed, and no other.
fn believing(
    cas: Vec<CertificateDer<'static>>,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, rustls::Error> {
    let mut roots = RootCertStore::empty();
    cas.into_iter().try_for_each(|ca| roots.add(ca))?;
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    Ok(builder.with_root_certificates(roots))
}

/// Trusts a CA that is not in its file yet. `None`: this is not a certificate in PEM form.
pub fn from_ca_pem(pem: &[u8]) -> Option<Arc<ClientConfig>> {
    let cas = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>().ok()?;
    let cas: Vec<_> = cas.into_iter().map(CertificateDer::into_owned).collect();
    if cas.is_empty() { None } else { Some(Arc::new(believing(cas).ok()?.with_no_client_auth())) }
}

fn certificates(path: &Path, print: &mut digest::Context) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let pem = std::fs::read(path).map_err(|source| TlsError::Read { path: path.to_owned(), source })?;
    print.update(&pem);
    let bad = |error: String| TlsError::Certificate { path: path.to_owned(), error };
    let found: Result<Vec<_>, _> =
        CertificateDer::pem_slice_iter(&pem).map(|found| found.map(CertificateDer::into_owned)).collect();
    let found = found.map_err(|error| bad(error.to_string()))?;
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

    struct Silent;

    impl SessionHandler for Silent {
        type Outgoing = ();

        fn topic(&self) -> Option<&str> {
            None
        }

        fn on_connected(&mut self, _: &AsyncClient) {}

        fn publish(&mut self, (): (), _: &AsyncClient) {}

        fn on_message(&mut self, _: Publish) {}
    }

    /// A configuration that reaches the broker so, as its `[witness]` and as its `[telemetry]`.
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

    fn secret(ca: &TestCa, name: &str) {
        std::fs::set_permissions(ca.file_path(name), std::fs::Permissions::from_mode(0o600)).unwrap();
    }

    fn names(ca: &TestCa, client: Option<&str>) -> String {
        let mut text = format!("ca = \"{}\"\n", ca.file_path("ca.pem").display());
        if let Some(client) = client {
            let (certificate, key) =
                (ca.file_path(&format!("{client}.pem")), ca.file_path(&format!("{client}.key")));
            text += &format!(
                "certificate = \"{}\"\nkey = {{ file = \"{}\" }}\n",
                certificate.display(),
                key.display()
            );
        }
        text
    }

    /// Why the session does not stand; `None`, it does.
    fn outcome(address: &str, tls: &str) -> Option<String> {
        let cluster = cluster(address, tls);
        let broker = cluster.witness.as_ref().unwrap().broker.clone();
        assert_eq!(Some(&broker), cluster.telemetry.as_ref().map(|telemetry| &telemetry.broker));
        let mut print = digest::Context::new(&digest::SHA256);
        let tls =
            broker.tls.as_ref().map(|tls| load(tls, &mut print).unwrap_or_else(|error| panic!("{error}")));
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
            let (out, outbox) = mpsc::channel(1);
            let watch = async {
                loop {
                    let trouble = session.failure();
                    // Refused is a broker that is not up yet.
                    let early =
                        |trouble: &String| trouble == "not connected yet" || trouble.contains("refused");
                    if session.is_connected() || trouble.as_ref().is_some_and(|trouble| !early(trouble)) {
                        drop(out);
                        return trouble;
                    }
                    tokio::task::yield_now().await;
                }
            };
            let ((), trouble) = tokio::join!(run_session(settings, &session, outbox, Silent), watch);
            trouble
        })
    }

    #[test]
    #[ignore = "needs openssl and mosquitto"]
    fn only_the_broker_of_the_ca_is_believed_and_only_a_host_of_the_ca_is_let_in() {
        let (ours, others) = (TestCa::new(), TestCa::new());
        for ca in [&ours, &others] {
            ca.sign("a", "DNS:a");
            secret(ca, "a.key");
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
        let ((_broker, port), (_old, old)) = (broker("broker"), broker("old"));
        let address = format!("mqtts://127.0.0.1:{port}");
        assert_eq!(outcome(&address, &names(&ours, Some("a"))), None, "the right ones on both sides");
        let refused = |address: &str, tls: &str, why: &str| {
            let trouble = outcome(address, tls).unwrap_or_else(|| panic!("let in: {address}"));
            assert!(trouble.contains(why), "{address}: {trouble}");
        };
        refused(&address, &names(&others, Some("a")), "invalid peer certificate");
        refused(&format!("mqtts://localhost:{port}"), &names(&ours, Some("a")), "certificate");
        // The broker refuses: its alert, or a connection that ends.
        refused(&address, &names(&ours, None), "");
        refused(&format!("mqtts://127.0.0.1:{old}"), &names(&ours, Some("a")), "is X.509 version 1");
        // Never in clear to a port with TLS.
        refused(&format!("mqtt://127.0.0.1:{port}"), "", "");
    }

    #[test]
    #[ignore = "needs openssl and mosquitto"]
    fn safe_6_what_cannot_be_used_is_named_and_no_key_is_shown() {
        let ca = TestCa::new();
        ca.sign("a", "DNS:a");
        ca.sign("b", "DNS:b");
        ["a.key", "b.key"].iter().for_each(|name| secret(&ca, name));
        let fails = |client: &str, cert: &str| {
            let text = names(&ca, Some(client)).replace(&format!("/{client}.pem"), &format!("/{cert}"));
            let cluster = cluster("mqtts://h", &text);
            let tls = cluster
                .telemetry
                .as_ref()
                .and_then(|telemetry| telemetry.broker.tls.as_ref().cloned())
                .unwrap();
            load(&tls, &mut digest::Context::new(&digest::SHA256)).unwrap_err().to_string()
        };
        assert!(fails("a", "b.pem").contains("`key` does not belong to"), "{}", fails("a", "b.pem"));
        ca.sign_v1("old");
        assert!(fails("a", "old.pem").contains("`certificate` is X.509"), "{}", fails("a", "old.pem"));
        assert!(fails("a", "none.pem").contains("none.pem: No such file"), "{}", fails("a", "none.pem"));
        assert!(fails("a", "a.key").contains("0 certificates"), "{}", fails("a", "a.key"));
        std::fs::write(ca.file_path("a.key"), "hunter2 is not a key").unwrap();
        let error = fails("a", "a.pem");
        assert!(error.contains("no private key in PEM format") && !error.contains("hunter2"), "{error}");
        std::fs::set_permissions(ca.file_path("a.key"), std::fs::Permissions::from_mode(0o644)).unwrap();
        assert!(fails("a", "a.pem").contains("a.key"), "readable by all");
    }
}
