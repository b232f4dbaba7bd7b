//! Signs, encrypts and verifies SNMPv3 messages with the user-based security model (USM, RFC 3414), using
//! HMAC with SHA-1 or SHA-256 (RFC 7860) and AES-128 (RFC 3826).
//!
//! A response is accepted only if it is both signed and encrypted. A switch also sends *reports*, which say
//! why it has rejected a request and are often unsigned. Callers use an unsigned report only to discover the
//! switch's SNMP *engine* (its id and clock) or to fail a command. This module does no I/O.

use std::ops::Range;

use aes::cipher::KeyIvInit as _;
use palisade_config::SnmpAuth;
use ring::{digest, hmac};
use subtle::ConstantTimeEq as _;
use zeroize::Zeroizing;

use super::ber::{self, BerError, BerReader};
use super::message::{Pdu, PduKind, VERSION_3};

/// The minimum length of a password (RFC 3414 section 11.2).
pub(super) const MIN_PASSWORD_LEN: usize = 8;

// The bits of `msgFlags` (RFC 3412 section 6.4).
const FLAG_AUTH: u8 = 0x01;
const FLAG_PRIV: u8 = 0x02;
const FLAG_REPORTABLE: u8 = 0x04;

/// The value of `msgSecurityModel` for USM.
const SECURITY_MODEL: i64 = 3;
/// The size of the largest response that the driver accepts, which each request announces to the switch.
pub(super) const MAX_RESPONSE_LEN: usize = 16 * 1024;
/// Key derivation repeats a password until it has this length (RFC 3414 section A.2).
const STRETCHED_PASSWORD_LEN: usize = 1024 * 1024;
const AES_KEY_LEN: usize = 16;
const SALT_LEN: usize = 8;
/// The maximum length of an `SnmpEngineID` (RFC 3411).
const MAX_ENGINE_ID_LEN: usize = 32;
/// The identifier of `usmStats`, under which the error counters that appear in reports are defined (RFC 3414
/// section 5).
const USM_STATS: [u32; 9] = [1, 3, 6, 1, 6, 3, 15, 1, 1];

fn digest_algorithm(protocol: SnmpAuth) -> &'static digest::Algorithm {
    match protocol {
        SnmpAuth::Sha1 => &digest::SHA1_FOR_LEGACY_USE_ONLY,
        SnmpAuth::Sha256 => &digest::SHA256,
    }
}

fn hmac_algorithm(protocol: SnmpAuth) -> hmac::Algorithm {
    match protocol {
        SnmpAuth::Sha1 => hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY,
        SnmpAuth::Sha256 => hmac::HMAC_SHA256,
    }
}

/// Returns the length in bytes to which the HMAC in a message is truncated.
const fn signature_len(protocol: SnmpAuth) -> usize {
    match protocol {
        SnmpAuth::Sha1 => 12,
        SnmpAuth::Sha256 => 24,
    }
}

/// The id and the clock of the switch's SNMP engine. The clock consists of the number of boots, and the time
/// since the last boot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SnmpEngine {
    pub(super) id: Vec<u8>,
    pub(super) boots: u32,
    pub(super) uptime_seconds: u32,
}

/// A user's keys for one particular engine (RFC 3414 section 2.6).
pub(super) struct UsmKeys {
    protocol: SnmpAuth,
    auth: hmac::Key,
    privacy: Zeroizing<[u8; AES_KEY_LEN]>,
}

impl UsmKeys {
    pub(super) fn new(
        protocol: SnmpAuth,
        auth_password: &[u8],
        priv_password: &[u8],
        engine_id: &[u8],
    ) -> Self {
        let mut privacy = Zeroizing::new([0; AES_KEY_LEN]);
        copy_prefix(&mut *privacy, &derive_localized_key(protocol, priv_password, engine_id));
        let auth = hmac::Key::new(
            hmac_algorithm(protocol),
            &derive_localized_key(protocol, auth_password, engine_id),
        );
        Self { protocol, auth, privacy }
    }

    /// Builds the initialisation vector for AES from the engine's clock and the salt (RFC 3826 section
    /// 3.1.2.1).
    fn iv(engine: &SnmpEngine, salt: &[u8; SALT_LEN]) -> [u8; AES_KEY_LEN] {
        let mut iv = [0; AES_KEY_LEN];
        copy_prefix(
            &mut iv,
            &[&engine.boots.to_be_bytes()[..], &engine.uptime_seconds.to_be_bytes(), salt].concat(),
        );
        iv
    }

    fn sign(&self, message: &[u8]) -> Vec<u8> {
        let mac = hmac::sign(&self.auth, message);
        mac.as_ref().iter().take(signature_len(self.protocol)).copied().collect()
    }
}

/// The user and the engine that a signed message must specify, and the keys with which it is verified.
#[derive(Clone, Copy)]
pub(super) struct UsmCredentials<'a> {
    pub(super) user: &'a str,
    pub(super) keys: &'a UsmKeys,
    pub(super) engine_id: &'a [u8],
}

/// Copies as many bytes from `source` as fit into `destination`.
fn copy_prefix(destination: &mut [u8], source: &[u8]) {
    for (destination_byte, source_byte) in destination.iter_mut().zip(source) {
        *destination_byte = *source_byte;
    }
}

/// Derives the key for one engine from a password (RFC 3414 section A.2.2).
fn derive_localized_key(protocol: SnmpAuth, password: &[u8], engine_id: &[u8]) -> Zeroizing<Vec<u8>> {
    let mut stretched = digest::Context::new(digest_algorithm(protocol));
    // For speed, hash the repeated password in chunks of 64 repetitions. Only the last chunk is truncated.
    let chunk: Zeroizing<Vec<u8>> =
        Zeroizing::new(password.iter().copied().cycle().take(password.len().max(1) * 64).collect());
    let mut remaining = if chunk.is_empty() { 0 } else { STRETCHED_PASSWORD_LEN };
    while remaining > 0 {
        let part = chunk.get(..remaining).unwrap_or(&chunk);
        stretched.update(part);
        remaining -= part.len();
    }
    let stretched = stretched.finish();
    let mut localized = digest::Context::new(digest_algorithm(protocol));
    for part in [stretched.as_ref(), engine_id, stretched.as_ref()] {
        localized.update(part);
    }
    Zeroizing::new(localized.finish().as_ref().to_vec())
}

/// Encodes the unsigned request that makes a switch report its engine's id and clock (RFC 3414 section 4).
pub(super) fn discovery_request(message_id: i64) -> Vec<u8> {
    let unknown_engine = SnmpEngine { id: Vec::new(), boots: 0, uptime_seconds: 0 };
    let pdu = Pdu {
        kind: PduKind::Get,
        request_id: message_id,
        error_status: 0,
        error_index: 0,
        bindings: Vec::new(),
    };
    let scoped_pdu = ber::encode_sequence(
        ber::SEQUENCE,
        &[ber::encode_octets(&[]), ber::encode_octets(&[]), pdu.encode()],
    );
    encode_message(message_id, FLAG_REPORTABLE, &unknown_engine, b"", &[], &[], scoped_pdu)
}

/// Encodes `pdu` as a message from `user`, encrypted and signed.
pub(super) fn seal(
    user: &str,
    keys: &UsmKeys,
    engine: &SnmpEngine,
    salt: [u8; SALT_LEN],
    message_id: i64,
    pdu: &Pdu,
) -> Vec<u8> {
    let mut scoped_pdu = ber::encode_sequence(
        ber::SEQUENCE,
        &[ber::encode_octets(&engine.id), ber::encode_octets(&[]), pdu.encode()],
    );
    let iv = UsmKeys::iv(engine, &salt);
    cfb_mode::Encryptor::<aes::Aes128>::new(&(*keys.privacy).into(), &iv.into()).encrypt(&mut scoped_pdu);
    let flags = FLAG_AUTH | FLAG_PRIV | FLAG_REPORTABLE;
    let placeholder = vec![0; signature_len(keys.protocol)];
    let encrypted_pdu = ber::encode_octets(&scoped_pdu);
    let mut message =
        encode_message(message_id, flags, engine, user.as_bytes(), &placeholder, &salt, encrypted_pdu);
    // The signature is computed over the message with the signature field set to zeros (RFC 3414 section
    // 6.3.1). Parsing the message is the simplest way to locate that field.
    if let Ok(range) = Header::read(&message).map(|header| header.signature_range) {
        let signature = keys.sign(&message);
        copy_prefix(message.get_mut(range).unwrap_or_default(), &signature);
    }
    message
}

fn encode_message(
    id: i64,
    flags: u8,
    engine: &SnmpEngine,
    user: &[u8],
    signature: &[u8],
    salt: &[u8],
    data: Vec<u8>,
) -> Vec<u8> {
    let max_message_size = i64::try_from(MAX_RESPONSE_LEN).unwrap_or(i64::MAX);
    let global = [
        ber::encode_integer(id),
        ber::encode_integer(max_message_size),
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
            ber::encode_octets(signature),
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

/// The fields of an SNMPv3 message that precede the PDU (RFC 3412 section 6, RFC 3414 section 2.4).
struct Header<'a> {
    id: i64,
    flags: u8,
    engine: SnmpEngine,
    user: &'a [u8],
    /// The position of the signature in the message.
    signature_range: Range<usize>,
    salt: &'a [u8],
    /// The rest of the message, which holds the PDU in plain or encrypted form.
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
        let _max_message_size = global.read_integer()?;
        let &[flags] = global.read_octets()? else {
            return Err("the security flags of the switch's SNMPv3 answer are not valid");
        };
        if global.read_integer()? != SECURITY_MODEL {
            return Err("the switch's SNMPv3 answer does not use the user-based security model (USM)");
        }
        let mut security = data.read_tagged(ber::OCTET_STRING)?.read_tagged(ber::SEQUENCE)?;
        let engine_id = security.read_octets()?;
        if engine_id.len() > MAX_ENGINE_ID_LEN {
            return Err("the SNMPv3 engine ID of the switch is not valid");
        }
        let mut read_clock_field = || {
            u32::try_from(security.read_integer()?)
                .map_err(|_| "the SNMPv3 engine time of the switch is not valid")
        };
        let boots = read_clock_field()?;
        let uptime_seconds = read_clock_field()?;
        let engine = SnmpEngine { id: engine_id.to_vec(), boots, uptime_seconds };
        let user = security.read_octets()?;
        let signature_range = security.read_tagged(ber::OCTET_STRING)?.unread_range();
        let salt = security.read_octets()?;
        Ok(Self { id, flags, engine, user, signature_range, salt, data })
    }

    /// Checks that `message`, from which this header was read, is signed with `credentials`.
    fn verify_signature(&self, message: &[u8], credentials: UsmCredentials<'_>) -> Result<(), BerError> {
        if self.user != credentials.user.as_bytes() || self.engine.id != credentials.engine_id {
            return Err("the switch's SNMPv3 answer is for another user or engine");
        }
        let received = message.get(self.signature_range.clone()).unwrap_or_default();
        let mut unsigned = message.to_vec();
        unsigned.get_mut(self.signature_range.clone()).unwrap_or_default().fill(0);
        let expected = credentials.keys.sign(&unsigned);
        if !bool::from(expected.as_slice().ct_eq(received)) {
            return Err("the signature of the switch's SNMPv3 answer is wrong");
        }
        Ok(())
    }

    fn decrypt_data(&mut self, keys: &UsmKeys) -> Result<Vec<u8>, BerError> {
        let salt = self
            .salt
            .try_into()
            .map_err(|_| "the encryption salt in the switch's SNMPv3 answer is not valid")?;
        let mut data = self.data.read_octets()?.to_vec();
        let iv = UsmKeys::iv(&self.engine, salt);
        cfb_mode::Decryptor::<aes::Aes128>::new(&(*keys.privacy).into(), &iv.into()).decrypt(&mut data);
        Ok(data)
    }
}

/// A decoded SNMPv3 message from the switch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum UsmMessage {
    /// A response that was signed and encrypted with the user's keys.
    Response { message_id: i64, pdu: Pdu },
    /// A report that the engine has rejected the request.
    Report { message_id: i64, kind: UsmReportKind, engine: SnmpEngine, is_signed: bool },
}

/// The reason for a report (RFC 3414 section 3.2).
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

/// Verifies, decrypts and decodes a message. Without `credentials`, only an unsigned report is accepted.
pub(super) fn unseal(bytes: &[u8], credentials: Option<UsmCredentials<'_>>) -> Result<UsmMessage, BerError> {
    let mut header = Header::read(bytes)?;
    let is_signed = header.flags & FLAG_AUTH != 0;
    let is_encrypted = is_signed && header.flags & FLAG_PRIV != 0;
    let mut plaintext = Vec::new();
    if is_signed {
        let credentials =
            credentials.ok_or("the switch's SNMPv3 answer is signed, although the request was not")?;
        header.verify_signature(bytes, credentials)?;
        if is_encrypted {
            plaintext = header.decrypt_data(credentials.keys)?;
        }
    }
    let mut data = if is_encrypted { BerReader::new(&plaintext) } else { header.data };
    let mut scoped_pdu = data.read_tagged(ber::SEQUENCE)?;
    let _context_engine_id = scoped_pdu.read_octets()?;
    let _context_name = scoped_pdu.read_octets()?;
    let pdu = Pdu::decode(&mut scoped_pdu)?;
    let message_id = header.id;
    match pdu.kind {
        PduKind::Response if is_encrypted => Ok(UsmMessage::Response { message_id, pdu }),
        PduKind::Report => {
            Ok(UsmMessage::Report { message_id, kind: report_kind(&pdu), engine: header.engine, is_signed })
        }
        PduKind::Response | PduKind::Get | PduKind::GetBulk | PduKind::Set => {
            Err("the switch's SNMPv3 answer is not signed, or not encrypted")
        }
    }
}

/// Determines the reason for a report from the error counter that the report contains.
fn report_kind(pdu: &Pdu) -> UsmReportKind {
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

    /// The value for SHA-1 is from RFC 3414 section A.3.2. The value for SHA-256 was computed from the same
    /// input with Python's `hashlib`.
    #[test]
    fn derived_keys_match_the_reference_values() {
        let key = derive_localized_key(SnmpAuth::Sha1, b"maplesyrup", &ENGINE_ID);
        assert_eq!(hex::encode(&key), "6695febc9288e36282235fc7151f128497b38f3f");
        let key = derive_localized_key(SnmpAuth::Sha256, b"maplesyrup", &ENGINE_ID);
        assert_eq!(hex::encode(&key), "8982e0e549e866db361a6b625d84cccc11162d453ee8ce3a6445c2d6776f0f8b");
    }

    fn engine() -> SnmpEngine {
        SnmpEngine { id: ENGINE_ID.to_vec(), boots: 3, uptime_seconds: 77 }
    }

    fn credentials<'a>(user: &'a str, keys: &'a UsmKeys, engine_id: &'a [u8]) -> UsmCredentials<'a> {
        UsmCredentials { user, keys, engine_id }
    }

    fn example_pdu(kind: PduKind) -> Pdu {
        let bindings = vec![(vec![1, 3, 6, 1, 6, 3, 15, 1, 1, 2, 0], SnmpValue::Integer(1))];
        Pdu { kind, request_id: 9, error_status: 0, error_index: 0, bindings }
    }

    #[test]
    fn unsealing_rejects_modified_messages_and_wrong_credentials() {
        for protocol in [SnmpAuth::Sha1, SnmpAuth::Sha256] {
            let keys = UsmKeys::new(protocol, b"maplesyrup", b"syrupmaple", &ENGINE_ID);
            let pdu = example_pdu(PduKind::Response);
            let bytes = seal("b", &keys, &engine(), [7; 8], 5, &pdu);
            let decoded = unseal(&bytes, Some(credentials("b", &keys, &ENGINE_ID)));
            assert_eq!(decoded, Ok(UsmMessage::Response { message_id: 5, pdu }));
            assert!(unseal(&bytes, Some(credentials("c", &keys, &ENGINE_ID))).is_err());
            assert!(unseal(&bytes, Some(credentials("b", &keys, &[1; 12]))).is_err());
            assert!(unseal(&bytes, None).is_err());
            let wrong_keys = UsmKeys::new(protocol, b"maplesyrup2", b"syrupmaple", &ENGINE_ID);
            assert_eq!(
                unseal(&bytes, Some(credentials("b", &wrong_keys, &ENGINE_ID))),
                Err("the signature of the switch's SNMPv3 answer is wrong")
            );
            for index in 0..bytes.len() {
                let mut changed = bytes.clone();
                changed[index] ^= 1;
                assert!(unseal(&changed, Some(credentials("b", &keys, &ENGINE_ID))).is_err(), "byte {index}");
                assert!(
                    unseal(&bytes[..index], Some(credentials("b", &keys, &ENGINE_ID))).is_err(),
                    "truncated to {index} bytes"
                );
            }
        }
    }

    /// SAFE-4: only the user's keys prove that a response comes from the switch.
    #[test]
    fn a_response_without_signature_and_encryption_is_rejected() {
        let keys = UsmKeys::new(SnmpAuth::Sha1, b"maplesyrup", b"syrupmaple", &ENGINE_ID);
        let plain = |kind, flags| {
            let scoped_pdu = ber::encode_sequence(
                ber::SEQUENCE,
                &[ber::encode_octets(&[]), ber::encode_octets(&[]), example_pdu(kind).encode()],
            );
            encode_message(5, flags, &engine(), b"b", &[], &[], scoped_pdu)
        };
        let login = Some(credentials("b", &keys, &ENGINE_ID[..]));
        assert_eq!(
            unseal(&plain(PduKind::Response, 0), login),
            Err("the switch's SNMPv3 answer is not signed, or not encrypted")
        );
        assert_eq!(
            unseal(&plain(PduKind::Response, FLAG_PRIV), login),
            Err("the switch's SNMPv3 answer is not signed, or not encrypted")
        );
        assert_eq!(
            unseal(&plain(PduKind::Response, FLAG_AUTH), login),
            Err("the signature of the switch's SNMPv3 answer is wrong")
        );
        let kind = UsmReportKind::NotInTimeWindow;
        let report = UsmMessage::Report { message_id: 5, kind, engine: engine(), is_signed: false };
        assert_eq!(unseal(&plain(PduKind::Report, 0), login), Ok(report.clone()));
        assert_eq!(unseal(&plain(PduKind::Report, 0), None), Ok(report));
    }
}
