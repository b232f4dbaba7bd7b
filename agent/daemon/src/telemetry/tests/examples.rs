//! Checks that the files in `doc/examples` match the messages that the agent encodes, and that
//! `manual/reference/metrics.md` documents their fields.

use std::path::PathBuf;
use std::time::UNIX_EPOCH;

use palisade_config::ProbeLevel;
use palisade_core::record::{self, AlarmCode, LostHost, NamedIncarnation};
use palisade_core::status::{AlarmStatus, FencePathStatus};
use palisade_os::time::unix_ms;

use super::super::spool_index::EventGap;
use super::*;

fn crate_path(name: &str) -> PathBuf {
    PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"))).join(name)
}

/// Asserts that `written` matches the example file `name`, and that the manual links to that file. If
/// `PALISADE_WRITE_EXAMPLES` is set, the file is regenerated first.
fn assert_matches_example(name: &str, written: &[u8]) {
    let path = crate_path("doc/examples").join(name);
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
    let manual = std::fs::read_to_string(crate_path("../manual/reference/metrics.md")).unwrap();
    assert!(manual.contains(&format!("doc/examples/{name}")), "the manual does not mention {name}");
}

fn example_status() -> Status {
    let fence_path =
        |device: &str, fenced_host: &str, verified_ago_ms, error: Option<&str>| FencePathStatus {
            device: device.to_owned(),
            fenced_host: fenced_host.to_owned(),
            verified_ago_ms,
            tested_ago_ms: Some(4200),
            error: error.map(str::to_owned),
        };
    let subject = AlarmSubject {
        host: Some("c".to_owned()),
        device: Some("bmc-c".to_owned()),
        ..AlarmSubject::default()
    };
    Status {
        fence_paths: vec![
            fence_path("bmc-b", "b", Some(4200), None),
            fence_path("bmc-c", "c", Some(310_000), Some("no answer")),
        ],
        alarms: vec![
            "fence device bmc-c does not work: no answer. To diagnose it, run `palisade check fences`"
                .to_owned(),
        ],
        alarm_codes: vec![AlarmStatus {
            code: AlarmCode::FencePathFailed,
            subject,
            active_for_ms: Some(305_000),
        }],
        ..crate::testing::agent::sample_status()
    }
}

#[test]
fn the_examples_match_the_encoded_messages() {
    let encoder = EventEncoder { host: "a".to_owned(), incarnation: "0123456789abcdef".to_owned() };
    let time = UNIX_EPOCH + Duration::from_millis(1_796_000_000_123);
    let named_incarnation =
        |host: &str, id: &str| NamedIncarnation { host: host.to_owned(), life: id.to_owned() };
    let view_change = Event::View(record::View {
        view: vec![named_incarnation("a", "0123456789abcdef"), named_incarnation("c", "00112233445566aa")],
        lost: vec![LostHost { incarnation: named_incarnation("b", "fedcba9876543210"), silent_ms: 1020 }],
    });
    assert_matches_example(
        "event.json",
        &encoder.encode_event(&encoder.event_id(81_234_567), 81_234_567, time, &view_change),
    );
    let gap = EventGap {
        last_number: 1,
        lost_count: 212,
        first_id: Some(encoder.event_id(80_000_001)),
        last_id: Some(encoder.event_id(81_000_000)),
    };
    assert_matches_example("gap.json", &encoder.encode_gap(&gap, 82_000_000, time));
    assert_matches_example(
        "state.json",
        &messages::encode_state(&crate::api::MemberStatuses::default().with_verdict(example_status()), time),
    );
    assert_matches_example("gone.json", &messages::encode_last_will("edge-a", "a"));
    let answer = palisade_client::order::signed::OrderAnswer {
        schema: messages::SCHEMA_VERSION,
        nonce: "000102030405060708090a0b0c0d0e0f".to_owned(),
        time_ms: unix_ms(time),
        accepted: false,
        message: "this command was already accepted, and is valid only once. Create a new one".to_owned(),
    };
    assert_matches_example("order.json", &serde_json::to_vec(&answer).unwrap());
    let health = crate::health::example_health();
    let levels = health.lock_probes().level_reports(palisade_proto::Time(60 * 60_000));
    let readiness_level = levels.iter().find(|level| level.level == ProbeLevel::Readiness).unwrap();
    assert_matches_example("health.json", &messages::encode_level(readiness_level, time));
    let tracker = crate::telemetry::parts::tests::example_tracker(41.0, true);
    let parts = crate::telemetry::parts::encode_if_due(&tracker, None, palisade_proto::Time(0), time);
    assert_matches_example("parts.json", &parts.unwrap().0);
    assert_matches_example("capacity.json", &crate::api::capacity_example(&health));
    assert_matches_example("global.json", &crate::api::global_example(&example_status()));
}

#[test]
fn every_field_of_a_message_is_documented() {
    let manual = std::fs::read_to_string(crate_path("../manual/reference/metrics.md")).unwrap();
    let status_fields = serde_json::to_value(crate::testing::agent::sample_status()).unwrap();
    for name in ["event.json", "gap.json", "gone.json", "order.json", "parts.json", "state.json"] {
        let example = std::fs::read(crate_path("doc/examples").join(name)).unwrap();
        let example: serde_json::Value = serde_json::from_slice(&example).unwrap();
        // The fields of the status are documented where that type is defined.
        for field in example.as_object().unwrap().keys().filter(|field| status_fields.get(field).is_none()) {
            assert!(manual.contains(&format!("`{field}`")), "{name}: `{field}` is not documented");
        }
    }
    let readiness =
        palisade_client::readiness::Readiness::from_status(&crate::testing::agent::sample_status());
    for part in readiness.parts {
        let line = format!("| `{}` | {} |", part.name, part.weight);
        assert!(manual.contains(&line), "no {line} in manual/reference/metrics.md");
    }
}
