//! The few fields of a certificate that `palisade web` needs (RFC 5280, section 4.1). Nothing is verified here.

use std::net::IpAddr;
use std::time::SystemTime;

use yasna::models::TaggedDerValue;
use yasna::{Tag, tags};

/// The id of the extension with the names: 2.5.29.17.
const ALTERNATIVE_NAMES: [u8; 3] = [0x55, 0x1d, 0x11];

pub(super) struct CertificateFields {
    pub(super) issuer: Vec<u8>,
    pub(super) subject: Vec<u8>,
    pub(super) expires_at: Option<SystemTime>,
    /// Its DNS names and addresses.
    pub(super) names: Vec<String>,
}

impl CertificateFields {
    pub(super) fn parse(der: &[u8]) -> Option<Self> {
        let mut fields = parts(parts(parts(der)?.first()?.value())?.first()?.value())?;
        fields.retain(|field| field.tag() != Tag::context(0));
        let [_serial, _algorithm, issuer, validity, subject, rest @ ..] = fields.as_slice() else {
            return None;
        };
        let extensions = rest.iter().find(|field| field.tag() == Tag::context(3));
        Some(Self {
            issuer: issuer.value().to_vec(),
            subject: subject.value().to_vec(),
            expires_at: parts(validity.value())?.last().and_then(time),
            names: extensions.and_then(names).unwrap_or_default(),
        })
    }
}

/// The values that follow each other in these bytes.
fn parts(bytes: &[u8]) -> Option<Vec<TaggedDerValue>> {
    let sequence =
        yasna::construct_der(|writer| writer.write_sequence(|inner| inner.next().write_der(bytes)));
    yasna::parse_der(&sequence, |reader| reader.collect_sequence_of(|one| one.read_tagged_der())).ok()
}

fn time(value: &TaggedDerValue) -> Option<SystemTime> {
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

fn names(extensions: &TaggedDerValue) -> Option<Vec<String>> {
    let all = parts(parts(extensions.value())?.first()?.value())?;
    let mut each = all.iter().filter_map(|extension| parts(extension.value()));
    let found = each.find(|fields| fields.first().is_some_and(|id| id.value() == ALTERNATIVE_NAMES))?;
    let name = |name: &TaggedDerValue| match (name.tag().tag_number, name.value()) {
        (2, text) => String::from_utf8(text.to_vec()).ok(),
        (7, bytes) => {
            let address = <[u8; 4]>::try_from(bytes)
                .map(IpAddr::from)
                .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
            Some(address.ok()?.to_string())
        }
        _ => None,
    };
    Some(parts(parts(found.last()?.value())?.first()?.value())?.iter().filter_map(name).collect())
}
