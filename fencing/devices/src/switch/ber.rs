//! Encodes and decodes the subset of ASN.1's Basic Encoding Rules (BER, ITU-T X.690) that SNMP uses.
//!
//! Every value consists of a tag, a length and the content. A length below 128 takes one byte. For a larger
//! length, the first byte has its high bit set, and gives the number of length bytes that follow.

use std::ops::Range;

pub(super) const INTEGER: u8 = 0x02;
pub(super) const OCTET_STRING: u8 = 0x04;
pub(super) const NULL: u8 = 0x05;
pub(super) const OBJECT_IDENTIFIER: u8 = 0x06;
pub(super) const SEQUENCE: u8 = 0x30;

/// The maximum number of components (arcs) in an object identifier (RFC 2578 section 3.5).
const MAX_OID_ARCS: usize = 128;

/// An object identifier, as a list of its components.
pub(super) type Oid = Vec<u32>;

/// A description of a decoding error.
pub(super) type BerError = &'static str;

/// Encodes a value from its tag and its content.
pub(super) fn encode_tagged(tag: u8, content: &[u8]) -> Vec<u8> {
    let mut bytes = vec![tag];
    match u8::try_from(content.len()) {
        Ok(len @ 0..0x80) => bytes.push(len),
        Ok(_) | Err(_) => {
            let len_bytes = content.len().to_be_bytes();
            let significant_bytes = len_bytes.iter().skip_while(|byte| **byte == 0);
            bytes.push(0x80 | u8::try_from(significant_bytes.clone().count()).unwrap_or(0x7f));
            bytes.extend(significant_bytes);
        }
    }
    bytes.extend_from_slice(content);
    bytes
}

pub(super) fn encode_sequence(tag: u8, parts: &[Vec<u8>]) -> Vec<u8> {
    encode_tagged(tag, &parts.concat())
}

pub(super) fn encode_integer(number: i64) -> Vec<u8> {
    let bytes = number.to_be_bytes();
    // BER requires the shortest two's complement form, so drop leading bytes that only repeat the sign.
    let mut content = bytes.as_slice();
    while let [first, rest @ ..] = content
        && let [next, ..] = rest
        && ((*first == 0 && *next < 0x80) || (*first == 0xff && *next >= 0x80))
    {
        content = rest;
    }
    encode_tagged(INTEGER, content)
}

pub(super) fn encode_octets(bytes: &[u8]) -> Vec<u8> {
    encode_tagged(OCTET_STRING, bytes)
}

/// Encodes an object identifier. The first two arcs are combined into one number. Each number is written in
/// groups of seven bits, with the high bit set in every byte except the last.
pub(super) fn encode_oid(arcs: &[u32]) -> Vec<u8> {
    let mut content = Vec::new();
    let (combined_first, rest) = match arcs {
        [first, second, rest @ ..] => (first.saturating_mul(40).saturating_add(*second), rest),
        [] | [_] => (0, [].as_slice()),
    };
    for number in [combined_first].iter().chain(rest) {
        let groups = [28, 21, 14, 7, 0].map(|shift| u8::try_from((number >> shift) & 0x7f).unwrap_or(0));
        let last_index = groups.len() - 1;
        let leading_zeros = groups.iter().position(|group| *group != 0).unwrap_or(last_index);
        for (index, group) in groups.iter().enumerate().skip(leading_zeros) {
            content.push(if index == last_index { *group } else { group | 0x80 });
        }
    }
    encode_tagged(OBJECT_IDENTIFIER, &content)
}

/// Reads consecutive values from a part of a message. The reader tracks its position in the whole message,
/// because SNMPv3 has to locate the signature in order to verify it.
#[derive(Clone)]
pub(super) struct BerReader<'a> {
    message: &'a [u8],
    unread: Range<usize>,
}

impl<'a> BerReader<'a> {
    pub(super) fn new(message: &'a [u8]) -> Self {
        Self { message, unread: 0..message.len() }
    }

    pub(super) fn unread_bytes(&self) -> &'a [u8] {
        self.message.get(self.unread.clone()).unwrap_or_default()
    }

    /// Returns the position of the unread bytes in the whole message.
    pub(super) fn unread_range(&self) -> Range<usize> {
        self.unread.clone()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unread.is_empty()
    }

    /// Reads the next value, and returns its tag and a reader for its content.
    pub(super) fn read_any(&mut self) -> Result<(u8, Self), BerError> {
        let tag = self.read_byte()?;
        let len = self.read_length()?;
        let end = self.unread.start.checked_add(len).filter(|end| *end <= self.unread.end);
        let end = end.ok_or("the switch's SNMP packet is incomplete")?;
        let content = Self { message: self.message, unread: self.unread.start..end };
        self.unread.start = end;
        Ok((tag, content))
    }

    /// Reads the next value, which must have `expected_tag`, and returns a reader for its content.
    pub(super) fn read_tagged(&mut self, expected_tag: u8) -> Result<Self, BerError> {
        let (tag, content) = self.read_any()?;
        if tag != expected_tag {
            return Err("the switch sent a packet that is not valid SNMP");
        }
        Ok(content)
    }

    pub(super) fn read_octets(&mut self) -> Result<&'a [u8], BerError> {
        Ok(self.read_tagged(OCTET_STRING)?.unread_bytes())
    }

    pub(super) fn read_integer(&mut self) -> Result<i64, BerError> {
        decode_integer(self.read_tagged(INTEGER)?.unread_bytes())
    }

    fn read_length(&mut self) -> Result<usize, BerError> {
        let first_byte = usize::from(self.read_byte()?);
        if first_byte < 0x80 {
            return Ok(first_byte);
        }
        let byte_count = first_byte & 0x7f;
        if !(1..=4).contains(&byte_count) {
            return Err("the switch's SNMP packet contains a length that is not valid");
        }
        let mut len = 0;
        for _ in 0..byte_count {
            len = (len << 8) | usize::from(self.read_byte()?);
        }
        Ok(len)
    }

    fn read_byte(&mut self) -> Result<u8, BerError> {
        let byte = *self.unread_bytes().first().ok_or("the switch's SNMP packet is incomplete")?;
        self.unread.start += 1;
        Ok(byte)
    }
}

/// Decodes the content of an integer, which is big-endian two's complement.
pub(super) fn decode_integer(content: &[u8]) -> Result<i64, BerError> {
    if content.is_empty() || content.len() > size_of::<i64>() {
        return Err("the switch's SNMP packet contains a number that is not valid");
    }
    let is_negative = matches!(content, [0x80..=0xff, ..]);
    let sign_bits = if is_negative { -1 } else { 0 };
    Ok(content.iter().fold(sign_bits, |number: i64, byte| (number << 8) | i64::from(*byte)))
}

/// Decodes the content of an object identifier. See [`encode_oid`] for the format.
pub(super) fn decode_oid(content: &[u8]) -> Result<Oid, BerError> {
    const INVALID_OID: BerError = "the switch's SNMP packet contains an object identifier that is not valid";
    let mut arcs: Oid = Vec::new();
    let mut accumulator: u64 = 0;
    for byte in content {
        accumulator = (accumulator << 7) | u64::from(byte & 0x7f);
        if accumulator > u64::from(u32::MAX) || arcs.len() >= MAX_OID_ARCS {
            return Err(INVALID_OID);
        }
        if byte & 0x80 != 0 {
            continue;
        }
        let number = u32::try_from(accumulator).map_err(|_| INVALID_OID)?;
        if arcs.is_empty() {
            let first_arc = (number / 40).min(2);
            arcs.extend([first_arc, number - first_arc * 40]);
        } else {
            arcs.push(number);
        }
        accumulator = 0;
    }
    match content.last() {
        Some(0..0x80) => Ok(arcs),
        Some(_) | None => Err(INVALID_OID),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn encodes_and_decodes_as_x_690_specifies() {
        assert_eq!(encode_integer(0), [2, 1, 0]);
        assert_eq!(encode_integer(127), [2, 1, 127]);
        assert_eq!(encode_integer(128), [2, 2, 0, 128]);
        assert_eq!(encode_integer(-128), [2, 1, 0x80]);
        assert_eq!(encode_integer(-129), [2, 2, 0xff, 0x7f]);
        assert_eq!(encode_oid(&[1, 3, 6, 1, 4, 1, 8072]), [6, 7, 0x2b, 6, 1, 4, 1, 0xbf, 0x08]);
        assert_eq!(decode_oid(&[0x88, 0x37, 3]), Ok(vec![2, 999, 3]));
        assert_eq!(encode_octets(&[7; 200])[..3], [4, 0x81, 200]);
        assert_eq!(encode_octets(&[7; 300])[..4], [4, 0x82, 1, 44]);
        let long = [2, 0x84, 0, 0, 0, 1, 5];
        assert_eq!(
            BerReader::new(&long).read_integer(),
            Ok(5),
            "a length that is not minimally encoded must be accepted"
        );
        for invalid in
            [&[][..], &[2], &[2, 2, 1], &[2, 0x80, 1], &[2, 0x85, 0, 0, 0, 0, 1, 1], &[2, 0], &[4, 1, 1]]
        {
            assert!(BerReader::new(invalid).read_integer().is_err(), "{invalid:?}");
        }
        for invalid in [&[][..], &[0x80], &[0x2b, 0xff], &[0xff, 0xff, 0xff, 0xff, 0xff, 0x7f]] {
            assert!(decode_oid(invalid).is_err(), "{invalid:?}");
        }
    }

    proptest! {
        #[test]
        fn integers_and_oids_survive_a_round_trip(number: i64, mut oid in proptest::collection::vec(any::<u32>(), 2..20)) {
            oid[0] %= 3;
            oid[1] %= 40;
            prop_assert_eq!(BerReader::new(&encode_integer(number)).read_integer(), Ok(number));
            let bytes = encode_oid(&oid);
            prop_assert_eq!(decode_oid(BerReader::new(&bytes).read_tagged(OBJECT_IDENTIFIER).unwrap().unread_bytes()), Ok(oid));
        }
    }
}
