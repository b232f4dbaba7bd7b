//! Encodes and decodes SNMP protocol data units (PDUs, RFC 3416 section 3), and the SNMPv2c messages that
//! carry them (RFC 1901 section 3). This module does no I/O.

use super::ber::{self, BerError, BerReader, Oid};

/// The values of a message's version field.
pub(super) const VERSION_2C: i64 = 1;
pub(super) const VERSION_3: i64 = 3;

/// The values of a PDU's error status that the driver distinguishes (RFC 3416 section 3).
pub(super) mod status {
    pub(crate) const NO_ERROR: i64 = 0;
    pub(crate) const NO_SUCH_NAME: i64 = 2;
    pub(crate) const BAD_VALUE: i64 = 3;
    pub(crate) const READ_ONLY: i64 = 4;
    pub(crate) const GEN_ERR: i64 = 5;
    pub(crate) const NO_ACCESS: i64 = 6;
    pub(crate) const WRONG_TYPE: i64 = 7;
    pub(crate) const WRONG_LENGTH: i64 = 8;
    pub(crate) const WRONG_ENCODING: i64 = 9;
    pub(crate) const WRONG_VALUE: i64 = 10;
    pub(crate) const COMMIT_FAILED: i64 = 14;
    pub(crate) const UNDO_FAILED: i64 = 15;
    pub(crate) const AUTHORIZATION_ERROR: i64 = 16;
    pub(crate) const NOT_WRITABLE: i64 = 17;
}

/// The type of a PDU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PduKind {
    Get,
    GetBulk,
    Set,
    Response,
    Report,
}

impl PduKind {
    const fn tag(self) -> u8 {
        match self {
            Self::Get => 0xa0,
            Self::Response => 0xa2,
            Self::Set => 0xa3,
            Self::GetBulk => 0xa5,
            Self::Report => 0xa8,
        }
    }
}

/// The value in a variable binding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SnmpValue {
    Integer(i64),
    Text(Vec<u8>),
    /// The placeholder for a requested value.
    Null,
    /// The object or instance does not exist, or a walk has reached the end of the MIB.
    Absent,
    /// A value of a type that the driver never requests.
    Other,
}

/// A variable binding: the identifier of an object, and its value.
pub(super) type VarBind = (Oid, SnmpValue);

/// An SNMP request, response or report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pdu {
    pub(super) kind: PduKind,
    /// The id of the request, which the response repeats.
    pub(super) request_id: i64,
    /// One of the codes in [`status`]. In a GetBulk request, this field holds `non-repeaters` instead.
    pub(super) error_status: i64,
    /// The position of the binding that caused the error, counted from 1. In a GetBulk request, this field
    /// holds `max-repetitions` instead.
    pub(super) error_index: i64,
    pub(super) bindings: Vec<VarBind>,
}

impl Pdu {
    pub(super) fn encode(&self) -> Vec<u8> {
        let header = [self.request_id, self.error_status, self.error_index].map(ber::encode_integer);
        let bindings: Vec<Vec<u8>> = self.bindings.iter().map(encode_binding).collect();
        let bindings = ber::encode_sequence(ber::SEQUENCE, &bindings);
        ber::encode_tagged(self.kind.tag(), &[header.concat(), bindings].concat())
    }

    /// Decodes a response or a report. Any other type of PDU is an error.
    pub(super) fn decode(reader: &mut BerReader<'_>) -> Result<Self, BerError> {
        let (tag, mut content) = reader.read_any()?;
        let kind = [PduKind::Response, PduKind::Report]
            .into_iter()
            .find(|kind| kind.tag() == tag)
            .ok_or("the switch sent an SNMP packet that is not an answer")?;
        let request_id = content.read_integer()?;
        let error_status = content.read_integer()?;
        let error_index = content.read_integer()?;
        let mut list = content.read_tagged(ber::SEQUENCE)?;
        let mut bindings = Vec::new();
        while !list.is_empty() {
            bindings.push(decode_binding(&mut list)?);
        }
        Ok(Self { kind, request_id, error_status, error_index, bindings })
    }
}

fn encode_binding((oid, value): &VarBind) -> Vec<u8> {
    let value = match value {
        SnmpValue::Integer(number) => ber::encode_integer(*number),
        SnmpValue::Text(text) => ber::encode_octets(text),
        SnmpValue::Null | SnmpValue::Absent | SnmpValue::Other => ber::encode_tagged(ber::NULL, &[]),
    };
    ber::encode_sequence(ber::SEQUENCE, &[ber::encode_oid(oid), value])
}

fn decode_binding(list: &mut BerReader<'_>) -> Result<VarBind, BerError> {
    let mut binding = list.read_tagged(ber::SEQUENCE)?;
    let oid = ber::decode_oid(binding.read_tagged(ber::OBJECT_IDENTIFIER)?.unread_bytes())?;
    let (tag, content) = binding.read_any()?;
    let content = content.unread_bytes();
    let value = match tag {
        ber::INTEGER => SnmpValue::Integer(ber::decode_integer(content)?),
        ber::OCTET_STRING => SnmpValue::Text(content.to_vec()),
        ber::NULL => SnmpValue::Null,
        // These are the tags of `noSuchObject`, `noSuchInstance` and `endOfMibView`.
        0x80..=0x82 => SnmpValue::Absent,
        _ => SnmpValue::Other,
    };
    Ok((oid, value))
}

/// Encodes an SNMPv2c request.
pub(super) fn encode_v2c(community: &[u8], pdu: &Pdu) -> Vec<u8> {
    let parts = [ber::encode_integer(VERSION_2C), ber::encode_octets(community), pdu.encode()];
    ber::encode_sequence(ber::SEQUENCE, &parts)
}

/// Decodes an SNMPv2c response, which must have the same community as the request.
pub(super) fn decode_v2c(community: &[u8], bytes: &[u8]) -> Result<Pdu, BerError> {
    let mut message = BerReader::new(bytes).read_tagged(ber::SEQUENCE)?;
    if message.read_integer()? != VERSION_2C {
        return Err("the switch's answer is not SNMPv2c");
    }
    if message.read_octets()? != community {
        return Err("the community in the switch's answer is not the one in the request");
    }
    let pdu = Pdu::decode(&mut message)?;
    if pdu.kind != PduKind::Response {
        return Err("the switch sent an SNMP packet that is not an answer");
    }
    Ok(pdu)
}

/// Returns the name that RFC 3416 section 3 gives to an error status.
pub(super) fn error_name(error_status: i64) -> &'static str {
    match error_status {
        0 => "noError",
        1 => "tooBig",
        2 => "noSuchName",
        3 => "badValue",
        4 => "readOnly",
        5 => "genErr",
        6 => "noAccess",
        7 => "wrongType",
        8 => "wrongLength",
        9 => "wrongEncoding",
        10 => "wrongValue",
        11 => "noCreation",
        12 => "inconsistentValue",
        13 => "resourceUnavailable",
        14 => "commitFailed",
        15 => "undoFailed",
        16 => "authorizationError",
        17 => "notWritable",
        18 => "inconsistentName",
        _ => "unknown SNMP error",
    }
}

/// Returns whether an error status means that the login lacks access to the object. SNMPv1 used `noSuchName`
/// and `readOnly` for this.
pub(super) fn is_access_denied(error_status: i64) -> bool {
    matches!(
        error_status,
        status::NO_SUCH_NAME
            | status::READ_ONLY
            | status::NO_ACCESS
            | status::AUTHORIZATION_ERROR
            | status::NOT_WRITABLE
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(text: &str) -> Vec<u8> {
        let digits: Vec<u8> = text.bytes().filter(u8::is_ascii_hexdigit).collect();
        hex::decode(digits).unwrap()
    }

    /// The request for `sysName.0` and its response were encoded by hand from RFC 1901 and RFC 3416.
    #[test]
    fn encodes_a_v2c_request_and_decodes_its_response() {
        let request_bytes = hex(
            "30 26 02 01 01 04 06 70 75 62 6C 69 63 A0 19 02 01 07 02 01 00 02 01 00 30 0E 30 0C 06 08 2B 06 01 02 01 01 05 00 05 00",
        );
        let sys_name = vec![1, 3, 6, 1, 2, 1, 1, 5, 0];
        let bindings = vec![(sys_name.clone(), SnmpValue::Null)];
        let pdu = Pdu { kind: PduKind::Get, request_id: 7, error_status: 0, error_index: 0, bindings };
        assert_eq!(encode_v2c(b"public", &pdu), request_bytes);
        let response_bytes = hex(
            "30 27 02 01 01 04 06 70 75 62 6C 69 63 A2 1A 02 01 07 02 01 00 02 01 00 30 0F 30 0D 06 08 2B 06 01 02 01 01 05 00 04 01 62",
        );
        let response = decode_v2c(b"public", &response_bytes).unwrap();
        assert_eq!(response.bindings, [(sys_name, SnmpValue::Text(b"b".to_vec()))]);
        assert_eq!((response.kind, response.request_id), (PduKind::Response, 7));
        assert_eq!(
            decode_v2c(b"private", &response_bytes),
            Err("the community in the switch's answer is not the one in the request")
        );
        assert!(
            decode_v2c(b"public", &request_bytes).is_err(),
            "a request must not be accepted as a response"
        );
        for len in 0..response_bytes.len() {
            assert!(decode_v2c(b"public", &response_bytes[..len]).is_err(), "truncated to {len} bytes");
        }
    }
}
