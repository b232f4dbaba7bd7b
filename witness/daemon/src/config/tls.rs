//! Validates the TLS settings for the broker, and loads the files that they refer to.
//!
//! A partial setup is an error: `mqtts://` requires a CA, `mqtt://` allows no TLS setting, and a client
//! certificate and its key must be given together.
#![cfg_attr(not(feature = "tls"), allow(dead_code, reason = "used only with the feature `tls`"))]

use std::ops::Range;
use std::path::Path;

use toml::Spanned;

use super::error::ConfigSource;
use super::file_location::{FileLocation, RawSecretLocation};
use super::{BrokerAddress, ConfigError, ReadFileFn, SecretBytes};
use crate::tls::TlsClientConfig;

/// The content of the TLS files, in PEM format.
pub(crate) struct PemFiles {
    /// The certificate of the CA that has signed the broker's certificate.
    pub(crate) ca: SecretBytes,
    /// The witness's own certificate, and its private key.
    pub(crate) client_cert_and_key: Option<(SecretBytes, SecretBytes)>,
}

/// Identifies the TLS file that an error is about.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TlsFileKind {
    Ca,
    Certificate,
    Key,
}

/// The TLS settings as they are written, with their positions for error messages.
pub(super) struct RawTlsConfig {
    pub(super) ca: Option<Spanned<String>>,
    pub(super) certificate: Option<Spanned<String>>,
    pub(super) key: Option<Spanned<RawSecretLocation>>,
}

impl RawTlsConfig {
    /// Returns the TLS configuration, or `None` if `broker` does not use TLS.
    pub(super) fn load(
        self,
        source: &ConfigSource<'_>,
        broker: &BrokerAddress,
        broker_span: Range<usize>,
        read_file: ReadFileFn,
    ) -> Result<Option<TlsClientConfig>, ConfigError> {
        if !broker.uses_tls {
            let tls_setting_span = self.ca.or(self.certificate).map(|text| text.span());
            return match tls_setting_span.or(self.key.map(|key| key.span())) {
                None => Ok(None),
                Some(span) => Err(source.error(
                    span,
                    "`ca`, `certificate` and `key` cannot be used with a broker address that begins with mqtt://. Write mqtts://",
                )),
            };
        }
        if !cfg!(feature = "tls") {
            let message =
                "this program has no TLS support. Install palisade-witness-tls, or write mqtt://HOST[:PORT]";
            return Err(source.error(broker_span, message));
        }
        if broker.host.starts_with('[') {
            let message = "with TLS, the broker's address cannot be an IPv6 address. Write the host name that the broker's certificate contains";
            return Err(source.error(broker_span, message));
        }
        let Some(ca) = self.ca else {
            let message = "TLS needs a CA to check the broker. \
                        Add ca = \"/path\" with the certificate of the CA that signed the broker's certificate";
            return Err(source.error(broker_span, message));
        };

        let ca_span = ca.span();
        let certificate_span = self.certificate.as_ref().map(Spanned::span).unwrap_or_default();
        let key_span = self.key.as_ref().map(Spanned::span).unwrap_or_default();
        let client_cert_and_key = match (self.certificate, self.key) {
            (None, None) => None,
            (Some(certificate), Some(key)) => {
                let certificate = read_certificates(source, certificate, read_file)?;
                Some((certificate, read_private_key(source, key, read_file)?))
            }
            (Some(certificate), None) => {
                let message = "`certificate` also needs its key. Add key = { file = \"/path\" }";
                return Err(source.error(certificate.span(), message));
            }
            (None, Some(key)) => {
                let message = "`key` also needs its certificate. Add certificate = \"/path\"";
                return Err(source.error(key.span(), message));
            }
        };
        let pem = PemFiles { ca: read_certificates(source, ca, read_file)?, client_cert_and_key };
        let tls = TlsClientConfig::new(&pem).map_err(|(file_kind, message)| {
            let span = match file_kind {
                TlsFileKind::Ca => ca_span,
                TlsFileKind::Certificate => certificate_span,
                TlsFileKind::Key => key_span,
            };
            source.error(span, message)
        })?;
        Ok(Some(tls))
    }
}

fn read_certificates(
    source: &ConfigSource<'_>,
    path: Spanned<String>,
    read_file: ReadFileFn,
) -> Result<SecretBytes, ConfigError> {
    let span = path.span();
    let path = path.into_inner();
    if !Path::new(&path).is_absolute() {
        return Err(source.error(span, format!("\"{path}\" is not an absolute path")));
    }
    read_file(&FileLocation::Certificates(path.into())).map_err(|message| source.error(span, message))
}

fn read_private_key(
    source: &ConfigSource<'_>,
    key: Spanned<RawSecretLocation>,
    read_file: ReadFileFn,
) -> Result<SecretBytes, ConfigError> {
    let span = key.span();
    let bytes = key.into_inner().into_location().and_then(|location| read_file(&location));
    bytes.map_err(|message| source.error(span, message))
}
