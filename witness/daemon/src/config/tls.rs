//! What the configuration says of TLS with the broker: all of it or nothing.
#![cfg_attr(not(feature = "tls"), allow(dead_code, reason = "used only with the feature `tls`"))]

use std::ops::Range;
use std::path::Path;

use toml::Spanned;

use super::error::ConfigSource;
use super::file_location::{FileLocation, RawSecretLocation};
use super::{BrokerAddress, ConfigError, ReadFileFn, SecretBytes};
use crate::tls::TlsClientConfig;

/// The named files' content, in PEM form.
pub(crate) struct PemFiles {
    /// Who signed the broker's certificate.
    pub(crate) ca: SecretBytes,
    /// Our own certificate and its private key.
    pub(crate) client_cert_and_key: Option<(SecretBytes, SecretBytes)>,
}

/// One of these files.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TlsFileKind {
    Ca,
    Certificate,
    Key,
}

/// `ca`, `certificate` and `key` as they are written.
pub(super) struct RawTlsConfig {
    pub(super) ca: Option<Spanned<String>>,
    pub(super) certificate: Option<Spanned<String>>,
    pub(super) key: Option<Spanned<RawSecretLocation>>,
}

impl RawTlsConfig {
    /// Never half of it: what asks for TLS without saying who is believed is refused, and so is the opposite.
    pub(super) fn read(
        self,
        source: &ConfigSource<'_>,
        broker: (&BrokerAddress, Range<usize>),
        read: ReadFileFn,
    ) -> Result<Option<TlsClientConfig>, ConfigError> {
        let (broker, at) = broker;
        if !broker.uses_tls {
            let stray = self.ca.or(self.certificate).map(|text| text.span());
            return match stray.or(self.key.map(|key| key.span())) {
                None => Ok(None),
                Some(span) => Err(source.error(
                    span,
                    "`ca`, `certificate` and `key` cannot be used with a broker address that begins with mqtt://. Write mqtts://",
                )),
            };
        }
        if !cfg!(feature = "tls") {
            let what =
                "this program has no TLS support. Install palisade-witness-tls, or write mqtt://HOST[:PORT]";
            return Err(source.error(at, what));
        }
        if broker.host.starts_with('[') {
            let what = "with TLS, the broker's address cannot be an IPv6 address. Write the host name that the broker's certificate contains";
            return Err(source.error(at, what));
        }
        let Some(ca) = self.ca else {
            let what = "TLS needs a CA to check the broker. \
                        Add ca = \"/path\" with the certificate of the CA that signed the broker's certificate";
            return Err(source.error(at, what));
        };
        let certificates = |text: Spanned<String>| {
            let span = text.span();
            let path = text.into_inner();
            let read = if Path::new(&path).is_absolute() {
                read(&FileLocation::Certificates(path.into()))
            } else {
                Err(format!("\"{path}\" is not an absolute path"))
            };
            read.map_err(|what| source.error(span, what))
        };
        let (in_ca, mut in_certificate, mut in_key) = (ca.span(), 0..0, 0..0);
        let client = match (self.certificate, self.key) {
            (None, None) => None,
            (Some(certificate), Some(key)) => {
                (in_certificate, in_key) = (certificate.span(), key.span());
                let secret = key.into_inner().into_location().and_then(|place| read(&place));
                Some((certificates(certificate)?, secret.map_err(|what| source.error(in_key.clone(), what))?))
            }
            (Some(certificate), None) => {
                let what = "`certificate` also needs its key. Add key = { file = \"/path\" }";
                return Err(source.error(certificate.span(), what));
            }
            (None, Some(key)) => {
                let what = "`key` also needs its certificate. Add certificate = \"/path\"";
                return Err(source.error(key.span(), what));
            }
        };
        let pem = PemFiles { ca: certificates(ca)?, client_cert_and_key: client };
        let tls = TlsClientConfig::new(&pem).map_err(|(part, what)| {
            let span = match part {
                TlsFileKind::Ca => in_ca,
                TlsFileKind::Certificate => in_certificate,
                TlsFileKind::Key => in_key,
            };
            source.error(span, what)
        })?;
        Ok(Some(tls))
    }
}
