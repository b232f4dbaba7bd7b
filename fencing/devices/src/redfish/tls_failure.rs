//! Explains why a TLS handshake with a BMC has failed, and what to change.

use std::io::ErrorKind;

use palisade_ladder::DeviceError;
use palisade_proto::broker::CertificateValidityError;
use rustls::{AlertDescription, CertificateError, PeerIncompatible};

use crate::text::sanitize;

/// The error for a failed handshake. No request, and so no password, has been sent.
pub(super) fn tls_failure(error: std::io::Error) -> DeviceError {
    if error.kind() == ErrorKind::InvalidData {
        let words = sanitize(&error.to_string());
        match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(rustls::Error::InvalidMessage(_)) => DeviceError::MalformedResponse {
                detail: format!("the Redfish service does not use TLS on this port: {words}"),
            },
            Some(
                rustls::Error::PeerIncompatible(PeerIncompatible::ServerDoesNotSupportTls12Or13)
                | rustls::Error::AlertReceived(AlertDescription::ProtocolVersion),
            ) => too_old(&words, "supports only TLS 1.1 or older", "Update the firmware of the device"),
            Some(
                rustls::Error::PeerIncompatible(_)
                | rustls::Error::AlertReceived(
                    AlertDescription::HandshakeFailure | AlertDescription::InsufficientSecurity,
                ),
            ) => too_old(
                &words,
                "has no cipher suite with ECDHE and with AES-GCM or ChaCha20. Old BMCs have only RSA key exchange, DHE or CBC",
                "Enable such a suite in the BMC, update its firmware",
            ),
            Some(rustls::Error::InvalidCertificate(CertificateError::Other(why)))
                if why.to_string().contains("UnsupportedCertVersion") =>
            {
                too_old(&words, "has a certificate of X.509 version 1", NEW_CERTIFICATE)
            }
            // A certificate that the BMC has signed itself is accepted only if `ca` holds that very certificate.
            Some(rustls::Error::InvalidCertificate(CertificateError::Other(why)))
                if why.to_string().contains("CaUsedAsEndEntity") =>
            {
                unknown_certificate()
            }
            Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => unknown_certificate(),
            Some(rustls::Error::InvalidCertificate(CertificateError::BadSignature)) => too_old(
                &words,
                "has a certificate that `ca` has not signed, or an RSA key of less than 2048 bits",
                &format!("{REPLACE_CA}. If the key is too short: {NEW_CERTIFICATE}"),
            ),
            Some(rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => DeviceError::Refused {
                code: format!("TLS: {words}. Write a name from the BMC's certificate into `tls_name`"),
            },
            Some(_) | None => {
                let words = CertificateValidityError::parse(&words).map_or(words, |dated| dated.to_string());
                DeviceError::Refused { code: format!("TLS: {words}") }
            }
        }
    } else if error.kind() == ErrorKind::UnexpectedEof {
        DeviceError::MalformedResponse {
            detail: "the Redfish service closed the connection during the TLS handshake".to_owned(),
        }
    } else {
        DeviceError::Unreachable { error: error.to_string() }
    }
}

const NEW_CERTIFICATE: &str = "Give the BMC a new certificate of version 3 with an RSA key of 2048 bits";

const REPLACE_CA: &str = "If the certificate was renewed, compare it with the one on the BMC's web page, save it in the file that `ca` names, and run `palisade push`";

fn unknown_certificate() -> DeviceError {
    let code = format!(
        "TLS: the BMC's certificate is neither in `ca` nor signed by a certificate in `ca`. {REPLACE_CA}"
    );
    DeviceError::Refused { code }
}

fn too_old(words: &str, cause: &str, remedy: &str) -> DeviceError {
    let code =
        format!("TLS: {words}. The service {cause}. {remedy}, or fence the host with `kind = \"ipmi\"`");
    DeviceError::Refused { code }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rustls::CertificateError::{ExpiredContext, NotValidYetContext};
    use rustls::pki_types::UnixTime;

    use super::*;

    #[test]
    fn a_certificate_that_this_hosts_clock_does_not_accept_names_the_clock() {
        let at = |seconds| UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        let (year_2000, year_2026, year_2040) = (at(946_685_400), at(1_767_225_600), at(2_208_988_800));
        let early = NotValidYetContext { time: year_2000, not_before: year_2026 };
        let late = ExpiredContext { time: year_2040, not_after: year_2026 };
        for (why, said) in [
            (
                early,
                "TLS: this host's clock says 2000-01-01 00:10 UTC, but the certificate of the other side is valid only from 2026-01-01 00:00 UTC. ",
            ),
            (
                late,
                "TLS: this host's clock says 2040-01-01 00:00 UTC, but the certificate of the other side has expired on 2026-01-01 00:00 UTC. ",
            ),
        ] {
            let error = rustls::Error::InvalidCertificate(why);
            let failure = tls_failure(std::io::Error::new(ErrorKind::InvalidData, error));
            assert!(
                matches!(&failure, DeviceError::Refused { code } if code.starts_with(said)),
                "{failure:?}"
            );
        }
    }
}
