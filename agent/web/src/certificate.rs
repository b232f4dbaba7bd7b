//! Creates, imports and loads the server's TLS certificate.
//!
//! `palisade web` either generates a self-signed certificate or imports one that the administrator provides.
//! Both are stored as PEM files, which the server loads when it starts.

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

/// The server's certificate, followed by the rest of its chain.
pub const CERTIFICATE_PATH: &str = "/etc/palisade/web/certificate.pem";
/// The server's private key.
pub const KEY_PATH: &str = "/etc/palisade/web/key.pem";
/// The longest validity that Apple's systems accept for a user-installed certificate.
const VALIDITY: Duration = Duration::from_secs(825 * 86_400);
/// The common name of our self-signed certificates starts with this.
const SELF_SIGNED_NAME_PREFIX: &str = "Palisade";
/// A new certificate is valid from this far in the past, in case a browser's clock is behind.
const BACKDATING: Duration = Duration::from_secs(86_400);

const INVALID_CERTIFICATE_MESSAGE: &str = "the certificate is not in PEM format";
const INVALID_KEY_MESSAGE: &str = "the key is not in PEM format, or has a passphrase";

/// A certificate and its key, in PEM format.
pub struct TlsIdentity {
    /// The server's certificate, followed by the rest of its chain.
    pub certificate: Vec<u8>,
    /// The private key.
    pub key: Zeroizing<Vec<u8>>,
}

impl TlsIdentity {
    /// Generates a self-signed certificate for the given DNS names and IP addresses.
    ///
    /// # Errors
    /// A name is not valid.
    pub fn self_signed(names: &[String]) -> Result<Self, String> {
        let describe_error =
            |error: rcgen::Error| format!("cannot create a certificate for {}: {error}", names.join(", "));
        let mut parameters = CertificateParams::new(names).map_err(describe_error)?;
        // Anyone who connects can read the certificate, so it does not reveal the cluster's name. The common
        // name includes the first host name, so that a client that trusts several of our certificates can
        // tell them apart.
        let first_name = names.first().map_or("", String::as_str);
        parameters
            .distinguished_name
            .push(DnType::CommonName, format!("{SELF_SIGNED_NAME_PREFIX} on {first_name:.50}"));
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let now = unix_now();
        parameters.not_before = rcgen::date_time_ymd(1970, 1, 1) + now.saturating_sub(BACKDATING);
        parameters.not_after = parameters.not_before + VALIDITY;
        let key = KeyPair::generate().map_err(describe_error)?;
        let certificate = parameters.self_signed(&key).map_err(describe_error)?.pem().into_bytes();
        Ok(Self { certificate, key: Zeroizing::new(key.serialize_pem().into_bytes()) })
    }

    /// Imports an administrator's certificate chain and key.
    ///
    /// The PEM blocks may come in any order, with other text between them, and both arguments may be the same
    /// file. The certificate may also be in DER format. In the result, the server's certificate comes first.
    ///
    /// # Errors
    /// Fails like [`Self::server_config`], and also if the certificate has expired.
    pub fn import(certificate: &[u8], key: &[u8]) -> Result<Self, String> {
        let certificates = parse_certificates(certificate);
        let key = PrivateKeyDer::from_pem_slice(without_bom(key)).map_err(|_| INVALID_KEY_MESSAGE)?;
        let label = match key {
            PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
            PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
            PrivateKeyDer::Pkcs8(_) | _ => "PRIVATE KEY",
        };
        let mut identity =
            Self { certificate: Vec::new(), key: Zeroizing::new(encode_pem(label, key.secret_der())) };

        // Try each certificate as the server's own, until one matches the key.
        let mut last_error = INVALID_CERTIFICATE_MESSAGE.to_owned();
        for leaf_index in 0..certificates.len() {
            let chain = order_chain(certificates.clone(), leaf_index);
            identity.certificate = chain.iter().flat_map(|der| encode_pem("CERTIFICATE", der)).collect();
            if let Err(error) = identity.server_config() {
                last_error = error;
                continue;
            }
            if let Some(expires_at) = chain.first().and_then(|der| CertificateFields::parse(der)?.expires_at)
                && expires_at < SystemTime::now()
            {
                return Err(format!(
                    "the certificate expired at {}",
                    humantime::format_rfc3339_seconds(expires_at)
                ));
            }
            return Ok(identity);
        }
        Err(last_error)
    }

    /// Builds the TLS configuration of a server that uses this certificate.
    ///
    /// # Errors
    /// The certificate or the key is not valid, or they do not belong together.
    pub fn server_config(&self) -> Result<Arc<ServerConfig>, String> {
        let chain = CertificateDer::pem_slice_iter(without_bom(&self.certificate));
        let chain: Vec<_> = chain.collect::<Result<_, _>>().unwrap_or_default();
        if chain.is_empty() {
            return Err(INVALID_CERTIFICATE_MESSAGE.to_owned());
        }
        // SAFE-6 (no secrets in logs): the parser's error is discarded, because it may quote the key.
        let key = PrivateKeyDer::from_pem_slice(without_bom(&self.key)).map_err(|_| INVALID_KEY_MESSAGE)?;
        #[expect(
            deprecated,
            reason = "ring has no post-quantum key exchange, but is our only crypto library"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let server = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key));
        match server {
            Ok(config) => Ok(Arc::new(config)),
            Err(rustls::Error::InconsistentKeys(_)) => {
                Err("the key does not belong to the certificate".to_owned())
            }
            Err(error) => Err(format!("the certificate cannot be used: {error}")),
        }
    }
}

/// Returns the DER encoding of each certificate in a PEM file, or of the single certificate in a DER file.
fn parse_certificates(file: &[u8]) -> Vec<Vec<u8>> {
    let certificates: Vec<Vec<u8>> =
        CertificateDer::pem_slice_iter(without_bom(file)).flatten().map(|der| der.to_vec()).collect();
    if certificates.is_empty() && CertificateFields::parse(file).is_some() {
        return vec![file.to_vec()];
    }
    certificates
}

fn encode_pem(label: &str, der: &[u8]) -> Vec<u8> {
    pem::encode(&pem::Pem::new(label, der)).into_bytes()
}

/// Orders certificates into a chain that starts with the one at `leaf_index`. Each certificate is followed by
/// its issuer, and unrelated certificates come last.
fn order_chain(mut remaining: Vec<Vec<u8>>, leaf_index: usize) -> Vec<Vec<u8>> {
    let mut chain = Vec::new();
    let mut next_index = Some(leaf_index);
    while let Some(index) = next_index {
        let certificate = remaining.remove(index);
        let issuer = CertificateFields::parse(&certificate).map(|fields| fields.issuer);
        next_index = remaining
            .iter()
            .position(|der| CertificateFields::parse(der).map(|fields| fields.subject) == issuer);
        chain.push(certificate);
    }
    [chain, remaining].concat()
}

/// Strips the byte order mark that some editors put at the start of a file.
fn without_bom(text: &[u8]) -> &[u8] {
    text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text)
}

/// Returns the DNS names and IP addresses of a certificate made by [`TlsIdentity::self_signed`], or `None`
/// for any other certificate.
#[must_use]
pub fn self_signed_names(pem: &[u8]) -> Option<Vec<String>> {
    let CertificateFields { issuer, subject, names, .. } =
        CertificateFields::parse(&CertificateDer::from_pem_slice(without_bom(pem)).ok()?)?;
    let prefix = SELF_SIGNED_NAME_PREFIX.as_bytes();
    let is_ours = issuer == subject && subject.windows(prefix.len()).any(|window| window == prefix);
    if is_ours { Some(names) } else { None }
}

/// Returns the SHA-256 fingerprint of the first certificate, formatted as browsers show it.
#[must_use]
pub fn fingerprint(pem: &[u8]) -> Option<String> {
    let hash = digest::digest(&digest::SHA256, &CertificateDer::from_pem_slice(without_bom(pem)).ok()?);
    Some(hash.as_ref().iter().map(|byte| format!("{byte:02X}")).collect::<Vec<_>>().join(":"))
}

/// Loads the TLS configuration from [`CERTIFICATE_PATH`] and [`KEY_PATH`].
pub(crate) fn load() -> Result<Arc<ServerConfig>, String> {
    let hint = "To create a new certificate, run `palisade web --new-certificate`";
    let certificate = std::fs::read(Path::new(CERTIFICATE_PATH))
        .map_err(|error| format!("{CERTIFICATE_PATH}: {error}. {hint}"))?;
    let key = secret::load(&SecretRef::File(PathBuf::from(KEY_PATH))).map_err(|error| error.to_string())?;
    let identity = TlsIdentity { certificate, key: Zeroizing::new(key.into_bytes()) };
    identity.server_config().map_err(|error| format!("{CERTIFICATE_PATH} and {KEY_PATH}: {error}. {hint}"))
}
