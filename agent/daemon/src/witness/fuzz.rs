//! A fuzz target for the MQTT messages that a host receives as answers from the *witness*, the cluster's
//! tie-breaker. Valid answers are queued for the *engine*, the agent's decision logic.
//!
//! Tags such as SAFE-7 refer to the safety rules in `agent/ARCHITECTURE.md`.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "a fuzz test panics when a check fails"
)]

use palisade_proto::fuzz::FuzzInput;
use palisade_proto::seal::RootKey;
use palisade_proto::{HostId, IncarnationId};

use super::*;

/// The maximum number of messages in one run, which is enough to overflow the queue to the engine.
const MAX_MESSAGES: usize = 2 * MAX_QUEUED_ANSWERS;
const TOPIC: &str = "palisade/t/witness/answer/1";
/// The key shared with the witness consists of this byte, repeated.
const WITNESS_KEY: u8 = 3;
const WRONG_KEY: u8 = 4;

fn keyring(key: u8) -> Keyring {
    Keyring::new("t", [(1, RootKey::new([key; 32]))]).unwrap()
}

/// SAFE-7 and SAFE-11: checks that the engine receives exactly the answers that the witness has encrypted and
/// that were not retained by the broker. Answers that do not fit into the queue must be dropped without
/// blocking.
///
/// # Panics
/// Panics if a check fails.
pub fn witness_answer(bytes: &[u8]) {
    let me = Incarnation::new(HostId::new(1).unwrap(), [1; 8]);
    let (answers, mut engine_inputs) = mpsc::channel(MAX_QUEUED_ANSWERS);
    let mut client = WitnessClient {
        request_topic: String::new(),
        answer_topic: TOPIC.to_owned(),
        sealer: Sealer::new(
            &keyring(WITNESS_KEY),
            MessageKind::WitnessRequest,
            MessageSender::Host(me.host),
            me.id,
        )
        .unwrap(),
        opener: Opener::new(keyring(WITNESS_KEY), MessageKind::WitnessAnswer),
        pending_requests: (0..MAX_UNANSWERED_REQUESTS as u64).map(|seq| (seq, Instant::now())).collect(),
        leave_relay: None,
        connection_state: Arc::default(),
        answers,
        counters: Arc::default(),
    };
    let mut input = FuzzInput::new(bytes);
    // A quarter of the runs deliver the raw input as one message.
    if input.read_u8().is_multiple_of(4) {
        assert!(
            client.unseal_answer(input.rest()).is_none(),
            "an answer of the witness was accepted without a valid key"
        );
        client.on_message(Publish::new(TOPIC, QoS::AtMostOnce, input.rest()));
        assert!(
            engine_inputs.try_recv().is_err() && client.pending_requests.len() == MAX_UNANSWERED_REQUESTS
        );
        return;
    }
    let mut expected = Vec::new();
    for _ in 0..MAX_MESSAGES {
        if input.is_empty() {
            break;
        }
        deliver_message(&mut client, &mut input, &mut expected);
        assert!(
            client.pending_requests.len() <= MAX_UNANSWERED_REQUESTS
                && client.opener.cached_key_count() <= CACHED_SESSION_KEYS
        );
    }
    drop(client);
    let mut received = Vec::new();
    while let Ok(EngineInput::WitnessAnswer(answer)) = engine_inputs.try_recv() {
        received.push(answer);
    }
    expected.truncate(MAX_QUEUED_ANSWERS);
    assert_eq!(received, expected);
}

/// Builds one message from the fuzzer's input and delivers it. If it is a valid answer, adds it to
/// `expected`.
fn deliver_message(client: &mut WitnessClient, input: &mut FuzzInput<'_>, expected: &mut Vec<WitnessAnswer>) {
    // Bit 4 selects the content of the message, and the low four bits select how it is encrypted.
    let selector = input.read_u8();
    let witness_start_id = IncarnationId([input.read_u8() % 4; 8]);
    let seq = u64::from(input.read_u8());
    let is_well_formed = selector & 0x10 == 0;
    let message = if is_well_formed {
        // The wire format of an answer: version, host id, incarnation id, request number and verdict.
        let mut text = vec![wire::BASE_VERSION, input.read_u8() % 40];
        text.extend([1; 8]);
        text.extend([input.read_u8() & 0x7f, input.read_u8() % 10]);
        text
    } else {
        input.read_chunk().to_vec()
    };
    let (kind, sender, key) = match selector & 0x0f {
        0 => (MessageKind::WitnessRequest, MessageSender::Host(HostId::new(1).unwrap()), WITNESS_KEY),
        1 => (MessageKind::WitnessAnswer, MessageSender::Witness, WRONG_KEY),
        // Hosts have the same key as the witness, so another host could encrypt an answer.
        2 => (MessageKind::WitnessAnswer, MessageSender::Host(HostId::new(2).unwrap()), WITNESS_KEY),
        _ => (MessageKind::WitnessAnswer, MessageSender::Witness, WITNESS_KEY),
    };
    let mut sealed = [0; MAX_DATAGRAM];
    let mut sealer = Sealer::new(&keyring(key), kind, sender, witness_start_id).unwrap();
    let Ok(len) = sealer.seal(seq, &message, &mut sealed) else { return };
    let mut sealed = sealed[..len].to_vec();
    // This byte flips a bit in one of eight messages, and sets the retain flag in one of sixteen.
    let damage = input.read_u8();
    let is_corrupted = damage >= 0xe0;
    if is_corrupted {
        sealed[usize::from(input.read_u16()) % len] ^= 1 << (damage & 7);
    }
    let mut publish = Publish::new(TOPIC, QoS::AtMostOnce, sealed);
    publish.retain = damage & 0x0f == 7;
    let is_valid = (kind, sender, key) == (MessageKind::WitnessAnswer, MessageSender::Witness, WITNESS_KEY)
        && !is_corrupted
        && !publish.retain;
    if is_valid && let Ok(answer) = wire::decode_answer(witness_start_id.0, seq, &message) {
        expected.push(answer);
    }
    client.on_message(publish);
}
