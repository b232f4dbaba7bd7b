//! The examples of `doc/examples` are what the code writes, and `manual/reference/metrics.md` names every field of theirs.

use std::path::PathBuf;
use std::time::UNIX_EPOCH;

use palisade_config::ProbeLevel;
use palisade_core::record::{self, AlarmCode, LostHost, NamedIncarnation};
use palisade_core::status::{AlarmStatus, FencePathStatus};
use palisade_os::time::unix_ms;

use super::super::spool_index::EventGap;
use super::*;

fn doc(name: &str) -> PathBuf {
    PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"))).join(name)
}

/// Compares with the file; with PALISADE_WRITE_EXAMPLES set, writes it instead.
fn is_example(name: &str, written: &[u8]) {
    let path = doc("doc/examples").join(name);
    let written: serde_json::Value = serde_json::from_slice(written).unwrap();
    if std::env::var_os("PALISADE_WRITE_EXAMPLES").is_some() {
        std::fs::write(&path, format!("{written:#}\n")).unwrap();
    }
    let example = std::fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let example: serde_json::Value = serde_json::from_slice(&example).unwrap();
    assert_eq!(
        example, written,
        "{name}: run this test with PALISADE_WRITE_EXAMPLES=1, and look at the change"
    );
    assert_eq!(example["schema"], messages::SCHEMA_VERSION);
    let text = std::fs::read_to_string(doc("../manual/reference/metrics.md")).unwrap();
    assert!(text.contains(&format!("doc/examples/{name}")), "{name} is not told of");
}

fn status() -> Status {
    let proven = |device: &str, fences: &str, proven_ms, error: Option<&str>| FencePathStatus {
        device: device.to_owned(),
        fenced_host: fences.to_owned(),
        verified_ago_ms: proven_ms,
        tested_ago_ms: Some(4200),
        error: error.map(str::to_owned),
    };
    let about = AlarmSubject {
        host: Some("c".to_owned()),
        device: Some("bmc-c".to_owned()),
        ..AlarmSubject::default()
    };
    Status {
        fence_paths: vec![
            proven("bmc-b", "b", Some(4200), None),
            proven("bmc-c", "c", Some(310_000), Some("no answer")),
        ],
        alarms: vec![
            "fence device bmc-c does not work: no answer. For a hint, run `palisade check fences`".to_owned(),
        ],
        alarm_codes: vec![AlarmStatus {
            code: AlarmCode::FencePathFailed,
            subject: about,
            active_for_ms: Some(305_000),
        }],
        ..crate::testing::agent::sample_status()
    }
}

#[test]
fn the_examples_are_what_is_written() {
    let teller = EventEncoder { host: "a".to_owned(), incarnation: "0123456789abcdef".to_owned() };
    let at = UNIX_EPOCH + Duration::from_millis(1_796_000_000_123);
    let who = |host: &str, life: &str| NamedIncarnation { host: host.to_owned(), life: life.to_owned() };
    let lost = Event::View(record::View {
        view: vec![who("a", "0123456789abcdef"), who("c", "00112233445566aa")],
        lost: vec![LostHost { incarnation: who("b", "fedcba9876543210"), silent_ms: 1020 }],
    });
    is_example("event.json", &teller.encode_event(&teller.event_id(81_234_567), 81_234_567, at, &lost));
    let gap = EventGap {
        last_number: 1,
        lost_count: 212,
        first_id: Some(teller.event_id(80_000_001)),
        last_id: Some(teller.event_id(81_000_000)),
    };
    is_example("gap.json", &teller.encode_gap(&gap, 82_000_000, at));
    is_example(
        "state.json",
        &messages::encode_state(&crate::api::MemberStatuses::default().with_verdict(status()), at),
    );
    is_example("gone.json", &messages::encode_last_will("edge-a", "a"));
    let answer = palisade_client::order::signed::OrderAnswer {
        schema: messages::SCHEMA_VERSION,
        nonce: "000102030405060708090a0b0c0d0e0f".to_owned(),
        time_ms: unix_ms(at),
        accepted: false,
        message: "this command was accepted before, and is valid only once. Make a new one".to_owned(),
    };
    is_example("order.json", &serde_json::to_vec(&answer).unwrap());
    let health = crate::health::example_health();
    let levels = health.lock_probes().level_reports(palisade_proto::Time(60 * 60_000));
    let l2 = levels.iter().find(|level| level.level == ProbeLevel::Readiness).unwrap();
    is_example("health.json", &messages::encode_level(l2, at));
    let tracker = crate::telemetry::parts::tests::example_tracker(41.0, true);
    let parts = crate::telemetry::parts::encode_if_due(&tracker, None, palisade_proto::Time(0), at);
    is_example("parts.json", &parts.unwrap().0);
    is_example("capacity.json", &crate::api::capacity_example(&health));
    is_example("global.json", &crate::api::global_example(&status()));
}

#[test]
fn every_field_of_a_message_is_documented() {
    let text = std::fs::read_to_string(doc("../manual/reference/metrics.md")).unwrap();
    let own = serde_json::to_value(crate::testing::agent::sample_status()).unwrap();
    for name in ["event.json", "gap.json", "gone.json", "order.json", "parts.json", "state.json"] {
        let example = std::fs::read(doc("doc/examples").join(name)).unwrap();
        let example: serde_json::Value = serde_json::from_slice(&example).unwrap();
        // The status is documented where it is defined.
        for field in example.as_object().unwrap().keys().filter(|field| own.get(field).is_none()) {
            assert!(text.contains(&format!("`{field}`")), "{name}: `{field}` is not documented");
        }
    }
    let readiness =
        palisade_client::readiness::Readiness::from_status(&crate::testing::agent::sample_status());
    for part in readiness.parts {
        let line = format!("| `{}` | {} |", part.name, part.weight);
        assert!(text.contains(&line), "no {line} in manual/reference/metrics.md");
    }
}
