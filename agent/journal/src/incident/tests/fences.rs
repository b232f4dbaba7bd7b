//! Tests the reports about fences that succeeded, failed or were withheld.

use super::*;

#[test]
fn a_fence_report_names_the_reason_the_proof_and_the_recovered_workloads() {
    let journal = with_b_silent()
        .with_device_answer(5, "b", "bmc-b", DeviceCommand::Read, "reads on")
        .with_off_order(0, "b", "bmc-b")
        .with_device_answer(200, "b", "bmc-b", DeviceCommand::Off, "acknowledged")
        .with_device_answer(35, "b", "bmc-b", DeviceCommand::Read, "reads off")
        .with_proof(0, "b", "power_off", OFF_EVIDENCE)
        .with_running(30, "db");
    let report = assert_summary(
        journal,
        "b",
        IncidentCause::Fenced,
        "\
b was fenced, and db moved to a
  14:04:08  b became unreachable from a
  14:04:10  a (coordinator, quorate with 2 of 3 votes) decided to fence b: unreachable for 1.03 s
  14:04:10  b was confirmed off by bmc-b, 240 ms after the decision
  14:04:10  db was running on a, 1.30 s after b was last reachable",
    );
    assert!(report.actions_not_taken.is_empty(), "{:?}", report.actions_not_taken);
    let texts: Vec<(i64, &str)> =
        report.timeline.iter().map(|step| (step.since_start_ms, step.text.as_str())).collect();
    assert_eq!(texts.first(), Some(&(0, "last contact between a and b")));
    assert!(
        texts.contains(&(1_270, "PROOF power_off: bmc-b acknowledged the off and then read off")),
        "{texts:?}"
    );
    // The burst of quorum changes is shown as one step.
    assert_eq!(texts.iter().filter(|(_, text)| text.contains("quorum")).count(), 1, "{texts:?}");
}

#[test]
fn the_wait_for_a_lost_host_is_reported_whether_it_returns_or_not() {
    let lost = || {
        let lost = three_host_journal().with_lost_host(60_000, "b", 1_020, &["a", "c"]);
        lost.with_quorum(0, false, &["a"], "1 of 3").with_quorum(10, true, &["a", "c"], "2 of 3")
    };
    let back = lost().with_view(3_990, &["a", "b", "c"]);
    let report =
        assert_headline_starts_with(vec![back], "b", "b was NOT fenced: the host is reachable again; ");
    assert_step(&report, "b was back, 4.00 s later");
    assert!(report.actions_not_taken.is_empty(), "{:?}", report.actions_not_taken);
    let fenced = lost().with_fence_decision(10_000, "b", "not heard for 11030 ms").with_proof(
        200,
        "b",
        "power_off",
        OFF_EVIDENCE,
    );
    assert_step(&merged_report(vec![fenced], "b"), "a waited 10.00 s for b to return");
}

#[test]
fn a_power_off_that_completes_after_the_host_returned_counts_as_a_fence() {
    let departed_journal = || {
        let ordered = with_b_silent().with_off_order(0, "b", "bmc-b").with_device_answer(
            10,
            "b",
            "bmc-b",
            DeviceCommand::Off,
            "acknowledged",
        );
        let proof = "left".to_owned();
        let basis = Some(record::ProofBasis::Left { failed_probes: vec![] });
        ordered.with_event(
            1_990,
            record::Dead {
                victim: named_incarnation("b"),
                proof_kind: proof,
                evidence: String::new(),
                basis,
            },
        )
    };
    assert_summary(
        departed_journal(),
        "b",
        IncidentCause::Left,
        "\
b left the cluster while it was being fenced
  14:04:08  b became unreachable from a
  14:04:10  a (coordinator, quorate with 2 of 3 votes) decided to fence b: unreachable for 1.03 s
  14:04:12  b came back, 2.00 s after the decision, but left because the power-off could not be cancelled",
    );
    let powered_off_journal =
        departed_journal().with_device_answer(5_000, "b", "bmc-b", DeviceCommand::Read, "reads off");
    assert_summary(
        powered_off_journal,
        "b",
        IncidentCause::Fenced,
        "\
b was fenced
  14:04:08  b became unreachable from a
  14:04:10  a (coordinator, quorate with 2 of 3 votes) decided to fence b: unreachable for 1.03 s
  14:04:12  b came back, 2.00 s after the decision, but left because the power-off could not be cancelled
  14:04:17  b was confirmed off by bmc-b, 7.00 s after the decision",
    );
}

#[test]
fn a_host_that_was_already_off_is_not_reported_as_fenced() {
    let was_off = format!("{OFF_EVIDENCE} (it was off before)");
    // The quorum is lost in the same millisecond as the decision, but after it.
    let report = assert_summary(
        with_b_silent().with_quorum(0, false, &["a"], "1 of 3").with_proof(9, "b", "power_off", &was_off),
        "b",
        IncidentCause::FoundOff,
        "\
b was already powered off
  14:04:08  b became unreachable from a
  14:04:10  a (coordinator, quorate with 2 of 3 votes) decided to fence b: unreachable for 1.03 s
  14:04:10  b was confirmed off by bmc-b, 9 ms after the decision",
    );
    assert!(
        report.actions_not_taken.iter().any(|text| text.starts_with("powering the host off")),
        "{:?}",
        report.actions_not_taken
    );
}

#[test]
fn a_failed_fence_is_reported_with_its_eventual_outcome() {
    let reason = "no level could prove: bmc-b: no answer within 4000 ms";
    let failed = || {
        with_b_silent()
            .with_off_order(500, "b", "bmc-b")
            .with_device_answer(4_000, "b", "bmc-b", DeviceCommand::Off, "no answer within 4000 ms")
            .with_withheld(0, "taking b for dead by fence level 1", "bmc-b: no answer within 4000 ms")
            .with_fence_failure(0, "b", reason)
    };
    let report = assert_summary(
        failed(),
        "b",
        IncidentCause::NotFenced,
        "\
b was NOT fenced: no fence device confirmed the fence
  14:04:08  b became unreachable from a
  14:04:10  a (coordinator, quorate with 2 of 3 votes) decided to fence b: unreachable for 1.03 s
  14:04:14  an attempt to fence b failed: bmc-b: no answer within 4000 ms",
    );
    assert!(
        report
            .actions_not_taken
            .iter()
            .any(|text| text.starts_with("starting the workloads of b elsewhere before b was confirmed off"))
    );
    let report = merged_report(vec![failed().with_proof(9_000, "b", "power_off", OFF_EVIDENCE)], "b");
    assert_step(&report, "an attempt to fence b failed: bmc-b: no answer within 4000 ms");
    assert_step(&report, "b was confirmed off by bmc-b, 13.50 s after the decision");
    let operator_evidence = "operator root (process 12) states: burnt; checked: cords";
    assert_summary(
        failed().with_proof(9_000, "b", "operator", operator_evidence),
        "b",
        IncidentCause::ConfirmedByOperator,
        "\
b was confirmed off by an operator
  14:04:08  b became unreachable from a
  14:04:14  an attempt to fence b failed: bmc-b: no answer within 4000 ms
  14:04:23  operator root confirmed that b is off: burnt; checked: cords
  no fence device confirmed that b is off",
    );
    let abandoned_fence = ("the fence of b goes no further", "it is back in the view");
    let back =
        failed().with_view(1_000, &["a", "b", "c"]).with_withheld(0, abandoned_fence.0, abandoned_fence.1);
    assert_summary(
        back,
        "b",
        IncidentCause::NotFenced,
        "\
b was NOT fenced: the host is reachable again
  14:04:08  b became unreachable from a
  14:04:10  a (coordinator, quorate with 2 of 3 votes) decided to fence b: unreachable for 1.03 s
  14:04:14  an attempt to fence b failed: bmc-b: no answer within 4000 ms
  14:04:15  a stopped trying to fence b",
    );
}

#[test]
fn a_withheld_fence_is_reported_with_the_reason() {
    let order = "sending off to bmc-b (level 1)";
    let shadow =
        with_b_silent().with_withheld(0, order, "fencing is in shadow mode: it would have been sent");
    assert_summary(
        shadow,
        "b",
        IncidentCause::NotFenced,
        "\
b was NOT fenced: fencing is in shadow mode
  14:04:08  b became unreachable from a
  14:04:10  a (coordinator, quorate with 2 of 3 votes) decided to fence b: unreachable for 1.03 s",
    );
    let budget_spent = with_b_silent()
        .with_alarm(
            0,
            "the fence budget of 1 in 600 s is spent: hosts are fenced only if they read off already",
        )
        .with_withheld(2, "cutting the power of b", "the fence budget is spent and bmc-b reads on");
    let report = assert_headline_starts_with(
        vec![budget_spent],
        "b",
        "b was NOT fenced: the fence budget is spent and bmc-b reads on; ",
    );
    assert_eq!(
        report.actions_not_taken,
        ["cutting the power of b: the fence budget is spent and bmc-b reads on"]
    );
    let reason = "an operator has disarmed fencing: it is sent once that is over";
    assert_headline_starts_with(
        vec![with_b_silent().with_withheld(0, order, reason)],
        "b",
        "b was NOT fenced: an operator has disarmed fencing; ",
    );
    let journal_full = three_host_journal()
        .with_lost_host(60_000, "b", 1_020, &["a", "c"])
        .with_alarm(10, "automatic fencing stands still: the journal cannot be written (no space)");
    assert_summary(
        journal_full,
        "b",
        IncidentCause::NotFenced,
        "\
b was NOT fenced: automatic fencing was suspended
  14:04:08  b became unreachable from a
  14:04:10  a noticed that b had been unreachable for 1.02 s
  14:04:10  alarm: automatic fencing stands still: the journal cannot be written (no space)",
    );
}

#[test]
fn a_host_without_a_quorum_fences_nobody_and_kills_its_workloads() {
    let split = || {
        JournalBuilder::for_host("a")
            .with_view(0, &["a", "b"])
            .with_quorum(0, true, &["a", "b"], "2 of 2")
            .with_lost_host(60_000, "b", 1_020, &["a"])
            .with_quorum(0, false, &["a"], "1 of 2")
            .with_event(3_000, record::SelfFenced { reason: "no quorum for 3 s".to_owned() })
    };
    assert_summary(
        split(),
        "a",
        IncidentCause::SelfFenced,
        "\
a killed its workloads: no quorum for 3 s
  14:04:13  a had 1 of 2 votes and had lost contact with b
  14:04:13  a killed its workloads",
    );
    let report = assert_summary(
        split(),
        "b",
        IncidentCause::NotFenced,
        "\
b was NOT fenced by a, which had no quorum (1 of 2 votes)
  14:04:08  b became unreachable from a
  14:04:10  a noticed that b had been unreachable for 1.02 s
  14:04:13  a killed its own workloads",
    );
    assert_eq!(
        report.actions_not_taken,
        ["fencing b: a had no quorum (1 of 2 votes), and a host without quorum never fences another"]
    );
    let still_without_quorum = JournalBuilder::for_host("a")
        .with_quorum(0, true, &["a"], "2 of 2")
        .with_quorum(10, false, &["a"], "1 of 2")
        .with_view(9_000, &["a"]);
    assert_summary(
        still_without_quorum,
        "a",
        IncidentCause::NoQuorum,
        "\
a has no quorum
  14:03:10  a had 1 of 2 votes
  14:03:10  a lost quorum",
    );
}

#[test]
fn isolation_is_reported_separately_from_a_later_power_off() {
    let isolated_journal = || {
        let isolated = Event::Isolated(record::Isolated {
            victim: named_incarnation("b"),
            proof_kind: "network_cut".to_owned(),
            evidence: "port-b acknowledged the off and then read off".to_owned(),
            freed_workloads: vec![named_workload("db")],
            basis: None,
        });
        with_b_silent().with_event(3_000, isolated)
    };
    let report = assert_summary(
        isolated_journal().with_running(20, "db"),
        "b",
        IncidentCause::Isolated,
        "\
b was isolated, and db moved to a
  14:04:08  b became unreachable from a
  14:04:10  a (coordinator, quorate with 2 of 3 votes) decided to fence b: unreachable for 1.03 s
  14:04:13  b was isolated from the network by port-b, 3.00 s after the decision
  14:04:13  db was running on a, 4.05 s after b was last reachable
  b is not confirmed off, and may still be running",
    );
    assert!(
        report.actions_not_taken.iter().any(|text| text.contains("is isolated")),
        "{:?}",
        report.actions_not_taken
    );
    let report =
        merged_report(vec![isolated_journal().with_proof(1_000, "b", "power_off", OFF_EVIDENCE)], "b");
    assert_step(&report, "b was isolated from the network by port-b, 3.00 s after the decision");
    assert_step(&report, "b was confirmed off by bmc-b, 4.00 s after the decision");
}

#[test]
fn journals_of_several_hosts_are_combined_into_one_report() {
    let c = JournalBuilder::for_host("c")
        .with_quorum(0, true, &["c", "a"], "2 of 3")
        .with_lost_host(60_000, "b", 1_020, &["a", "c"])
        .with_proof(300, "b", "gossiped", "a holds the proof")
        .with_running(20, "db");
    let report = merged_report(vec![c, with_b_silent().with_proof(240, "b", "power_off", OFF_EVIDENCE)], "b");
    assert_step(
        &report,
        "a (coordinator, quorate with 2 of 3 votes) decided to fence b: unreachable for 1.03 s",
    );
    assert_step(&report, "db was running on c, 1.34 s after b was last reachable");
    assert_eq!(report.source_hosts, ["a", "c"]);
}

/// Setting the wall clock during an incident does not change any interval.
#[test]
fn intervals_are_measured_with_the_boot_clock() {
    let mut journal = with_b_silent().with_proof(240, "b", "power_off", OFF_EVIDENCE);
    for entry in journal.entries.iter_mut().rev().take(1) {
        entry.time = "2027-01-01T00:00:00.000Z".to_owned();
    }
    assert_step(
        &merged_report(vec![journal], "b"),
        "b was confirmed off by bmc-b, 240 ms after the decision",
    );
}

#[test]
fn a_journal_without_a_fence_decision_reports_the_host_as_lost() {
    assert_summary(
        three_host_journal().with_lost_host(60_000, "b", 1_020, &["a", "c"]).with_quorum(
            10,
            true,
            &["a", "c"],
            "2 of 3",
        ),
        "b",
        IncidentCause::Lost,
        "\
b became unreachable
  14:04:08  b became unreachable from a
  14:04:10  a noticed that b had been unreachable for 1.02 s
  the audit log of a has no decision to fence b. If another host is the coordinator, check its audit log
  a host that is still powered on is fenced only after the fence delay",
    );
}

/// A journal that was copied from elsewhere is untrusted, and may contain any number.
#[test]
fn extreme_numbers_do_not_break_a_report() {
    let mut journal = with_b_silent()
        .with_lost_host(5, "b", u64::MAX, &["a"])
        .with_proof(9, "b", "power_off", "x read off")
        .with_running(1, "db");
    for (index, entry) in journal.entries.iter_mut().enumerate() {
        entry.boot_ms = if index % 2 == 0 { u64::MAX } else { 0 };
    }
    // The order of these records is undefined, so only check that there is a headline.
    assert!(!merged_report(vec![journal], "b").headline.is_empty());
    let early = JournalBuilder::for_host("a")
        .with_lost_host(0, "b", u64::MAX, &["a"])
        .with_fence_decision(60_000, "b", "x")
        .with_running(60_000, "db");
    assert_eq!(merged_report(vec![early], "b").cause, IncidentCause::NotFenced);
}
