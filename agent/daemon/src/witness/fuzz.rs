//! Whatever is published on the topic of answers.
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

/// Messages of one run: more than may wait.
const ANSWERS: usize = 2 * QUEUED_ANSWERS_MAX;
const TOPIC: &str = "palisade/t/witness/answer/1";

fn ring(key: u8) -> Keyring {
    Keyring::new("t", [(1, RootKey::new([key; 32]))]).unwrap()
}

/// SAFE-7 and SAFE-11: only what the witness sealed, and what no broker kept, is an answer; it says what was sealed and no more;
/// what finds no room is dropped and nothing waits.
///
/// # Panics
/// If not.
pub fn witness_answer(bytes: &[u8]) {
    let me = Incarnation::new(HostId::new(1).unwrap(), [1; 8]);
    let (answers, mut heard) = mpsc::channel(QUEUED_ANSWERS_MAX);
    let mut talk = WitnessClient {
        request_topic: String::new(),
        answer_topic: TOPIC.to_owned(),
        sealer: Sealer::new(&ring(3), MessageKind::WitnessRequest, MessageSender::Host(me.host), me.id)
            .unwrap(),
        opener: Opener::new(ring(3), MessageKind::WitnessAnswer),
        pending_requests: (0..UNANSWERED_REQUESTS_MAX as u64).map(|seq| (seq, Instant::now())).collect(),
        leave_relay: None,
        connection_state: Arc::default(),
        answers,
        counters: Arc::default(),
    };
    let mut bytes = FuzzInput::new(bytes);
    if bytes.read_u8().is_multiple_of(4) {
        assert!(
            talk.unseal_answer(bytes.rest()).is_none(),
            "an answer of the witness was accepted without a valid key"
        );
        talk.on_message(Publish::new(TOPIC, QoS::AtMostOnce, bytes.rest()));
        return assert!(heard.try_recv().is_err() && talk.pending_requests.len() == UNANSWERED_REQUESTS_MAX);
    }
    let mut expected = Vec::new();
    for _ in 0..ANSWERS {
        if bytes.is_empty() {
            break;
        }
        answer(&mut talk, &mut bytes, &mut expected);
        assert!(
            talk.pending_requests.len() <= UNANSWERED_REQUESTS_MAX
                && talk.opener.cached_key_count() <= CACHED_INCARNATIONS
        );
    }
    drop(talk);
    let mut came = Vec::new();
    while let Ok(EngineInput::WitnessAnswer(answer)) = heard.try_recv() {
        came.push(answer);
    }
    expected.truncate(QUEUED_ANSWERS_MAX);
    assert_eq!(came, expected);
}

fn answer(talk: &mut WitnessClient, bytes: &mut FuzzInput<'_>, expected: &mut Vec<WitnessAnswer>) {
    let (kind, start, seq) =
        (bytes.read_u8(), IncarnationId([bytes.read_u8() % 4; 8]), u64::from(bytes.read_u8()));
    let message = if kind & 0x10 == 0 {
        // The host, its life, the ask's seq, the verdict: as the encoder writes them.
        let mut text = vec![wire::BASE_VERSION, bytes.read_u8() % 40];
        text.extend([1; 8]);
        text.extend([bytes.read_u8() & 0x7f, bytes.read_u8() % 10]);
        text
    } else {
        bytes.read_chunk().to_vec()
    };
    let (said, sender, key) = match kind & 0x0f {
        0 => (MessageKind::WitnessRequest, MessageSender::Host(HostId::new(1).unwrap()), 3),
        1 => (MessageKind::WitnessAnswer, MessageSender::Witness, 4),
        // Sealed by a host under the key of an answer: a host holds that key, too.
        2 => (MessageKind::WitnessAnswer, MessageSender::Host(HostId::new(2).unwrap()), 3),
        _ => (MessageKind::WitnessAnswer, MessageSender::Witness, 3),
    };
    let mut sealed = [0; MAX_DATAGRAM];
    let mut sealer = Sealer::new(&ring(key), said, sender, start).unwrap();
    let Ok(len) = sealer.seal(seq, &message, &mut sealed) else { return };
    let mut sealed = sealed[..len].to_vec();
    let damage = bytes.read_u8();
    if damage >= 0xe0 {
        sealed[usize::from(bytes.read_u16()) % len] ^= 1 << (damage & 7);
    }
    let mut publish = Publish::new(TOPIC, QoS::AtMostOnce, sealed);
    publish.retain = damage & 0x0f == 7;
    let sound = (said, sender, key) == (MessageKind::WitnessAnswer, MessageSender::Witness, 3)
        && damage < 0xe0
        && !publish.retain;
    if sound && let Ok(answer) = wire::decode_answer(start.0, seq, &message) {
        expected.push(answer);
    }
    talk.on_message(publish);
}
