//! Converts a failed TLS handshake with a server's management controller (BMC) into an error that tells the
//! operator what to change.

use std::io::ErrorKind;

use palisade_ladder::DeviceError;
use palisade_proto::broker::CertificateValidityError;
use rustls::{AlertDescription, CertificateError, PeerIncompatible};

use crate::text::sanitize;

const NEW_CERTIFICATE_HINT: &str = "Give the BMC a new X.509 version 3 certificate with a 2048-bit RSA key";
const REPLACE_CA_HINT: &str = "If the certificate was renewed, compare it with the one on the BMC's web page, save it in the file that `ca` names, and run `palisade push`";

/// Returns the error for a failed handshake. At this point, no request and no password has been sent.
pub(super) fn tls_failure(error: std::io::Error) -> DeviceError {
    if error.kind() == ErrorKind::InvalidData {
        let tls_error = error.get_ref().and_then(|inner| inner.downcast_ref());
        explain_tls_error(tls_error, sanitize(&error.to_string()))
    } else if error.kind() == ErrorKind::UnexpectedEof {
        DeviceError::MalformedResponse {
            detail: "the Redfish service closed the connection during the TLS handshake".to_owned(),
        }
    } else {
        DeviceError::Unreachable { error: error.to_string() }
    }
}

fn explain_tls_error(error: Option<&rustls::Error>, message: String) -> DeviceError {
    match error {
        Some(rustls::Error::InvalidMessage(_)) => DeviceError::MalformedResponse {
            detail: format!("the Redfish service does not use TLS on this port: {message}"),
        },
        Some(
            rustls::Error::PeerIncompatible(PeerIncompatible::ServerDoesNotSupportTls12Or13)
            | rustls::Error::AlertReceived(AlertDescription::ProtocolVersion),
        ) => {
            outdated_service(&message, "supports only TLS 1.1 or older", "Update the firmware of the device")
        }
        Some(
            rustls::Error::PeerIncompatible(_)
            | rustls::Error::AlertReceived(
                AlertDescription::HandshakeFailure | AlertDescription::InsufficientSecurity,
            ),
        ) => outdated_service(
            &message,
            "has no cipher suite with ECDHE and with AES-GCM or ChaCha20. Old BMCs have only RSA key exchange, DHE or CBC",
            "Enable such a suite in the BMC, update its firmware",
        ),
        // rustls has no variants for the next two webpki errors, so they are recognised by their message
        // text.
        Some(rustls::Error::InvalidCertificate(CertificateError::Other(cause)))
            if cause.to_string().contains("UnsupportedCertVersion") =>
        {
            outdated_service(&message, "has an X.509 version 1 certificate", NEW_CERTIFICATE_HINT)
        }
        // A self-signed certificate causes this error if the setting `ca` does not contain that exact
        // certificate.
        Some(rustls::Error::InvalidCertificate(CertificateError::Other(cause)))
            if cause.to_string().contains("CaUsedAsEndEntity") =>
        {
            unknown_certificate()
        }
        Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => unknown_certificate(),
        Some(rustls::Error::InvalidCertificate(CertificateError::BadSignature)) => outdated_service(
            &message,
            "has a certificate that `ca` has not signed, or an RSA key of less than 2048 bits",
            &format!("{REPLACE_CA_HINT}. If the key is too short: {NEW_CERTIFICATE_HINT}"),
        ),
        Some(rustls::Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
        )) => DeviceError::Refused {
            code: format!("TLS: {message}. Write a name from the BMC's certificate into `tls_name`"),
        },
        Some(_) | None => {
            // For a certificate that has expired or is not valid yet, show readable dates.
            let message =
                CertificateValidityError::parse(&message).map_or(message, |error| error.to_string());
            DeviceError::Refused { code: format!("TLS: {message}") }
        }
    }
}

fn unknown_certificate() -> DeviceError {
    let code = format!(
        "TLS: the BMC's certificate is neither in `ca` nor signed by a certificate in `ca`. {REPLACE_CA_HINT}"
    );
    DeviceError::Refused { code }
}

fn outdated_service(message: &str, cause: &str, hint: &str) -> DeviceError {
    let code =
        format!("TLS: {message}. The service {cause}. {hint}, or fence the host with `kind = \"ipmi\"`");
    DeviceError::Refused { code }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rustls::CertificateError::{ExpiredContext, NotValidYetContext};
    use rustls::pki_types::UnixTime;

    use super::*;

    #[test]
    fn a_validity_error_shows_both_the_local_time_and_the_certificate_date() {
        let unix_time = |seconds| UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        let year_2000 = unix_time(946_685_400);
        let year_2026 = unix_time(1_767_225_600);
        let year_2040 = unix_time(2_208_988_800);
        let not_yet_valid = NotValidYetContext { time: year_2000, not_before: year_2026 };
        let expired = ExpiredContext { time: year_2040, not_after: year_2026 };
        for (certificate_error, expected_prefix) in [
            (
                not_yet_valid,
                "TLS: this host's clock says 2000-01-01 00:10 UTC, but the peer's certificate is valid only from 2026-01-01 00:00 UTC. ",
            ),
            (
                expired,
                "TLS: this host's clock says 2040-01-01 00:00 UTC, but the peer's certificate expired on 2026-01-01 00:00 UTC. ",
            ),
        ] {
            let tls_error = rustls::Error::InvalidCertificate(certificate_error);
            let error = tls_failure(std::io::Error::new(ErrorKind::InvalidData, tls_error));
            assert!(
                matches!(&error, DeviceError::Refused { code } if code.starts_with(expected_prefix)),
                "{error:?}"
            );
        }
    }
}
