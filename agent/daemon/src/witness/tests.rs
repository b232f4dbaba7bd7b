//! Tests of the connection to the witness (the cluster's tie-breaker), with a real mosquitto broker and a
//! fake witness.
//!
//! Tags such as SAFE-7 refer to the safety rules in `agent/ARCHITECTURE.md`.

use palisade_proto::message::WitnessRequestKind;
use palisade_proto::seal::RootKey;
use palisade_proto::{ClockDrift, HostId, IncarnationSet, WitnessVerdict};
use rumqttc::{Event, MqttOptions, Packet};

use super::*;
use crate::testing::broker::TestBroker;
use crate::testing::run_async;

fn cluster(port: u16) -> Cluster {
    let host = |id: u8| {
        format!(
            "[[host]]\nid = {id}\nname = \"h{id}\"\nmachine = \"0000000{}-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:{}\"]\n",
            id + 1,
            7411 + u16::from(id)
        )
    };
    let text = format!(
        "[cluster]\nname = \"t\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n\
         [witness]\nbroker = \"mqtt://127.0.0.1:{port}\"\nkeys = [ {{ id = 1, file = \"/w\" }} ]\n{}{}",
        host(0),
        host(1)
    );
    Cluster::parse(&text, "t").unwrap()
}

fn keyring() -> Keyring {
    Keyring::new("t", [(1, RootKey::new([3; 32]))]).unwrap()
}

fn me() -> Incarnation {
    Incarnation::new(HostId::new(1).unwrap(), [1; 8])
}

/// Returns a beacon, the request with which a host tells the witness that the cluster is running.
fn beacon_request(seq: Seq) -> WitnessOutgoing {
    let lease = palisade_proto::Duration::ms(1000);
    let drift = ClockDrift { ppm: 10_000 };
    WitnessOutgoing::Request(Box::new(WitnessRequest {
        from: me(),
        seq,
        kind: WitnessRequestKind::Beacon,
        view: IncarnationSet::new(),
        lease,
        drift,
    }))
}

/// Answers each request twice: first with a forged message, and then with a valid one. Also leaves an
/// oversized retained message on the host's topic, which the broker delivers to each new session.
async fn run_fake_witness(port: u16) {
    let mut options = MqttOptions::new("the-witness", "127.0.0.1", port);
    options.set_keep_alive(Duration::from_secs(5)).set_max_packet_size(1 << 20, 1 << 20);
    let (client, mut events) = AsyncClient::new(options, 8);
    let mut opener: Opener<2> = Opener::new(keyring(), MessageKind::WitnessRequest);
    let witness_start_id = palisade_proto::IncarnationId([8; 8]);
    let mut sealer =
        Sealer::new(&keyring(), MessageKind::WitnessAnswer, MessageSender::Witness, witness_start_id)
            .unwrap();
    loop {
        let publish = match events.poll().await {
            Ok(Event::Incoming(Packet::ConnAck(_))) => {
                let oversized = vec![7; 100_000];
                client.try_publish("palisade/t/witness/answer/1", QoS::AtMostOnce, true, oversized).unwrap();
                client.try_subscribe("palisade/t/witness/ask/+", QoS::AtMostOnce).unwrap();
                continue;
            }
            Ok(Event::Incoming(Packet::Publish(publish))) => publish,
            Ok(_) => continue,
            Err(_) => {
                tokio::time::sleep(Duration::from_millis(20)).await;
                continue;
            }
        };
        let mut message = [0; MAX_DATAGRAM];
        let opened = opener.open(&publish.payload, &mut message).unwrap();
        assert_eq!(
            (opened.sender, publish.topic.as_str()),
            (MessageSender::Host(me().host), "palisade/t/witness/ask/1")
        );
        let answer = WitnessAnswer {
            witness_start_id: witness_start_id.0,
            seq: opened.seq,
            requester: me(),
            request_seq: opened.seq,
            verdict: WitnessVerdict::BeaconNoted,
        };
        let mut text = [0; MAX_MESSAGE];
        let mut datagram = [0; MAX_DATAGRAM];
        let len = wire::encode_answer(&answer, &mut text).unwrap();
        let len = sealer.seal(answer.seq, &text[..len], &mut datagram).unwrap();
        let mut forged = datagram[..len].to_vec();
        forged[len - 1] ^= 1;
        for payload in [forged, datagram[..len].to_vec()] {
            client.try_publish("palisade/t/witness/answer/1", QoS::AtMostOnce, false, payload).unwrap();
        }
    }
}

#[test]
#[ignore = "needs mosquitto"]
fn requests_are_answered_again_after_the_broker_restarts() {
    run_async(async {
        let broker = TestBroker::start(None);
        let port = broker.port;
        let state = Arc::new(WitnessConnectionState::default());
        let counters = Arc::new(Counters::default());
        let (requests, outbox) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let (answers, mut engine_inputs) = mpsc::channel(MAX_QUEUED_ANSWERS);
        let session_state = state.clone();
        let session_counters = counters.clone();
        let session = async move {
            let access = WitnessAccess {
                witness_keyring: keyring(),
                broker_credentials: palisade_broker::BrokerCredentials::default(),
                cluster_keyring: Some(keyring()),
            };
            super::run(&cluster(port), me(), access, session_state, outbox, answers, session_counters)
                .await
                .unwrap();
        };
        let scenario = async {
            let mut seq = 0;
            // The first requests may be sent before the witness has subscribed, so they are repeated until
            // one is answered, as in a real agent.
            let mut request_until_answered = async |engine_inputs: &mut mpsc::Receiver<EngineInput>| {
                let mut retry = tokio::time::interval(Duration::from_millis(50));
                loop {
                    tokio::select! {
                        Some(EngineInput::WitnessAnswer(answer)) = engine_inputs.recv() => return answer,
                        _ = retry.tick() => {
                            seq += 1;
                            drop(requests.try_send(beacon_request(seq)));
                        }
                    }
                }
            };
            let first = request_until_answered(&mut engine_inputs).await;
            assert_eq!((first.requester, first.verdict), (me(), WitnessVerdict::BeaconNoted));
            assert!(state.is_connected() && state.round_trip().is_some());
            assert!(counters.witness_answers_dropped.value() >= 1, "SAFE-7: the forged answer is dropped");

            let port = broker.kill();
            while engine_inputs.try_recv().is_ok() {}
            while state.is_connected() {
                tokio::task::yield_now().await;
            }
            let (code, alarm) = state.alarm(palisade_proto::Duration::ms(1000)).unwrap();
            assert_eq!(code, AlarmCode::WitnessBrokerFailed);
            assert!(alarm.starts_with("no connection to the witness's broker"), "{alarm}");

            let _broker = TestBroker::start(Some(port));
            let after_restart = request_until_answered(&mut engine_inputs).await;
            assert!(
                after_restart.request_seq > first.request_seq,
                "the answer must belong to a request of the new session"
            );
            assert_eq!(state.alarm(palisade_proto::Duration::ms(60_000)), None);
            drop(requests);
        };
        tokio::select! {
            () = run_fake_witness(port) => unreachable!("the fake witness never returns"),
            ((), ()) = async { tokio::join!(session, scenario) } => {}
        }
    });
}

/// The witness's vote is valid for one lease, here 1000 ms. To renew it in time, a round trip must take less
/// than half of that.
#[test]
fn safe_10_a_slow_round_trip_raises_an_alarm() {
    let state = WitnessConnectionState::default();
    state.session.begin_session().set_failure(None);
    state.record_round_trip(Duration::from_millis(499));
    assert_eq!(state.alarm(palisade_proto::Duration::ms(1000)), None);
    for _ in 0..32 {
        state.record_round_trip(Duration::from_millis(600));
    }
    let (code, alarm) = state.alarm(palisade_proto::Duration::ms(1000)).unwrap();
    assert_eq!(code, AlarmCode::WitnessSlow);
    assert!(alarm.contains("within 500 ms, which is half the lease"), "{alarm}");
}
