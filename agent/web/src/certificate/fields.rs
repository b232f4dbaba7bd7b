//! Extracts the few fields that `palisade web` needs from an X.509 certificate (RFC 5280, section 4.1).
//! Nothing is verified here.

use std::net::IpAddr;
use std::time::SystemTime;

use yasna::models::TaggedDerValue;
use yasna::{Tag, tags};

/// The DER encoding of the OID 2.5.29.17, which identifies the extension `subjectAltName`.
const SUBJECT_ALT_NAME_OID: [u8; 3] = [0x55, 0x1d, 0x11];

// The context-specific tags of the optional fields of a `TBSCertificate`.
const VERSION_TAG: u64 = 0;
const EXTENSIONS_TAG: u64 = 3;

// The context-specific tags of the variants of a `GeneralName`.
const DNS_NAME_TAG: u64 = 2;
const IP_ADDRESS_TAG: u64 = 7;

pub(super) struct CertificateFields {
    pub(super) issuer: Vec<u8>,
    pub(super) subject: Vec<u8>,
    pub(super) expires_at: Option<SystemTime>,
    /// The DNS names and IP addresses in `subjectAltName`.
    pub(super) names: Vec<String>,
}

impl CertificateFields {
    pub(super) fn parse(der: &[u8]) -> Option<Self> {
        let certificate_fields = sequence_items(der)?;
        let tbs_certificate = certificate_fields.first()?;
        let mut fields = parse_values(tbs_certificate.value())?;
        fields.retain(|field| field.tag() != Tag::context(VERSION_TAG));
        let [_serial, _algorithm, issuer, validity, subject, rest @ ..] = fields.as_slice() else {
            return None;
        };
        let extensions = rest.iter().find(|field| field.tag() == Tag::context(EXTENSIONS_TAG));
        Some(Self {
            issuer: issuer.value().to_vec(),
            subject: subject.value().to_vec(),
            expires_at: parse_values(validity.value())?.last().and_then(parse_time),
            names: extensions.and_then(subject_alt_names).unwrap_or_default(),
        })
    }
}

/// Parses concatenated DER values. They are wrapped in a `SEQUENCE` first, because `yasna` parses one value.
fn parse_values(bytes: &[u8]) -> Option<Vec<TaggedDerValue>> {
    let sequence =
        yasna::construct_der(|writer| writer.write_sequence(|inner| inner.next().write_der(bytes)));
    yasna::parse_der(&sequence, |reader| reader.collect_sequence_of(|item| item.read_tagged_der())).ok()
}

/// Returns the items of the `SEQUENCE` with which `der` starts.
fn sequence_items(der: &[u8]) -> Option<Vec<TaggedDerValue>> {
    parse_values(parse_values(der)?.first()?.value())
}

/// Parses a `GeneralizedTime`, or a `UTCTime`, whose two-digit year stands for 1950 to 2049.
fn parse_time(value: &TaggedDerValue) -> Option<SystemTime> {
    let digits = std::str::from_utf8(value.value()).ok()?;
    let century = if value.tag() != tags::TAG_UTCTIME {
        ""
    } else if digits < "50" {
        "20"
    } else {
        "19"
    };
    crate::parse_compact_time(&format!("{century}{digits}"))
}

fn subject_alt_names(extensions: &TaggedDerValue) -> Option<Vec<String>> {
    // Each extension is a sequence that starts with an OID and ends with the extension's value.
    let extension = sequence_items(extensions.value())?
        .iter()
        .filter_map(|extension| parse_values(extension.value()))
        .find(|fields| fields.first().is_some_and(|oid| oid.value() == SUBJECT_ALT_NAME_OID))?;
    let general_names = sequence_items(extension.last()?.value())?;
    Some(general_names.iter().filter_map(parse_general_name).collect())
}

fn parse_general_name(name: &TaggedDerValue) -> Option<String> {
    let bytes = name.value();
    match name.tag().tag_number {
        DNS_NAME_TAG => String::from_utf8(bytes.to_vec()).ok(),
        IP_ADDRESS_TAG => {
            let address = <[u8; 4]>::try_from(bytes)
                .map(IpAddr::from)
                .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
            Some(address.ok()?.to_string())
        }
        _ => None,
    }
}
