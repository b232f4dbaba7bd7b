//! The certificate by which browsers know this server.

mod fields;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use palisade_config::SecretRef;
use palisade_os::secret;
use palisade_os::time::unix_now;
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair};
use ring::digest;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use zeroize::Zeroizing;

use fields::CertificateFields;

/// The server's certificate, followed by those that lead to its CA.
pub const CERTIFICATE_PATH: &str = "/etc/palisade/web/certificate.pem";
/// Its private key.
pub const KEY_PATH: &str = "/etc/palisade/web/key.pem";
/// The longest time that Apple's systems accept for a certificate that a user has installed.
const VALID: Duration = Duration::from_secs(825 * 86_400);
/// The subject of a self-signed certificate begins with this.
const OURS: &str = "Palisade";
/// The clock of a browser may be behind.
const VALID_BEFORE: Duration = Duration::from_secs(86_400);

const NO_CERTIFICATE: &str = "the certificate is not in PEM format";
const NO_KEY: &str = "the key is not in PEM format, or has a passphrase";

/// A certificate and its key, in PEM format.
pub struct TlsIdentity {
    /// The certificate, followed by those that lead to its CA.
    pub certificate: Vec<u8>,
    /// The private key.
    pub key: Zeroizing<Vec<u8>>,
}

impl TlsIdentity {
    /// A self-signed certificate for these names and addresses.
    ///
    /// # Errors
    /// A name is not valid.
    pub fn self_signed(names: &[String]) -> Result<Self, String> {
        let failed =
            |error: rcgen::Error| format!("cannot make a certificate for {}: {error}", names.join(", "));
        let mut parameters = CertificateParams::new(names).map_err(failed)?;
        // Strangers can read a certificate, so it does not name the cluster. A client that trusts several tells them apart by this name.
        let first = names.first().map_or("", String::as_str);
        parameters.distinguished_name.push(DnType::CommonName, format!("{OURS} on {first:.50}"));
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let now = unix_now();
        parameters.not_before = rcgen::date_time_ymd(1970, 1, 1) + now.saturating_sub(VALID_BEFORE);
        parameters.not_after = parameters.not_before + VALID;
        let key = KeyPair::generate().map_err(failed)?;
        let certificate = parameters.self_signed(&key).map_err(failed)?.pem().into_bytes();
        Ok(Self { certificate, key: Zeroizing::new(key.serialize_pem().into_bytes()) })
    }

    /// An administrator's certificate and key, as tools write them: in one file or two, in any order, with other text between them, or as
    /// DER. The result has the key apart, and the server's certificate first.
    ///
    /// # Errors
    /// As [`Self::server_config`], or the certificate has expired.
    pub fn import(certificate: &[u8], key: &[u8]) -> Result<Self, String> {
        let mut chain: Vec<Vec<u8>> = CertificateDer::pem_slice_iter(without_bom(certificate))
            .flatten()
            .map(|der| der.to_vec())
            .collect();
        chain.extend(
            (chain.is_empty() && CertificateFields::parse(certificate).is_some())
                .then(|| certificate.to_vec()),
        );
        let key = PrivateKeyDer::from_pem_slice(without_bom(key)).map_err(|_| NO_KEY)?;
        let label = match key {
            PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
            PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
            PrivateKeyDer::Pkcs8(_) | _ => "PRIVATE KEY",
        };
        let as_pem = |label: &str, der: &[u8]| pem::encode(&pem::Pem::new(label, der)).into_bytes();
        let mut identity =
            Self { certificate: Vec::new(), key: Zeroizing::new(as_pem(label, key.secret_der())) };
        let mut fault = NO_CERTIFICATE.to_owned();
        for first in 0..chain.len() {
            let chain = from(chain.clone(), first);
            identity.certificate = chain.iter().flat_map(|der| as_pem("CERTIFICATE", der)).collect();
            match (
                identity.server_config(),
                chain.first().and_then(|der| CertificateFields::parse(der)?.expires_at),
            ) {
                (Ok(_), Some(expires)) if expires < SystemTime::now() => {
                    return Err(format!(
                        "the certificate has expired at {}",
                        humantime::format_rfc3339_seconds(expires)
                    ));
                }
                (Ok(_), _) => return Ok(identity),
                (Err(why), _) => fault = why,
            }
        }
        Err(fault)
    }

    /// The settings of a server with this certificate.
    ///
    /// # Errors
    /// The certificate or the key is not valid, or they do not belong together.
    pub fn server_config(&self) -> Result<Arc<ServerConfig>, String> {
        let chain = CertificateDer::pem_slice_iter(without_bom(&self.certificate));
        let chain: Vec<_> = chain.collect::<Result<_, _>>().unwrap_or_default();
        if chain.is_empty() {
            return Err(NO_CERTIFICATE.to_owned());
        }
        // SAFE-6: the reader's own message may quote the file.
        let key = PrivateKeyDer::from_pem_slice(without_bom(&self.key)).map_err(|_| NO_KEY)?;
        let server = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key));
        server.map(Arc::new).map_err(|error| match matches!(error, rustls::Error::InconsistentKeys(_)) {
            true => "the key does not belong to the certificate".to_owned(),
            false => format!("the certificate cannot be used: {error}"),
        })
    }
}

/// The chain that begins with this certificate. Each issuer follows the certificate that it has signed, and all others come last.
fn from(mut rest: Vec<Vec<u8>>, first: usize) -> Vec<Vec<u8>> {
    let (mut chain, mut next) = (Vec::new(), Some(first));
    while let Some(at) = next {
        let one = rest.remove(at);
        let issuer = CertificateFields::parse(&one).map(|fields| fields.issuer);
        next =
            rest.iter().position(|der| CertificateFields::parse(der).map(|fields| fields.subject) == issuer);
        chain.push(one);
    }
    [chain, rest].concat()
}

/// Some editors begin a file with a byte order mark.
fn without_bom(text: &[u8]) -> &[u8] {
    text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text)
}

/// The names and addresses of a certificate that [`TlsIdentity::self_signed`] has made. `None`: it is an administrator's own.
#[must_use]
pub fn self_signed_names(pem: &[u8]) -> Option<Vec<String>> {
    let CertificateFields { issuer, subject, names, .. } =
        CertificateFields::parse(&CertificateDer::from_pem_slice(without_bom(pem)).ok()?)?;
    (issuer == subject && subject.windows(OURS.len()).any(|word| word == OURS.as_bytes())).then_some(names)
}

/// The SHA-256 of the first certificate, as browsers show it.
#[must_use]
pub fn fingerprint(pem: &[u8]) -> Option<String> {
    let hash = digest::digest(&digest::SHA256, &CertificateDer::from_pem_slice(without_bom(pem)).ok()?);
    Some(hash.as_ref().iter().map(|byte| format!("{byte:02X}")).collect::<Vec<_>>().join(":"))
}

pub(crate) fn load() -> Result<Arc<ServerConfig>, String> {
    let way_out = "To make another certificate, run `palisade web --new-certificate`";
    let certificate = std::fs::read(Path::new(CERTIFICATE_PATH))
        .map_err(|error| format!("{CERTIFICATE_PATH}: {error}. {way_out}"))?;
    let key = secret::load(&SecretRef::File(PathBuf::from(KEY_PATH))).map_err(|error| error.to_string())?;
    let identity = TlsIdentity { certificate, key: Zeroizing::new(key.into_bytes()) };
    identity.server_config().map_err(|why| format!("{CERTIFICATE_PATH} and {KEY_PATH}: {why}. {way_out}"))
}
