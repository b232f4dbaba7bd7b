//! The user-based security model of SNMPv3 (RFC 3414; RFC 7860 for SHA-256; RFC 3826 for AES), with authentication and privacy and
//! never with less. Pure.
//!
//! Decides what a switch with the user's keys has said. A report that nobody has signed is told apart from what is: it is a reason
//! to fail, and for nothing else.

use std::ops::Range;

use aes::cipher::KeyIvInit as _;
use palisade_config::SnmpAuth;
use ring::{digest, hmac};
use subtle::ConstantTimeEq as _;
use zeroize::Zeroizing;

use super::ber::{self, BerError, BerReader};
use super::message::{Pdu, PduKind, VERSION_3};

/// RFC 3414 section 11.2.
pub(super) const PASSWORD_LEN_MIN: usize = 8;
/// msgFlags, RFC 3412 section 6.4.
const AUTH: u8 = 0x01;
const PRIV: u8 = 0x02;
const REPORTABLE: u8 = 0x04;
/// The user-based model's number, and the largest answer that is read.
const SECURITY_MODEL: i64 = 3;
pub(super) const ANSWER_LEN_MAX: usize = 16 * 1024;
/// A password is repeated to this many bytes (RFC 3414 section A.2).
const STRETCHED_LEN: usize = 1024 * 1024;
const AES_KEY_LEN: usize = 16;
const SALT_LEN: usize = 8;
/// RFC 3411, SnmpEngineID.
const ENGINE_ID_LEN_MAX: usize = 32;
/// usmStats, RFC 3414 section 5.
const USM_STATS: [u32; 9] = [1, 3, 6, 1, 6, 3, 15, 1, 1];

fn digest_of(protocol: SnmpAuth) -> &'static digest::Algorithm {
    match protocol {
        SnmpAuth::Sha1 => &digest::SHA1_FOR_LEGACY_USE_ONLY,
        SnmpAuth::Sha256 => &digest::SHA256,
    }
}

fn hmac_of(protocol: SnmpAuth) -> hmac::Algorithm {
    match protocol {
        SnmpAuth::Sha1 => hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY,
        SnmpAuth::Sha256 => hmac::HMAC_SHA256,
    }
}

/// Length of the signature in a message, in bytes.
const fn tag_len(protocol: SnmpAuth) -> usize {
    match protocol {
        SnmpAuth::Sha1 => 12,
        SnmpAuth::Sha256 => 24,
    }
}

/// The switch's engine: its name, how often it has booted, and its seconds since.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SnmpEngine {
    pub(super) id: Vec<u8>,
    pub(super) boots: u32,
    pub(super) uptime_seconds: u32,
}

/// A user's keys at one engine (RFC 3414 section 2.6).
pub(super) struct UsmKeys {
    protocol: SnmpAuth,
    auth: hmac::Key,
    privacy: Zeroizing<[u8; AES_KEY_LEN]>,
}

impl UsmKeys {
    pub(super) fn new(protocol: SnmpAuth, auth: &[u8], privacy: &[u8], engine_id: &[u8]) -> Self {
        let mut aes = Zeroizing::new([0; AES_KEY_LEN]);
        aes.iter_mut().zip(localized(protocol, privacy, engine_id).iter()).for_each(|(to, from)| *to = *from);
        let auth = hmac::Key::new(hmac_of(protocol), &localized(protocol, auth, engine_id));
        Self { protocol, auth, privacy: aes }
    }

    /// RFC 3826 section 3.1.2.1.
    fn iv(engine: &SnmpEngine, salt: &[u8; SALT_LEN]) -> [u8; AES_KEY_LEN] {
        let mut iv = [0; AES_KEY_LEN];
        let parts = [&engine.boots.to_be_bytes()[..], &engine.uptime_seconds.to_be_bytes(), salt].concat();
        iv.iter_mut().zip(parts).for_each(|(to, from)| *to = from);
        iv
    }

    fn tag(&self, message: &[u8]) -> Vec<u8> {
        let tag = hmac::sign(&self.auth, message);
        tag.as_ref().iter().take(tag_len(self.protocol)).copied().collect()
    }
}

/// RFC 3414 section A.2.2.
fn localized(protocol: SnmpAuth, password: &[u8], engine_id: &[u8]) -> Zeroizing<Vec<u8>> {
    let mut stretched = digest::Context::new(digest_of(protocol));
    // Whole turns of the password make long pieces; the last one is cut.
    let piece: Zeroizing<Vec<u8>> =
        Zeroizing::new(password.iter().copied().cycle().take(password.len().max(1) * 64).collect());
    let mut left = if piece.is_empty() { 0 } else { STRETCHED_LEN };
    while left > 0 {
        let part = piece.get(..left).unwrap_or(&piece);
        stretched.update(part);
        left -= part.len();
    }
    let stretched = stretched.finish();
    let mut local = digest::Context::new(digest_of(protocol));
    for part in [stretched.as_ref(), engine_id, stretched.as_ref()] {
        local.update(part);
    }
    Zeroizing::new(local.finish().as_ref().to_vec())
}

/// Asks for the engine's name; signed by nobody (RFC 3414 section 4).
pub(super) fn discovery_request(message_id: i64) -> Vec<u8> {
    let nobody = SnmpEngine { id: Vec::new(), boots: 0, uptime_seconds: 0 };
    let pdu = Pdu {
        kind: PduKind::Get,
        request_id: message_id,
        error_status: 0,
        error_index: 0,
        bindings: Vec::new(),
    };
    let scoped = ber::encode_sequence(
        ber::SEQUENCE,
        &[ber::encode_octets(&[]), ber::encode_octets(&[]), pdu.encode()],
    );
    message(message_id, REPORTABLE, &nobody, b"", &[], &[], scoped)
}

/// `pdu`, encrypted and signed by `user`.
pub(super) fn seal(
    user: &str,
    keys: &UsmKeys,
    engine: &SnmpEngine,
    salt: [u8; SALT_LEN],
    message_id: i64,
    pdu: &Pdu,
) -> Vec<u8> {
    let mut scoped = ber::encode_sequence(
        ber::SEQUENCE,
        &[ber::encode_octets(&engine.id), ber::encode_octets(&[]), pdu.encode()],
    );
    let iv = UsmKeys::iv(engine, &salt);
    cfb_mode::Encryptor::<aes::Aes128>::new(&(*keys.privacy).into(), &iv.into()).encrypt(&mut scoped);
    let flags = AUTH | PRIV | REPORTABLE;
    let unsigned = vec![0; tag_len(keys.protocol)];
    let sealed = ber::encode_octets(&scoped);
    let mut whole = message(message_id, flags, engine, user.as_bytes(), &unsigned, &salt, sealed);
    // Signed with zeros where the signature comes (RFC 3414 section 6.3.1); where that is, the reader knows.
    if let Ok(place) = Header::read(&whole).map(|header| header.tag) {
        let tag = keys.tag(&whole);
        whole.iter_mut().skip(place.start).zip(tag).for_each(|(to, from)| *to = from);
    }
    whole
}

fn message(
    id: i64,
    flags: u8,
    engine: &SnmpEngine,
    user: &[u8],
    tag: &[u8],
    salt: &[u8],
    data: Vec<u8>,
) -> Vec<u8> {
    let largest = i64::try_from(ANSWER_LEN_MAX).unwrap_or(i64::MAX);
    let global = [
        ber::encode_integer(id),
        ber::encode_integer(largest),
        ber::encode_octets(&[flags]),
        ber::encode_integer(SECURITY_MODEL),
    ];
    let security = ber::encode_sequence(
        ber::SEQUENCE,
        &[
            ber::encode_octets(&engine.id),
            ber::encode_integer(i64::from(engine.boots)),
            ber::encode_integer(i64::from(engine.uptime_seconds)),
            ber::encode_octets(user),
            ber::encode_octets(tag),
            ber::encode_octets(salt),
        ],
    );
    let parts = [
        ber::encode_integer(VERSION_3),
        ber::encode_sequence(ber::SEQUENCE, &global),
        ber::encode_octets(&security),
        data,
    ];
    ber::encode_sequence(ber::SEQUENCE, &parts)
}

/// What a message of version 3 says around its PDU (RFC 3412 section 6, RFC 3414 section 2.4).
struct Header<'a> {
    id: i64,
    flags: u8,
    engine: SnmpEngine,
    user: &'a [u8],
    /// Where the signature stands.
    tag: Range<usize>,
    salt: &'a [u8],
    data: BerReader<'a>,
}

impl<'a> Header<'a> {
    fn read(bytes: &'a [u8]) -> Result<Self, BerError> {
        let mut data = BerReader::new(bytes).read_tagged(ber::SEQUENCE)?;
        if data.read_integer()? != VERSION_3 {
            return Err("the switch's answer is not SNMPv3");
        }
        let mut global = data.read_tagged(ber::SEQUENCE)?;
        let id = global.read_integer()?;
        global.read_integer()?;
        let &[flags] = global.read_octets()? else {
            return Err("the security flags of the switch's SNMPv3 answer are not valid");
        };
        if global.read_integer()? != SECURITY_MODEL {
            return Err("the switch's SNMPv3 answer does not use the user-based security model (USM)");
        }
        let mut security = data.read_tagged(ber::OCTETS)?.read_tagged(ber::SEQUENCE)?;
        let engine_id = security.read_octets()?;
        if engine_id.len() > ENGINE_ID_LEN_MAX {
            return Err("the SNMPv3 engine ID of the switch is not valid");
        }
        let mut number = || {
            u32::try_from(security.read_integer()?)
                .map_err(|_| "the SNMPv3 engine time of the switch is not valid")
        };
        let (boots, time) = (number()?, number()?);
        let engine = SnmpEngine { id: engine_id.to_vec(), boots, uptime_seconds: time };
        let user = security.read_octets()?;
        let tag = security.read_tagged(ber::OCTETS)?.rest().1;
        Ok(Self { id, flags, engine, user, tag, salt: security.read_octets()?, data })
    }
}

/// An answer of version 3.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum UsmMessage {
    /// Of a switch that has the user's keys, and encrypted.
    Answer { message_id: i64, pdu: Pdu },
    /// The engine takes the question for none of its own.
    Report { message_id: i64, kind: UsmReportKind, engine: SnmpEngine, is_signed: bool },
}

/// What a report counts (RFC 3414 section 3.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UsmReportKind {
    UnsupportedSecurityLevel,
    NotInTimeWindow,
    UnknownUser,
    UnknownEngine,
    WrongDigest,
    DecryptionError,
    Other,
}

/// Reads an answer. With `login` absent there is none but a report that nobody has signed.
pub(super) fn unseal(bytes: &[u8], login: Option<(&str, &UsmKeys, &[u8])>) -> Result<UsmMessage, BerError> {
    let mut header = Header::read(bytes)?;
    let (message_id, engine) = (header.id, header.engine.clone());
    let signed = header.flags & AUTH != 0;
    let mut plain = Vec::new();
    if signed {
        let (user, keys, engine_id) =
            login.ok_or("the switch's SNMPv3 answer is signed, although the request was not")?;
        if header.user != user.as_bytes() || engine.id != engine_id {
            return Err("the switch's SNMPv3 answer is for another user or engine");
        }
        let received = bytes.get(header.tag.clone()).unwrap_or_default();
        let mut unsigned = bytes.to_vec();
        unsigned.iter_mut().take(header.tag.end).skip(header.tag.start).for_each(|byte| *byte = 0);
        if !bool::from(keys.tag(&unsigned).as_slice().ct_eq(received)) {
            return Err("the signature of the switch's SNMPv3 answer is wrong");
        }
        if header.flags & PRIV != 0 {
            let salt = header
                .salt
                .try_into()
                .map_err(|_| "the encryption salt in the switch's SNMPv3 answer is not valid")?;
            plain = header.data.read_octets()?.to_vec();
            let iv = UsmKeys::iv(&engine, salt);
            cfb_mode::Decryptor::<aes::Aes128>::new(&(*keys.privacy).into(), &iv.into()).decrypt(&mut plain);
        }
    }
    let encrypted = signed && header.flags & PRIV != 0;
    let mut data = if encrypted { BerReader::new(&plain) } else { header.data };
    let mut scoped = data.read_tagged(ber::SEQUENCE)?;
    scoped.read_octets()?;
    scoped.read_octets()?;
    let pdu = Pdu::decode(&mut scoped)?;
    match pdu.kind {
        PduKind::Response if encrypted => Ok(UsmMessage::Answer { message_id, pdu }),
        PduKind::Report => {
            Ok(UsmMessage::Report { message_id, kind: report(&pdu), engine, is_signed: signed })
        }
        PduKind::Response | PduKind::Get | PduKind::GetBulk | PduKind::Set => {
            Err("the switch's SNMPv3 answer is not signed, or not encrypted")
        }
    }
}

fn report(pdu: &Pdu) -> UsmReportKind {
    let object = pdu.bindings.first().map(|(object, _)| object.as_slice());
    match object.and_then(|object| object.strip_prefix(&USM_STATS)) {
        Some([1, ..]) => UsmReportKind::UnsupportedSecurityLevel,
        Some([2, ..]) => UsmReportKind::NotInTimeWindow,
        Some([3, ..]) => UsmReportKind::UnknownUser,
        Some([4, ..]) => UsmReportKind::UnknownEngine,
        Some([5, ..]) => UsmReportKind::WrongDigest,
        Some([6, ..]) => UsmReportKind::DecryptionError,
        Some(_) | None => UsmReportKind::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::super::message::SnmpValue;
    use super::*;

    const ENGINE_ID: [u8; 12] = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2];

    /// RFC 3414 section A.3.2; for SHA-256 what Python's `hashlib` makes of the same.
    #[test]
    fn keys_are_made_of_passwords_as_the_standard_shows() {
        let key = localized(SnmpAuth::Sha1, b"maplesyrup", &ENGINE_ID);
        assert_eq!(hex::encode(&key), "6695febc9288e36282235fc7151f128497b38f3f");
        let key = localized(SnmpAuth::Sha256, b"maplesyrup", &ENGINE_ID);
        assert_eq!(hex::encode(&key), "8982e0e549e866db361a6b625d84cccc11162d453ee8ce3a6445c2d6776f0f8b");
    }

    fn engine() -> SnmpEngine {
        SnmpEngine { id: ENGINE_ID.to_vec(), boots: 3, uptime_seconds: 77 }
    }

    fn answer(kind: PduKind) -> Pdu {
        let bindings = vec![(vec![1, 3, 6, 1, 6, 3, 15, 1, 1, 2, 0], SnmpValue::Integer(1))];
        Pdu { kind, request_id: 9, error_status: 0, error_index: 0, bindings }
    }

    #[test]
    fn what_is_sealed_opens_with_the_same_keys_alone() {
        for protocol in [SnmpAuth::Sha1, SnmpAuth::Sha256] {
            let keys = UsmKeys::new(protocol, b"maplesyrup", b"syrupmaple", &ENGINE_ID);
            let pdu = answer(PduKind::Response);
            let bytes = seal("b", &keys, &engine(), [7; 8], 5, &pdu);
            let opened = unseal(&bytes, Some(("b", &keys, &ENGINE_ID)));
            assert_eq!(opened, Ok(UsmMessage::Answer { message_id: 5, pdu }));
            assert!(unseal(&bytes, Some(("c", &keys, &ENGINE_ID))).is_err());
            assert!(unseal(&bytes, Some(("b", &keys, &[1; 12]))).is_err());
            assert!(unseal(&bytes, None).is_err());
            let others = UsmKeys::new(protocol, b"maplesyrup2", b"syrupmaple", &ENGINE_ID);
            assert_eq!(
                unseal(&bytes, Some(("b", &others, &ENGINE_ID))),
                Err("the signature of the switch's SNMPv3 answer is wrong")
            );
            for at in 0..bytes.len() {
                let mut changed = bytes.clone();
                changed[at] ^= 1;
                assert!(unseal(&changed, Some(("b", &keys, &ENGINE_ID))).is_err(), "byte {at}");
                assert!(unseal(&bytes[..at], Some(("b", &keys, &ENGINE_ID))).is_err(), "cut to {at}");
            }
        }
    }

    /// SAFE-4: an answer is the switch's own only with the user's keys.
    #[test]
    fn without_signature_and_encryption_nothing_is_an_answer() {
        let keys = UsmKeys::new(SnmpAuth::Sha1, b"maplesyrup", b"syrupmaple", &ENGINE_ID);
        let plain = |kind, flags| {
            let scoped = ber::encode_sequence(
                ber::SEQUENCE,
                &[ber::encode_octets(&[]), ber::encode_octets(&[]), answer(kind).encode()],
            );
            message(5, flags, &engine(), b"b", &[], &[], scoped)
        };
        let login = Some(("b", &keys, &ENGINE_ID[..]));
        assert_eq!(
            unseal(&plain(PduKind::Response, 0), login),
            Err("the switch's SNMPv3 answer is not signed, or not encrypted")
        );
        assert_eq!(
            unseal(&plain(PduKind::Response, PRIV), login),
            Err("the switch's SNMPv3 answer is not signed, or not encrypted")
        );
        assert_eq!(
            unseal(&plain(PduKind::Response, AUTH), login),
            Err("the signature of the switch's SNMPv3 answer is wrong")
        );
        let what = UsmReportKind::NotInTimeWindow;
        let report = UsmMessage::Report { message_id: 5, kind: what, engine: engine(), is_signed: false };
        assert_eq!(unseal(&plain(PduKind::Report, 0), login), Ok(report.clone()));
        assert_eq!(unseal(&plain(PduKind::Report, 0), None), Ok(report));
    }
}
