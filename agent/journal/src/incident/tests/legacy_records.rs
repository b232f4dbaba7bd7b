//! Tests the codes that are derived from the sentences of the first release.

use palisade_core::record::{
    self, DeviceAnswerCode, FenceFailure, FenceReason, OrderKind, ProofBasis, RefusalCode, WithheldReason,
    WithheldStep, WorkloadChangeReason,
};

use super::*;

fn parse_only_record(journal: JournalBuilder) -> Event {
    parse_event(&journal.entries[0]).unwrap()
}

fn journal_of_a() -> JournalBuilder {
    JournalBuilder::for_host("a")
}

#[test]
fn fence_reasons_are_parsed() {
    let by_operator =
        FenceReason::Operator { ordered_by: "root (process 8)".to_owned(), reason: "x: y".to_owned() };
    for (reason_text, expected) in [
        ("not heard for 1030 ms", FenceReason::Unreachable { silent_ms: 1030 }),
        ("it is counted and this process has never heard it", FenceReason::NeverReached),
        ("it did not become a member within 60 s", FenceReason::NotAdmitted { within_ms: 60_000 }),
        (
            "it announced a restart and has not returned within 1500 ms",
            FenceReason::NotReturned { within_ms: 1500 },
        ),
        ("it is heard, but not linked with every member of the view", FenceReason::PartlyConnected),
        ("operator root (process 8): x: y", by_operator),
        ("something else", FenceReason::Other),
    ] {
        let Event::FenceDecided(record::FenceDecided { reason, .. }) =
            parse_only_record(journal_of_a().with_fence_decision(0, "b", reason_text))
        else {
            panic!()
        };
        assert_eq!(reason, Some(expected), "{reason_text}");
    }
}

#[test]
fn device_answers_and_proof_evidence_are_parsed() {
    for (answer, expected) in [
        ("acknowledged", DeviceAnswerCode::Acknowledged),
        ("refused, it is so already", DeviceAnswerCode::AlreadyInState),
        ("reads on", DeviceAnswerCode::ReadsOn),
        ("reads off", DeviceAnswerCode::ReadsOff),
        ("no answer within 4000 ms", DeviceAnswerCode::Failed),
    ] {
        let answered = journal_of_a().with_device_answer(0, "b", "bmc-b", DeviceCommand::Off, answer);
        let Event::OrderAnswered(record::OrderAnswered { answer_code: code, .. }) =
            parse_only_record(answered)
        else {
            panic!()
        };
        assert_eq!(code, Some(expected), "{answer}");
    }
    let devices = |names: &[&str], was_off| ProofBasis::DevicesReadOff {
        devices: names.iter().map(|name| (*name).to_owned()).collect(),
        was_already_off: was_off,
    };
    let two_device_evidence =
        "bmc-b acknowledged the off and then read off, port-b said that it is off already and then read off";
    for (proof, evidence, expected) in [
        ("power_off", OFF_EVIDENCE, devices(&["bmc-b"], false)),
        (
            "power_off",
            &format!("{two_device_evidence} (it was off before)"),
            devices(&["bmc-b", "port-b"], true),
        ),
        ("left", "its own word", ProofBasis::Left { failed_probes: Vec::new() }),
        (
            "left",
            "its own word; not healthy there: disk, net",
            ProofBasis::Left { failed_probes: vec!["disk".to_owned(), "net".to_owned()] },
        ),
        ("gossiped", "c holds the proof", ProofBasis::ReportedByPeer { reported_by: "c".to_owned() }),
        (
            "network_cut",
            "the word of c, which holds the proof",
            ProofBasis::ReportedByPeer { reported_by: "c".to_owned() },
        ),
        (
            "operator",
            "operator root states: burnt",
            ProofBasis::Operator { stated_by: "root".to_owned(), statement: "burnt".to_owned() },
        ),
        (
            "watchdog_expired",
            "not in the view for 9 s, its watchdog's bound is 8 s",
            ProofBasis::Watchdog { silent_ms: 9000, bound_ms: 8000 },
        ),
        ("of_tomorrow", "x", ProofBasis::Other),
    ] {
        let Event::Dead(record::Dead { basis, .. }) =
            parse_only_record(journal_of_a().with_proof(0, "b", proof, evidence))
        else {
            panic!()
        };
        assert_eq!(basis, Some(expected), "{evidence}");
    }
}

#[test]
fn withheld_actions_and_fence_failures_are_parsed() {
    for (action, reason_text, expected) in [
        (
            "cutting the power of b",
            "the fence budget is spent and x",
            (WithheldStep::PowerOff, WithheldReason::BudgetSpent),
        ),
        (
            "taking b for dead by fence level 1",
            "bmc-b: x",
            (WithheldStep::AcceptProof, WithheldReason::NotConfirmed),
        ),
        (
            "the fence of b goes no further",
            "it is back in the view",
            (WithheldStep::Fence, WithheldReason::HostReturned),
        ),
        (
            "giving b its power back",
            "it is in maintenance",
            (WithheldStep::RestorePower, WithheldReason::Maintenance),
        ),
    ] {
        let Event::Withheld(record::Withheld { step, reason, subject, .. }) =
            parse_only_record(journal_of_a().with_withheld(0, action, reason_text))
        else {
            panic!()
        };
        assert_eq!(
            (step, reason, subject.host.as_deref()),
            (Some(expected.0), Some(expected.1), Some("b")),
            "{action}"
        );
    }
    let order = journal_of_a().with_withheld(0, "sending off to bmc-b (level 1), port-b (level 2)", "x");
    let Event::Withheld(record::Withheld { subject, .. }) = parse_only_record(order) else { panic!() };
    assert_eq!(subject.device.as_deref(), Some("bmc-b"));
    let reason_text = "no level could prove: bmc-b: no answer";
    let Event::FenceFailed(record::FenceFailed { reason_code: code, device_answers, .. }) =
        parse_only_record(journal_of_a().with_fence_failure(0, "b", reason_text))
    else {
        panic!()
    };
    assert_eq!((code, device_answers.as_str()), (Some(FenceFailure::NotConfirmed), "bmc-b: no answer"));
}

/// A host name may also be an English word, such as `a`.
#[test]
fn operator_orders_and_their_hosts_are_parsed() {
    for (description, expected, host) in [
        ("fence a (why)", OrderKind::Fence, Some("a")),
        ("unfence a (b is well)", OrderKind::Unfence, Some("a")),
        ("confirm that a is dead (b)", OrderKind::Confirm, Some("a")),
        ("drain a (change a fan)", OrderKind::Drain, Some("a")),
        ("end of the maintenance of a (done)", OrderKind::MaintenanceOff, Some("a")),
        ("disarm for 60 s (a switch)", OrderKind::Disarm, None),
        ("move db to a (a disk)", OrderKind::Move, None),
    ] {
        let Event::Operator(record::Operator { order, refusal: refused, subject, .. }) =
            parse_only_record(journal_of_a().with_operator_order(0, description, "done"))
        else {
            panic!()
        };
        assert_eq!((order, refused, subject.host.as_deref()), (Some(expected), None, host), "{description}");
    }
    let refused = parse_only_record(journal_of_a().with_operator_order(0, "fence b (x)", "refused: x"));
    assert!(
        matches!(refused, Event::Operator(record::Operator { refusal: Some(RefusalCode::Other), .. })),
        "{refused:?}"
    );
    let evacuation = parse_only_record(journal_of_a().with_workload_state(
        0,
        "db",
        WorkloadState::Stopping,
        "this host gives it away: x: y",
    ));
    let Event::Workload(record::Workload { reason, .. }) = evacuation else { panic!() };
    assert_eq!(reason, Some(WorkloadChangeReason::Evacuated { reason: "x: y".to_owned(), drained: false }));
}

/// A journal may be read by an older release than the one that wrote it.
#[test]
fn a_record_with_a_code_from_a_later_release_stays_readable() {
    let mut journal = journal_of_a().with_fence_decision(0, "b", "x").with_device_answer(
        0,
        "b",
        "bmc-b",
        DeviceCommand::Off,
        "x",
    );
    journal.entries[0].event["reason"] = serde_json::json!({ "code": "of_tomorrow", "ms": 7 });
    journal.entries[1].event["code"] = "of_tomorrow".into();
    let read = |index: usize| parse_event(&journal.entries[index]).unwrap();
    assert!(matches!(
        read(0),
        Event::FenceDecided(record::FenceDecided { reason: Some(FenceReason::Other), .. })
    ));
    assert!(matches!(
        read(1),
        Event::OrderAnswered(record::OrderAnswered { answer_code: Some(DeviceAnswerCode::Other), .. })
    ));
}
