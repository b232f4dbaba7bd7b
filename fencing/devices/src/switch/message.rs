//! What SNMP asks and answers: PDUs (RFC 3416 section 3), and the message of version 2c around one (RFC 1901 section 3). Pure.

use super::ber::{self, BerError, BerReader, Oid};

/// The version of 2c in a message, and of 3.
pub(super) const VERSION_2C: i64 = 1;
pub(super) const VERSION_3: i64 = 3;

/// What a PDU is for.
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

/// What stands at an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SnmpValue {
    Integer(i64),
    Text(Vec<u8>),
    /// In a question: to be told. In an answer: nothing.
    Null,
    /// There is no such object or instance, or none follows it.
    Absent,
    /// Of a type that nothing here asks for.
    Other,
}

pub(super) type VarBind = (Oid, SnmpValue);

/// One question or answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pdu {
    pub(super) kind: PduKind,
    /// The answer carries the question's.
    pub(super) request_id: i64,
    /// The error's status; in a GetBulk the number of objects that are asked for once.
    pub(super) error_status: i64,
    /// Which binding it is about, from 1; in a GetBulk how often the others are asked for.
    pub(super) error_index: i64,
    pub(super) bindings: Vec<VarBind>,
}

impl Pdu {
    pub(super) fn encode(&self) -> Vec<u8> {
        let binding = |(object, value): &VarBind| {
            let value = match value {
                SnmpValue::Integer(number) => ber::encode_integer(*number),
                SnmpValue::Text(text) => ber::encode_octets(text),
                SnmpValue::Null | SnmpValue::Absent | SnmpValue::Other => ber::encode_tagged(ber::NULL, &[]),
            };
            ber::encode_sequence(ber::SEQUENCE, &[ber::encode_oid(object), value])
        };
        let bindings: Vec<Vec<u8>> = self.bindings.iter().map(binding).collect();
        let numbers = [self.request_id, self.error_status, self.error_index].map(ber::encode_integer);
        let bindings = ber::encode_sequence(ber::SEQUENCE, &bindings);
        ber::encode_tagged(self.kind.tag(), &[numbers.concat(), bindings].concat())
    }

    /// Reads an answer.
    pub(super) fn decode(reader: &mut BerReader<'_>) -> Result<Self, BerError> {
        let (tag, mut content) = reader.read_any()?;
        let kinds = [PduKind::Response, PduKind::Report];
        let kind = kinds
            .into_iter()
            .find(|kind| kind.tag() == tag)
            .ok_or("the switch sent an SNMP packet that is not an answer")?;
        let (request, status, index) =
            (content.read_integer()?, content.read_integer()?, content.read_integer()?);
        let mut list = content.read_tagged(ber::SEQUENCE)?;
        let mut bindings = Vec::new();
        while !list.is_empty() {
            let mut binding = list.read_tagged(ber::SEQUENCE)?;
            let object = ber::decode_oid(binding.read_tagged(ber::OBJECT_IDENTIFIER)?.rest().0)?;
            let (tag, content) = binding.read_any()?;
            let content = content.rest().0;
            let value = match tag {
                ber::INTEGER => SnmpValue::Integer(ber::decode_integer(content)?),
                ber::OCTETS => SnmpValue::Text(content.to_vec()),
                ber::NULL => SnmpValue::Null,
                // noSuchObject, noSuchInstance, endOfMibView
                0x80..=0x82 => SnmpValue::Absent,
                _ => SnmpValue::Other,
            };
            bindings.push((object, value));
        }
        Ok(Self { kind, request_id: request, error_status: status, error_index: index, bindings })
    }
}

/// A question of version 2c.
pub(super) fn encode_v2c(community: &[u8], pdu: &Pdu) -> Vec<u8> {
    let parts = [ber::encode_integer(VERSION_2C), ber::encode_octets(community), pdu.encode()];
    ber::encode_sequence(ber::SEQUENCE, &parts)
}

/// An answer of version 2c, which must carry the community of the question.
pub(super) fn decode_v2c(community: &[u8], bytes: &[u8]) -> Result<Pdu, BerError> {
    let mut message = BerReader::new(bytes).read_tagged(ber::SEQUENCE)?;
    if message.read_integer()? != VERSION_2C {
        return Err("the switch's answer is not SNMPv2c");
    }
    if message.read_octets()? != community {
        return Err("the community in the switch's answer is not the one in the request");
    }
    match Pdu::decode(&mut message)? {
        pdu if pdu.kind == PduKind::Response => Ok(pdu),
        _ => Err("the switch sent an SNMP packet that is not an answer"),
    }
}

/// The error of an answer, as RFC 3416 section 3 names it.
pub(super) fn error_name(status: i64) -> &'static str {
    match status {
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

/// Whether an error says that the login may not write there. The first two are what version 1 said for it.
pub(super) fn is_access_denied(status: i64) -> bool {
    matches!(status, 2 | 4 | 6 | 16 | 17)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(text: &str) -> Vec<u8> {
        let digits: Vec<u8> = text.bytes().filter(u8::is_ascii_hexdigit).collect();
        hex::decode(digits).unwrap()
    }

    /// A question for sysName.0 and its answer, laid out by hand after RFC 1901 and RFC 3416.
    #[test]
    fn the_standards_bytes_are_written_and_read() {
        let asked = hex(
            "30 26 02 01 01 04 06 70 75 62 6C 69 63 A0 19 02 01 07 02 01 00 02 01 00 30 0E 30 0C 06 08 2B 06 01 02 01 01 05 00 05 00",
        );
        let sys_name = vec![1, 3, 6, 1, 2, 1, 1, 5, 0];
        let bindings = vec![(sys_name.clone(), SnmpValue::Null)];
        let pdu = Pdu { kind: PduKind::Get, request_id: 7, error_status: 0, error_index: 0, bindings };
        assert_eq!(encode_v2c(b"public", &pdu), asked);
        let answered = hex(
            "30 27 02 01 01 04 06 70 75 62 6C 69 63 A2 1A 02 01 07 02 01 00 02 01 00 30 0F 30 0D 06 08 2B 06 01 02 01 01 05 00 04 01 62",
        );
        let answer = decode_v2c(b"public", &answered).unwrap();
        assert_eq!(answer.bindings, [(sys_name, SnmpValue::Text(b"b".to_vec()))]);
        assert_eq!((answer.kind, answer.request_id), (PduKind::Response, 7));
        assert_eq!(
            decode_v2c(b"private", &answered),
            Err("the community in the switch's answer is not the one in the request")
        );
        assert!(decode_v2c(b"public", &asked).is_err(), "a question is no answer");
        for len in 0..answered.len() {
            assert!(decode_v2c(b"public", &answered[..len]).is_err(), "cut to {len}");
        }
    }
}
