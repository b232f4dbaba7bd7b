//! Tests *sealing*, the authenticated encryption of datagrams.
//!
//! A datagram must open only with the key, cluster name, message kind and header that it was sealed with. The
//! header contains the sender, its *incarnation* (a random id that changes when the sender reboots or
//! rejoins) and a sequence number, which serves as the nonce.
//!
//! The prefix `safe_N` in a test's name refers to a safety rule in `agent/ARCHITECTURE.md`. Rule 6 keeps
//! secrets out of logs, and rule 7 says that forged or replayed messages have no effect.
#![cfg(feature = "seal")]

use palisade_proto::seal::{
    Keyring, KeyringError, MessageKind, MessageSender, OpenError, Opener, RootKey, RootKeyError, SealError,
    Sealer,
};
use palisade_proto::wire::{HEADER_LEN, MAX_DATAGRAM, MAX_MESSAGE, TAG_LEN};
use palisade_proto::{HostId, IncarnationId};
use proptest::prelude::*;

const MESSAGE: &[u8] = b"\x01a message";

// Byte offsets in the header of a datagram.
const VERSION_OFFSET: usize = 0;
const KIND_OFFSET: usize = 1;
const KEY_ID_OFFSET: usize = 2;
const SENDER_OFFSET: usize = 3;
const INCARNATION_OFFSET: usize = 4;

fn root_key(byte: u8) -> RootKey {
    RootKey::new([byte; 32])
}

fn keyring(cluster: &str, key_ids: &[u8]) -> Keyring {
    Keyring::new(cluster, key_ids.iter().map(|id| (*id, root_key(*id)))).unwrap()
}

fn host(id: u8) -> MessageSender {
    MessageSender::Host(HostId::new(id).unwrap())
}

fn incarnation_id(byte: u8) -> IncarnationId {
    IncarnationId([byte; 8])
}

fn seal(keyring: Keyring, kind: MessageKind, sender: MessageSender, seq: u64) -> Vec<u8> {
    let mut out = [0; MAX_DATAGRAM];
    let len =
        Sealer::new(&keyring, kind, sender, incarnation_id(7)).unwrap().seal(seq, MESSAGE, &mut out).unwrap();
    out[..len].to_vec()
}

/// Returns the sender, its incarnation, the sequence number and the plaintext.
fn open(
    keyring: Keyring,
    kind: MessageKind,
    datagram: &[u8],
) -> Result<(MessageSender, IncarnationId, u64, Vec<u8>), OpenError> {
    let mut out = [0; MAX_DATAGRAM];
    let opened = Opener::<4>::new(keyring, kind).open(datagram, &mut out)?;
    assert_eq!(opened.kind, kind);
    Ok((opened.sender, opened.incarnation, opened.seq, opened.message.to_vec()))
}

#[test]
fn a_sealed_message_opens_with_its_header_and_plaintext() {
    for (kind, sender) in [
        (MessageKind::Heartbeat, host(3)),
        (MessageKind::WitnessRequest, host(31)),
        (MessageKind::WitnessAnswer, MessageSender::Witness),
    ] {
        let datagram = seal(keyring("edge-a", &[1]), kind, sender, 42);
        assert_eq!(datagram.len(), HEADER_LEN + MESSAGE.len() + TAG_LEN);
        assert_eq!(
            open(keyring("edge-a", &[1]), kind, &datagram),
            Ok((sender, incarnation_id(7), 42, MESSAGE.to_vec()))
        );
    }
}

#[test]
fn safe_7_the_cluster_name_the_key_and_the_kind_must_all_match() {
    let datagram = seal(keyring("edge-a", &[1]), MessageKind::WitnessRequest, host(3), 42);
    assert_eq!(
        open(keyring("edge-b", &[1]), MessageKind::WitnessRequest, &datagram),
        Err(OpenError::AuthenticationFailed)
    );
    assert_eq!(
        open(keyring("edge-a", &[2]), MessageKind::WitnessRequest, &datagram),
        Err(OpenError::UnknownKey(1))
    );
    let wrong_key = Keyring::new("edge-a", [(1, root_key(9))]).unwrap();
    assert_eq!(open(wrong_key, MessageKind::WitnessRequest, &datagram), Err(OpenError::AuthenticationFailed));
    assert_eq!(
        open(keyring("edge-a", &[1]), MessageKind::Heartbeat, &datagram),
        Err(OpenError::UnexpectedKind(MessageKind::WitnessRequest))
    );

    let mut relabelled = datagram;
    relabelled[KIND_OFFSET] = 1; // The code of a heartbeat.
    assert_eq!(
        open(keyring("edge-a", &[1]), MessageKind::Heartbeat, &relabelled),
        Err(OpenError::AuthenticationFailed)
    );
}

#[test]
fn safe_7_every_changed_bit_is_noticed() {
    let original = seal(keyring("edge-a", &[1]), MessageKind::Heartbeat, host(3), 42);
    let mut opener = Opener::<4>::new(keyring("edge-a", &[1]), MessageKind::Heartbeat);
    let mut out = [0; MAX_DATAGRAM];
    for bit in 0..original.len() * 8 {
        let mut datagram = original.clone();
        datagram[bit / 8] ^= 1 << (bit % 8);
        let error = opener.open(&datagram, &mut out).unwrap_err();
        let is_expected = match bit / 8 {
            VERSION_OFFSET => matches!(error, OpenError::WrongVersion(_)),
            KIND_OFFSET => matches!(error, OpenError::UnknownKind(_) | OpenError::UnexpectedKind(_)),
            KEY_ID_OFFSET => matches!(error, OpenError::UnknownKey(_)),
            SENDER_OFFSET => matches!(error, OpenError::UnknownSender(_) | OpenError::AuthenticationFailed),
            _ => error == OpenError::AuthenticationFailed,
        };
        assert!(is_expected, "bit {bit}: {error}");
    }

    for len in 0..original.len() {
        let expected =
            if len < HEADER_LEN + TAG_LEN { OpenError::TooShort } else { OpenError::AuthenticationFailed };
        assert_eq!(opener.open(&original[..len], &mut out).unwrap_err(), expected);
    }
    assert!(opener.open(&original, &mut out).is_ok(), "the unmodified datagram should still open");
}

#[test]
fn a_sender_that_does_not_match_the_message_kind_is_rejected() {
    for (kind, sender) in [
        (MessageKind::WitnessAnswer, host(1)),
        (MessageKind::WitnessRequest, MessageSender::Witness),
        (MessageKind::Heartbeat, MessageSender::Witness),
    ] {
        let datagram = seal(keyring("edge-a", &[1]), kind, sender, 1);
        let sender_code = datagram[SENDER_OFFSET];
        assert_eq!(
            open(keyring("edge-a", &[1]), kind, &datagram),
            Err(OpenError::UnknownSender(sender_code))
        );
    }
}

#[test]
fn a_nonce_is_never_used_twice() {
    let mut sealer =
        Sealer::new(&keyring("edge-a", &[1]), MessageKind::Heartbeat, host(0), incarnation_id(1)).unwrap();
    let mut out = [0; MAX_DATAGRAM];
    assert!(sealer.seal(5, MESSAGE, &mut out).is_ok());
    for seq in [5, 4, 0] {
        assert_eq!(sealer.seal(seq, MESSAGE, &mut out), Err(SealError::SeqNotRising { seq, last: 5 }));
    }
    assert!(sealer.seal(6, MESSAGE, &mut out).is_ok());
}

#[test]
fn both_keys_are_accepted_during_a_key_rotation() {
    let with_old_key = seal(keyring("edge-a", &[1]), MessageKind::Heartbeat, host(0), 1);
    let with_new_key = seal(keyring("edge-a", &[2, 1]), MessageKind::Heartbeat, host(0), 2);
    assert_eq!(
        (with_old_key[KEY_ID_OFFSET], with_new_key[KEY_ID_OFFSET]),
        (1, 2),
        "the first key of the keyring is used for sealing"
    );
    for key_ids in [[1, 2], [2, 1]] {
        assert!(open(keyring("edge-a", &key_ids), MessageKind::Heartbeat, &with_old_key).is_ok());
        assert!(open(keyring("edge-a", &key_ids), MessageKind::Heartbeat, &with_new_key).is_ok());
    }
    assert_eq!(
        open(keyring("edge-a", &[2]), MessageKind::Heartbeat, &with_old_key),
        Err(OpenError::UnknownKey(1))
    );
}

#[test]
fn datagrams_still_open_when_there_are_more_senders_than_cached_keys() {
    let mut opener = Opener::<2>::new(keyring("edge-a", &[1]), MessageKind::Heartbeat);
    let mut out = [0; MAX_DATAGRAM];
    for seq in 0..3 {
        for id in 0..5 {
            let datagram = seal(keyring("edge-a", &[1]), MessageKind::Heartbeat, host(id), seq);
            assert_eq!(opener.open(&datagram, &mut out).map(|opened| opened.sender), Ok(host(id)));
        }
    }
    assert_eq!(opener.cached_key_count(), 2);
}

#[test]
fn safe_7_a_forged_incarnation_does_not_enter_the_key_cache() {
    let mut opener = Opener::<2>::new(keyring("edge-a", &[1]), MessageKind::Heartbeat);
    let mut out = [0; MAX_DATAGRAM];
    let original = seal(keyring("edge-a", &[1]), MessageKind::Heartbeat, host(0), 1);
    opener.open(&original, &mut out).unwrap();
    for forged_id_byte in 100..110 {
        let mut forged = original.clone();
        forged[INCARNATION_OFFSET] = forged_id_byte;
        assert_eq!(opener.open(&forged, &mut out).unwrap_err(), OpenError::AuthenticationFailed);
        assert_eq!(opener.cached_key_count(), 1);
    }
    opener.open(&original, &mut out).unwrap();
    assert_eq!(opener.cached_key_count(), 1, "an incarnation is cached only once");
}

#[test]
fn buffers_that_are_too_small_are_refused() {
    let mut sealer =
        Sealer::new(&keyring("edge-a", &[1]), MessageKind::Heartbeat, host(0), incarnation_id(1)).unwrap();
    assert_eq!(sealer.seal(1, &[0; MAX_MESSAGE + 1], &mut [0; MAX_DATAGRAM]), Err(SealError::TooLarge));
    let datagram = seal(keyring("edge-a", &[1]), MessageKind::Heartbeat, host(0), 1);
    let mut opener = Opener::<2>::new(keyring("edge-a", &[1]), MessageKind::Heartbeat);
    assert_eq!(opener.open(&datagram, &mut [0; 8]), Err(OpenError::TooLong));
}

#[test]
fn invalid_keyrings_are_rejected() {
    let keyring_error = |cluster: &str, key_ids: &[u8]| {
        Keyring::new(cluster, key_ids.iter().map(|id| (*id, root_key(*id)))).err()
    };
    assert_eq!(keyring_error("edge-a", &[]), Some(KeyringError::NoKey));
    assert_eq!(keyring_error("edge-a", &[1, 1]), Some(KeyringError::DuplicateKeyId(1)));
    assert_eq!(keyring_error("edge-a", &[1, 2, 3, 4, 5]), Some(KeyringError::TooManyKeys));
    assert_eq!(keyring_error("", &[1]), Some(KeyringError::BadClusterName));
    assert_eq!(keyring_error(&"x".repeat(33), &[1]), Some(KeyringError::BadClusterName));
}

#[test]
fn a_root_key_is_64_hexadecimal_digits_with_optional_white_space() {
    let digits = "0aF3".repeat(16);
    for file_template in ["{}", "{}\n", "{}\r\n\r\n", "\u{feff}{}\n", "\n{}  \n"] {
        assert!(RootKey::parse(file_template.replace("{}", &digits).as_bytes()).is_ok(), "{file_template:?}");
    }
    assert_eq!(RootKey::parse(&[b'7'; 64]), Ok(RootKey::new([0x77; 32])));
    assert_eq!(RootKey::parse(b"77\n"), Err(RootKeyError::WrongLength { got: 2 }));
    let not_hexadecimal = digits.replacen('3', "g", 1);
    assert_eq!(RootKey::parse(not_hexadecimal.as_bytes()), Err(RootKeyError::NotHexadecimal { position: 4 }));
}

#[test]
fn safe_6_debug_output_contains_no_key() {
    let keyring = keyring("edge-a", &[0x5a]);
    let sealer = Sealer::new(&keyring, MessageKind::WitnessRequest, host(0), incarnation_id(1)).unwrap();
    let debug_output = format!("{keyring:?} {sealer:?} {:?}", root_key(0x5a));
    assert!(!debug_output.contains("90, 90") && !debug_output.contains("5a5a"), "{debug_output}");
}

#[test]
fn each_open_error_has_its_own_counter_index() {
    let errors = [
        OpenError::TooShort,
        OpenError::TooLong,
        OpenError::WrongVersion(0),
        OpenError::UnknownKind(0),
        OpenError::UnexpectedKind(MessageKind::WitnessRequest),
        OpenError::UnknownSender(0),
        OpenError::UnknownKey(0),
        OpenError::AuthenticationFailed,
    ];
    assert_eq!(errors.map(OpenError::index).to_vec(), (0..OpenError::COUNT).collect::<Vec<_>>());
    assert_eq!(OpenError::AuthenticationFailed.reason(), "forged");
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn safe_7_random_datagrams_never_open(mut datagram in prop::collection::vec(any::<u8>(), 0..1500), has_valid_header: bool) {
        if has_valid_header {
            // The header starts with version 1, the code of a heartbeat, key 1 and host 3.
            for (byte, header_byte) in datagram.iter_mut().zip([1, 1, 1, 3]) {
                *byte = header_byte;
            }
        }
        prop_assert!(open(keyring("edge-a", &[1]), MessageKind::Heartbeat, &datagram).is_err());
    }
}
