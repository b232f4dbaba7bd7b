//! The certificate by which browsers know this server.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use palisade_core::config::SecretRef;
use palisade_os::secret;
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair};
use ring::digest;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use zeroize::Zeroizing;

/// The server's certificate, followed by those that lead to its CA.
pub const CERTIFICATE: &str = "/etc/palisade/web/certificate.pem";
/// Its private key.
pub const KEY: &str = "/etc/palisade/web/key.pem";
/// The longest time that Apple's systems accept for a certificate that a user has installed.
const VALID: Duration = Duration::from_secs(825 * 86_400);
/// The clock of a browser may be behind.
const VALID_BEFORE: Duration = Duration::from_secs(86_400);

/// A certificate and its key, in PEM format.
pub struct Identity {
    /// The certificate, followed by those that lead to its CA.
    pub certificate: Vec<u8>,
    /// The private key.
    pub key: Zeroizing<Vec<u8>>,
}

impl Identity {
    /// A self-signed certificate for these names and addresses.
    ///
    /// # Errors
    /// A name is not valid.
    pub fn self_signed(names: &[String]) -> Result<Self, String> {
        let failed =
            |error: rcgen::Error| format!("cannot make a certificate for {}: {error}", names.join(", "));
        let mut parameters = CertificateParams::new(names).map_err(failed)?;
        // Strangers can read a certificate, so it does not name the cluster.
        parameters.distinguished_name.push(DnType::CommonName, "Palisade");
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        parameters.not_before = rcgen::date_time_ymd(1970, 1, 1) + now.saturating_sub(VALID_BEFORE);
        parameters.not_after = parameters.not_before + VALID;
        let key = KeyPair::generate().map_err(failed)?;
        let certificate = parameters.self_signed(&key).map_err(failed)?.pem().into_bytes();
        Ok(Self { certificate, key: Zeroizing::new(key.serialize_pem().into_bytes()) })
    }

    /// The settings of a server with this certificate.
    ///
    /// # Errors
    /// The certificate or the key is not valid, or they do not belong together.
    pub fn server(&self) -> Result<Arc<ServerConfig>, String> {
        let chain = CertificateDer::pem_slice_iter(without_bom(&self.certificate));
        let chain: Vec<_> = chain.collect::<Result<_, _>>().unwrap_or_default();
        if chain.is_empty() {
            return Err("the certificate is not in PEM format".to_owned());
        }
        // SAFE-6: the reader's own message may quote the file.
        let key = PrivateKeyDer::from_pem_slice(without_bom(&self.key))
            .map_err(|_| "the key is not in PEM format, or has a passphrase")?;
        let server = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key));
        server.map(Arc::new).map_err(|error| match matches!(error, rustls::Error::InconsistentKeys(_)) {
            true => "the key does not belong to the certificate".to_owned(),
            false => format!("the certificate cannot be used: {error}"),
        })
    }
}

/// Some editors begin a file with a byte order mark.
fn without_bom(text: &[u8]) -> &[u8] {
    text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text)
}

/// The SHA-256 of the first certificate, as browsers show it.
#[must_use]
pub fn fingerprint(pem: &[u8]) -> Option<String> {
    let hash = digest::digest(&digest::SHA256, &CertificateDer::from_pem_slice(without_bom(pem)).ok()?);
    Some(hash.as_ref().iter().map(|byte| format!("{byte:02X}")).collect::<Vec<_>>().join(":"))
}

pub(crate) fn load() -> Result<Arc<ServerConfig>, String> {
    let way_out = "To make another certificate, run `palisade web --new-certificate`";
    let certificate = std::fs::read(Path::new(CERTIFICATE))
        .map_err(|error| format!("{CERTIFICATE}: {error}. {way_out}"))?;
    let key = secret::load(&SecretRef::File(PathBuf::from(KEY))).map_err(|error| error.to_string())?;
    let identity = Identity { certificate, key: Zeroizing::new(key.into_bytes()) };
    identity.server().map_err(|why| format!("{CERTIFICATE} and {KEY}: {why}. {way_out}"))
}
