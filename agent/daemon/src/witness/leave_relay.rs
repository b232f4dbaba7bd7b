//! Relays the announcement that a host has left the cluster through the MQTT broker of the *witness*, the
//! cluster's tie-breaker.
//!
//! When the link between two sites breaks, the hosts of the site that loses the quorum stop their workloads
//! and leave the cluster. If the other site learns of that through the broker, it can take over without
//! waiting for their watchdogs to expire. An announcement refers to one *incarnation*, that is, one
//! membership of a host, which never resumes once it has ended. The announcement is authenticated with the
//! cluster's key, so neither the broker nor the witness can forge it.
//!
//! A broker may silently drop messages on topics that its access list does not allow. To detect that, each
//! host publishes an empty test message when it connects, and checks that the message is echoed back.
//!
//! Tags such as SAFE-7 refer to the safety rules in `agent/ARCHITECTURE.md`.

use palisade_proto::seal::{Keyring, KeyringError, MessageKind, MessageSender, Opener, Sealer};
use palisade_proto::wire::{HEADER_LEN, TAG_LEN};
use palisade_proto::{Incarnation, Seq};
use rumqttc::{AsyncClient, Publish, QoS};

/// The number of senders whose session keys are cached. Announcements are rare, and deriving a key again is
/// cheap.
const CACHED_KEYS: usize = 2;

/// The number of consecutive connections without an echo after which the next connection does not use the
/// announcement topics. Some brokers disconnect a client that uses a forbidden topic. If every connection ran
/// the test, such a broker would cut this host off from the witness permanently.
const MAX_FAILED_TESTS: u8 = 3;

/// Sends this host's announcement, and authenticates those of other hosts.
pub(super) struct LeaveRelay {
    /// The common prefix of all hosts' topics, which end with the host's id.
    topic_prefix: String,
    me: Incarnation,
    sealer: Sealer,
    opener: Opener<CACHED_KEYS>,
    /// Whether the broker has echoed this host's test message on the current connection.
    has_received_echo: bool,
    /// The number of test messages, one per connection, that have been sent since the last echo. This is
    /// reset to zero when a connection skips the test.
    tests_since_echo: u8,
}

impl LeaveRelay {
    pub(super) fn new(cluster: &str, me: Incarnation, keyring: Keyring) -> Result<Self, KeyringError> {
        Ok(Self {
            topic_prefix: format!("palisade/{cluster}/witness/left/"),
            me,
            sealer: Sealer::new(&keyring, MessageKind::LeaveNotice, MessageSender::Host(me.host), me.id)?,
            opener: Opener::new(keyring, MessageKind::LeaveNotice),
            has_received_echo: false,
            tests_since_echo: 0,
        })
    }

    /// Subscribes to the announcements and publishes the test message, unless too many tests have failed.
    pub(super) fn on_connected(&mut self, client: &AsyncClient) {
        let failed_tests =
            if std::mem::take(&mut self.has_received_echo) { 0 } else { self.tests_since_echo };
        self.tests_since_echo = if failed_tests < MAX_FAILED_TESTS { failed_tests + 1 } else { 0 };
        if self.tests_since_echo == 0 {
            return;
        }
        // Errors can be ignored here, because they result in a missing echo.
        drop(client.try_subscribe(format!("{}+", self.topic_prefix), QoS::AtMostOnce));
        self.publish(Vec::new(), client);
    }

    pub(super) fn has_received_test_echo(&self) -> bool {
        self.has_received_echo
    }

    /// Announces that this host has left. Returns whether the message was queued for sending.
    pub(super) fn announce(&mut self, seq: Seq, client: &AsyncClient) -> bool {
        let mut datagram = [0; HEADER_LEN + TAG_LEN];
        self.sealer.seal(seq, &[], &mut datagram).is_ok() && self.publish(datagram.to_vec(), client)
    }

    fn publish(&self, payload: Vec<u8>, client: &AsyncClient) -> bool {
        client
            .try_publish(format!("{}{}", self.topic_prefix, self.me.host), QoS::AtMostOnce, false, payload)
            .is_ok()
    }

    pub(super) fn matches_topic(&self, publish: &Publish) -> bool {
        publish.topic.starts_with(&self.topic_prefix)
    }

    /// Authenticates a message, and returns the incarnation that has left, or `None` for a test message.
    ///
    /// SAFE-7, SAFE-11: the sender is taken from the authenticated content, never from the topic, and a
    /// retained message is rejected.
    pub(super) fn receive(&mut self, publish: &Publish) -> Result<Option<Incarnation>, InvalidAnnouncement> {
        if publish.payload.is_empty() {
            let is_own_test =
                publish.topic.strip_prefix(&self.topic_prefix) == Some(&self.me.host.to_string());
            self.has_received_echo |= is_own_test;
            return Ok(None);
        }
        let mut tag = [0; TAG_LEN];
        let opened = self.opener.open(&publish.payload, &mut tag).map_err(|_| InvalidAnnouncement)?;
        match opened.sender {
            MessageSender::Host(host) if !publish.retain => {
                Ok(Some(Incarnation { host, id: opened.incarnation }))
            }
            MessageSender::Host(_) | MessageSender::Witness => Err(InvalidAnnouncement),
        }
    }
}

/// The message is not an authentic announcement of a host, or was retained by the broker.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct InvalidAnnouncement;

#[cfg(test)]
mod tests {
    use palisade_proto::HostId;
    use palisade_proto::seal::RootKey;

    use super::*;

    #[test]
    fn safe_7_only_an_authentic_announcement_shows_that_a_host_has_left() {
        let keyring = |key| Keyring::new("t", [(1, RootKey::new([key; 32]))]).unwrap();
        let incarnation = |id| Incarnation::new(HostId::new(id).unwrap(), [id; 8]);
        let mut relay = LeaveRelay::new("t", incarnation(0), keyring(1)).unwrap();
        let announcement = |key, kind| {
            let mut datagram = vec![0; HEADER_LEN + TAG_LEN];
            let mut sealer =
                Sealer::new(&keyring(key), kind, MessageSender::Host(incarnation(2).host), incarnation(2).id)
                    .unwrap();
            sealer.seal(7, &[], &mut datagram).unwrap();
            Publish::new("palisade/t/witness/left/1", QoS::AtMostOnce, datagram)
        };
        let valid = announcement(1, MessageKind::LeaveNotice);
        let golden = "0104010202020202020202020700000000000000b196fa15178205f9c20373843a6cb69b";
        assert_eq!(hex::encode(&valid.payload), golden);
        assert_eq!(
            relay.receive(&valid),
            Ok(Some(incarnation(2))),
            "the sender must come from the authenticated content, not from the topic"
        );
        let mut other_incarnation = valid.payload.to_vec();
        other_incarnation[4] ^= 1;
        for (invalid, case) in [
            (announcement(2, MessageKind::LeaveNotice), "another key, such as the witness's"),
            (announcement(1, MessageKind::Heartbeat), "another kind of message"),
            (Publish { retain: true, ..valid.clone() }, "retained"),
            (Publish { payload: other_incarnation.into(), ..valid.clone() }, "changed"),
            (Publish { payload: vec![1; 900].into(), ..valid }, "too long"),
        ] {
            assert_eq!(relay.receive(&invalid), Err(InvalidAnnouncement), "{case}");
        }
    }
}
