//! Tests that the summary of a crash names the hardware fault that preceded it.

use palisade_core::record::AlarmCode::{self, HostFailing, HostPartFaulty};

use super::*;

fn subject(part: &str) -> AlarmSubject {
    AlarmSubject { host: Some("b".to_owned()), host_part: Some(part.to_owned()), ..AlarmSubject::default() }
}

fn alarm_raised(code: AlarmCode, part: &str) -> Event {
    record::Alarm { message: format!("{part} is bad. Repair it"), code: Some(code), subject: subject(part) }
        .into()
}

fn alarm_cleared(code: AlarmCode, part: &str) -> Event {
    record::AlarmCleared { message: String::new(), code: Some(code), subject: subject(part) }.into()
}

/// Returns the summary's step about the hardware of `b`. Host `b` records the events `before`, crashes,
/// boots, and then records the events `after` at intervals of `delay_ms`.
fn hardware_step(before: Vec<Event>, delay_ms: u64, after: Vec<Event>) -> String {
    let mut journal_of_b = JournalBuilder::for_host("b").with_view(0, &["a", "b", "c"]);
    for event in before {
        journal_of_b = journal_of_b.with_event(1_000, event);
    }
    let incarnation = NamedIncarnation { host: "b".to_owned(), life: "b222222222222222".to_owned() };
    journal_of_b = journal_of_b
        .in_incarnation("b222222222222222")
        .with_event(200_000, record::Started { incarnation, resumed: false });
    for event in after {
        journal_of_b = journal_of_b.with_event(delay_ms, event);
    }
    let journal_of_a = with_b_silent().with_proof(11, "b", "power_off", OFF_EVIDENCE);
    let mut report = merged_report(vec![journal_of_a], "b");
    let steps_before = report.summary.steps.clone();
    report.name_hardware_fault(&merge_journals(vec![journal_of_b.entries]));
    let new_steps = report.summary.steps.iter().filter(|step| !steps_before.contains(step));
    let text: String = new_steps.map(|step| step.text.as_str()).collect();
    assert!(report.headline.contains(&text), "{}", report.headline);
    text
}

#[test]
fn the_summary_of_a_crash_names_the_most_serious_fault() {
    let power_supply_fault = || alarm_raised(HostPartFaulty, "PS2");
    let logged_failure = || alarm_raised(HostFailing, "event-12.1");
    let logged_warning = || alarm_raised(HostPartFaulty, "event-12.0");
    for (before, delay_ms, after, expected) in [
        (vec![power_supply_fault()], 0, vec![], "before it went down, b reported: PS2 is bad"),
        (
            vec![power_supply_fault()],
            5_000,
            vec![logged_failure()],
            "after its boot, b reported: event-12.1 is bad",
        ),
        (
            vec![logged_failure()],
            5_000,
            vec![logged_failure(), logged_warning()],
            "before it went down, b reported: event-12.1 is bad",
        ),
        (vec![power_supply_fault(), alarm_cleared(HostPartFaulty, "PS2")], 0, vec![], ""),
        (vec![alarm_raised(HostPartFaulty, "/srv")], 0, vec![], ""),
        (vec![], 5_000, vec![power_supply_fault()], ""),
        (vec![], 3_600_000, vec![logged_failure()], ""),
    ] {
        assert_eq!(hardware_step(before, delay_ms, after), expected);
    }
}
