//! The word of a host that it has left, on its way through the witness's broker (PROTOCOL, "Sites", rule 11). It is sealed with the cluster
//! key, so neither the broker nor the witness can forge it.

use palisade_proto::seal::{Keyring, KeyringError, MessageKind, MessageSender, Opener, Sealer};
use palisade_proto::wire::{HEADER_LEN, TAG_LEN};
use palisade_proto::{Incarnation, Seq};
use rumqttc::{AsyncClient, Publish, QoS};

/// Lives whose keys are kept. The word is rare, and a key is quickly derived again.
const LIVES: usize = 2;

/// After so many connections in a row without an echo, the next one is left to the witness alone. Some brokers close the connection of a
/// client that uses a forbidden topic.
const TESTS_MAX: u8 = 3;

/// Both directions of the word.
pub(super) struct LeaveRelay {
    /// The topics of all hosts, without the id at their end.
    topics: String,
    me: Incarnation,
    sealer: Sealer,
    opener: Opener<LIVES>,
    /// Whether the broker has passed on the empty message that this host published when it connected.
    has_echoed: bool,
    /// Connections that were tested since the last echo.
    tests: u8,
}

impl LeaveRelay {
    pub(super) fn new(cluster: &str, me: Incarnation, keyring: Keyring) -> Result<Self, KeyringError> {
        Ok(Self {
            topics: format!("palisade/{cluster}/witness/left/"),
            me,
            sealer: Sealer::new(&keyring, MessageKind::LeaveNotice, MessageSender::Host(me.host), me.id)?,
            opener: Opener::new(keyring, MessageKind::LeaveNotice),
            has_echoed: false,
            tests: 0,
        })
    }

    /// Subscribes, and tests the broker's access list: a broker may drop what it does not allow without an error.
    pub(super) fn on_connected(&mut self, client: &AsyncClient) {
        let failed = if std::mem::take(&mut self.has_echoed) { 0 } else { self.tests };
        self.tests = if failed < TESTS_MAX { failed + 1 } else { 0 };
        if self.tests == 0 {
            return;
        }
        // If either fails, the echo is missing.
        drop(client.try_subscribe(format!("{}+", self.topics), QoS::AtMostOnce));
        self.publish(Vec::new(), client);
    }

    pub(super) fn has_received_test_echo(&self) -> bool {
        self.has_echoed
    }

    /// Whether it was handed to the session.
    pub(super) fn announce(&mut self, seq: Seq, client: &AsyncClient) -> bool {
        let mut datagram = [0; HEADER_LEN + TAG_LEN];
        self.sealer.seal(seq, &[], &mut datagram).is_ok() && self.publish(datagram.to_vec(), client)
    }

    fn publish(&self, payload: Vec<u8>, client: &AsyncClient) -> bool {
        client
            .try_publish(format!("{}{}", self.topics, self.me.host), QoS::AtMostOnce, false, payload)
            .is_ok()
    }

    pub(super) fn matches_topic(&self, publish: &Publish) -> bool {
        publish.topic.starts_with(&self.topics)
    }

    /// SAFE-7, SAFE-11: the life that has sealed this word, whatever the topic says. `Ok(None)`: a host has only tested the broker.
    pub(super) fn receive(&mut self, publish: &Publish) -> Result<Option<Incarnation>, NotSealed> {
        if publish.payload.is_empty() {
            self.has_echoed |= publish.topic.strip_prefix(&self.topics) == Some(&self.me.host.to_string());
            return Ok(None);
        }
        let mut tag = [0; TAG_LEN];
        let opened = self.opener.open(&publish.payload, &mut tag).map_err(|_| NotSealed)?;
        match opened.sender {
            MessageSender::Host(host) if !publish.retain => {
                Ok(Some(Incarnation { host, id: opened.incarnation }))
            }
            MessageSender::Host(_) | MessageSender::Witness => Err(NotSealed),
        }
    }
}

/// No host has published this message as its word.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NotSealed;

#[cfg(test)]
mod tests {
    use palisade_proto::HostId;
    use palisade_proto::seal::RootKey;

    use super::*;

    #[test]
    fn safe_7_only_the_sealed_word_of_a_life_says_that_it_has_left() {
        let ring = |key| Keyring::new("t", [(1, RootKey::new([key; 32]))]).unwrap();
        let life = |id| Incarnation::new(HostId::new(id).unwrap(), [id; 8]);
        let mut relay = LeaveRelay::new("t", life(0), ring(1)).unwrap();
        let word = |key, kind| {
            let mut datagram = vec![0; HEADER_LEN + TAG_LEN];
            let mut sealer =
                Sealer::new(&ring(key), kind, MessageSender::Host(life(2).host), life(2).id).unwrap();
            sealer.seal(7, &[], &mut datagram).unwrap();
            Publish::new("palisade/t/witness/left/1", QoS::AtMostOnce, datagram)
        };
        let good = word(1, MessageKind::LeaveNotice);
        let golden = "0104010202020202020202020700000000000000b196fa15178205f9c20373843a6cb69b";
        assert_eq!(hex::encode(&good.payload), golden);
        assert_eq!(relay.receive(&good), Ok(Some(life(2))), "the seal names the life, not the topic");
        let mut other_life = good.payload.to_vec();
        other_life[4] ^= 1;
        for (bad, what) in [
            (word(2, MessageKind::LeaveNotice), "another key, such as the witness's"),
            (word(1, MessageKind::Heartbeat), "another kind of message"),
            (Publish { retain: true, ..good.clone() }, "retained"),
            (Publish { payload: other_life.into(), ..good.clone() }, "changed"),
            (Publish { payload: vec![1; 900].into(), ..good }, "too long"),
        ] {
            assert_eq!(relay.receive(&bad), Err(NotSealed), "{what}");
        }
    }
}
