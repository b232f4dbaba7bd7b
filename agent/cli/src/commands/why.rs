//! `palisade why`: explains an incident from the audit log, which the code calls the journal.
//!
//! The output is meant to fit on one screen. It starts with the cause, continues with a timeline, and ends
//! with the actions that the cluster decided not to take. If the timeline is too long, its least important
//! steps are hidden. `palisade_journal::incident` analyses the records, and this module lays out the result.

mod peer_journals;
mod wording;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use palisade_client::AGENT_SOCKET;
use palisade_client::duration::decimal_seconds;
use palisade_journal::JournalLine;
use palisade_journal::excerpt::{INCIDENTS_MAX, JournalSource as _, NEWEST_RECORD_COUNT};
use palisade_journal::incident::selection::JournalExcerpt;
use palisade_journal::incident::{self, ClusterNames, IncidentReport, TimelineStep};

use crate::command::{CommandError, CommandResult, print};
use crate::config_files::{CONFIG_PATH, JOURNAL_PATH};
use crate::incidents::{IncidentSubject, JournalRecords, find, load_cluster_names, read, read_for_subject};
use crate::record_listing;
use crate::terminal::{self, truncate, wrap};

/// The maximum length of the list of actions that the cluster decided not to take, if the output has to fit
/// on the screen.
const MAX_ACTIONS_NOT_TAKEN: usize = 4;
/// The timeline gets at least this many lines, however small the screen is.
const MIN_TIMELINE_STEPS: usize = 5;

/// The space that is available for the output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct OutputSize {
    /// The width of the terminal. `None` if the output is not a terminal.
    columns: Option<usize>,
    /// The height of the terminal. If there are too few rows, the least important lines are left out. With
    /// `None`, all lines are printed.
    rows: Option<usize>,
}

impl OutputSize {
    /// Measures the terminal. A pipe gets the default number of rows and no limit on the width.
    fn detect(show_all: bool) -> Self {
        let size = terminal::size();
        let rows = size.map_or(terminal::DEFAULT_ROWS, |(_, rows)| rows);
        Self { columns: size.map(|(columns, _)| columns), rows: if show_all { None } else { Some(rows) } }
    }
}

/// Explain what happened to a host, workload or site, and why. The command reads the audit log, and needs no running agent.
///
/// The first line names the cause. The next lines list the steps with their times, as many as fit on the screen. The last lines say what
/// was not done, and why. Without an argument, the command lists all incidents, one per line.
#[derive(Debug, Args)]
#[command(after_help = examples!("why", "why web", "why b --all"))]
pub(crate) struct Options {
    /// A host, workload or site, to explain its last incident. Or the number of an audit record, such as 17 (b:17 if several audit logs are given).
    #[arg(value_name = "HOST|WORKLOAD|SITE|RECORD")]
    about: Option<String>,
    /// Print every step, even if it does not fit on the screen.
    #[arg(long)]
    all: bool,
    /// Print JSON, including the audit records.
    #[arg(long)]
    json: bool,
    /// The directory of an audit log. May be repeated, for example with copies from other hosts. The records are then sorted by time. Without
    /// this option, the other hosts are asked if the audit log of this host does not say why.
    #[arg(long, value_name = "DIR", default_value = JOURNAL_PATH)]
    journal: Vec<PathBuf>,
    /// The configuration, which says which host each fence device fences. Optional.
    #[arg(long, value_name = "FILE", default_value = CONFIG_PATH)]
    config: PathBuf,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let Options { about, all, json, journal, config } = options;
    if about.is_none() && *all {
        print(&format_all_records(&read(journal, |dir| dir.read_page(None, NEWEST_RECORD_COUNT))?, *json)?);
        return Ok(ExitCode::SUCCESS);
    }

    let names = load_cluster_names(config);
    let (mut records, subject) = read_for_subject(journal, &names, about.as_deref())?;
    let report = match subject {
        IncidentSubject::Everything => {
            print(&format_overview(&records, &names, *json)?);
            return Ok(ExitCode::SUCCESS);
        }
        // Other hosts are asked only with the default journal. Journals that were given with `--journal` are
        // used as they are.
        IncidentSubject::Named(_) if *journal == [Path::new(JOURNAL_PATH)] => {
            let result;
            (records, result) =
                peer_journals::extend_from_peers(Path::new(AGENT_SOCKET), records, &names, &subject);
            let mut report = result?;
            peer_journals::add_hardware_fault(Path::new(AGENT_SOCKET), &records, &names, &mut report);
            report
        }
        IncidentSubject::Named(_) | IncidentSubject::Record(..) => find(&records, &names, &subject)?,
    };
    if *json {
        print(&to_json(&report, &records)?);
    } else {
        print(&render(&report, records.skipped_older_count, OutputSize::detect(*all)));
    }
    Ok(ExitCode::SUCCESS)
}

fn to_json(report: &IncidentReport, records: &JournalRecords) -> Result<String, CommandError> {
    #[derive(serde::Serialize)]
    struct Incident<'a> {
        #[serde(flatten)]
        report: &'a IncidentReport,
        records: Vec<&'a JournalLine>,
        left_out: u64,
    }
    let entries = report
        .record_indices
        .iter()
        .filter_map(|index| records.records.get(*index))
        .map(|record| &record.line);
    json_line(&Incident { report, records: entries.collect(), left_out: records.skipped_older_count })
}

fn json_line(value: &impl serde::Serialize) -> Result<String, CommandError> {
    serde_json::to_string(value)
        .map(|text| format!("{text}\n"))
        .map_err(|error| CommandError::failed(error.to_string()))
}

/// Lists the recent incidents, one per line, with the newest last.
fn format_overview(
    records: &JournalRecords,
    names: &ClusterNames,
    json: bool,
) -> Result<String, CommandError> {
    let newest = incident::newest_reports(&records.records, names, INCIDENTS_MAX);
    if json {
        return json_line(
            &serde_json::json!({ "incidents": newest, "left_out": records.skipped_older_count }),
        );
    }
    let Some((first, last)) = records.records.first().zip(records.records.last()) else {
        return Err(CommandError::failed(wording::empty_journal_message()));
    };
    if newest.is_empty() {
        return Ok(wording::no_incident_message(&first.line.time, &last.line.time) + "\n");
    }
    let lines = newest.iter().map(wording::overview_line).chain([wording::USAGE_HINT.to_owned()]);
    Ok(lines.map(|line| line + "\n").collect())
}

/// Lists the records themselves, without grouping them into incidents.
fn format_all_records(records: &JournalRecords, json: bool) -> Result<String, CommandError> {
    let entries: Vec<JournalLine> = records.records.iter().map(|record| record.line.clone()).collect();
    let excerpt = JournalExcerpt { entries, omitted_count: records.skipped_older_count };
    if json { json_line(&excerpt) } else { Ok(record_listing::render(&excerpt)) }
}

/// Formats an incident. `unread_count` is the number of older records that were not read.
fn render(report: &IncidentReport, unread_count: u64, size: OutputSize) -> String {
    let mut lines = match size.columns {
        Some(columns) => wrap(&report.headline, columns),
        None => vec![report.headline.clone()],
    };
    if report.timeline.is_empty() {
        return format!("{}\n", lines.join("\n"));
    }
    lines.push(clip_line(&wording::describe_source(report, unread_count), size));
    lines.push(String::new());

    let mut footer = format_actions_not_taken(report, size);
    // Four more rows are needed: the column headings, an empty line, the note about hidden steps, and the
    // shell's prompt.
    let reserved_rows = lines.len() + footer.len() + 4;
    let max_steps =
        size.rows.map_or(usize::MAX, |rows| rows.saturating_sub(reserved_rows).max(MIN_TIMELINE_STEPS));
    let shown_steps = most_important_steps(&report.timeline, max_steps);
    let hidden_count = report.timeline.len() - shown_steps.len();
    if hidden_count > 0 {
        let subject = report.workload.as_ref().or(report.site.as_ref()).unwrap_or(&report.host);
        footer.push(clip_line(&wording::hidden_steps_note(hidden_count, subject), size));
    }

    lines.extend(timeline_table(report, &shown_steps, size));
    lines.push(String::new());
    lines.extend(footer);
    lines.join("\n") + "\n"
}

fn timeline_table(report: &IncidentReport, shown_steps: &[&TimelineStep], size: OutputSize) -> Vec<String> {
    let widest_reference =
        report.timeline.iter().map(|step| record_reference(step).chars().count()).max().unwrap_or(0);
    let width = widest_reference.max(wording::RECORD_COLUMN_HEADING.len());
    let mut lines = vec![format!(
        "{:>9} {:>8}  {:width$}  {}",
        wording::SECONDS_COLUMN_HEADING,
        wording::LATER_COLUMN_HEADING,
        wording::RECORD_COLUMN_HEADING,
        wording::WHAT_COLUMN_HEADING
    )];

    // The delay is measured from the previous visible step, so that the numbers on the screen add up.
    let mut previous_ms = None;
    for step in shown_steps {
        let offset = format_seconds(step.since_start_ms);
        let delay = format_seconds(previous_ms.map_or(0, |previous_ms| step.since_start_ms - previous_ms));
        previous_ms = Some(step.since_start_ms);
        let text = format!(
            "{offset:>9} {delay:>8}  {:width$}  {}",
            record_reference(step),
            wording::format_step(step)
        );
        lines.push(clip_line(&text, size));
    }
    lines
}

/// Formats the source of a step as `HOST:NUMBER`, which `palisade why` accepts as an argument.
fn record_reference(step: &TimelineStep) -> String {
    step.record_number
        .map_or_else(|| step.recorded_by.clone(), |number| format!("{}:{number}", step.recorded_by))
}

fn format_actions_not_taken(report: &IncidentReport, size: OutputSize) -> Vec<String> {
    if report.actions_not_taken.is_empty() {
        return vec![wording::NOTHING_WITHHELD_MESSAGE.to_owned()];
    }
    let max_actions = if size.rows.is_some() { MAX_ACTIONS_NOT_TAKEN } else { usize::MAX };
    let mut lines = vec![wording::WITHHELD_HEADING.to_owned()];
    lines.extend(
        report.actions_not_taken.iter().take(max_actions).map(|text| clip_line(&format!("- {text}"), size)),
    );
    if report.actions_not_taken.len() > max_actions {
        lines.push(wording::and_more_line(report.actions_not_taken.len() - max_actions));
    }
    lines
}

/// Truncates a line to the width of the terminal if the output has to fit on the screen. Otherwise the
/// terminal wraps the line.
fn clip_line(text: &str, size: OutputSize) -> String {
    match size.columns {
        Some(columns) if size.rows.is_some() => truncate(text, columns),
        Some(_) | None => text.to_owned(),
    }
}

/// Returns the `max_steps` most important steps, in chronological order.
fn most_important_steps(steps: &[TimelineStep], max_steps: usize) -> Vec<&TimelineStep> {
    let mut indices: Vec<usize> = (0..steps.len()).collect();
    indices.sort_by_key(|index| steps.get(*index).map(|step| std::cmp::Reverse(step.importance)));
    indices.truncate(max_steps);
    indices.sort_unstable();
    indices.into_iter().filter_map(|index| steps.get(index)).collect()
}

/// Formats milliseconds as seconds, such as `1.034`. Values of 1000 s or more are shown in minutes, such as
/// `17 min`.
fn format_seconds(ms: i64) -> String {
    let sign = if ms < 0 { "-" } else { "" };
    let magnitude = ms.unsigned_abs();
    if magnitude < 1_000_000 { decimal_seconds(ms) } else { format!("{sign}{} min", magnitude / 60_000) }
}

#[cfg(test)]
mod tests {
    use palisade_agent::testing::TempDir;
    use palisade_journal::testing::{JournalBuilder, three_host_journal, with_b_silent};
    use serde_json::json;

    use super::*;

    fn step(at_ms: i64, importance: u8) -> TimelineStep {
        let text = format!(
            "something of weight {importance}, told at {at_ms} and in many more words than a terminal has columns for"
        );
        TimelineStep {
            since_start_ms: at_ms,
            since_previous_ms: 0,
            recorded_by: "host-1".to_owned(),
            record_number: Some(7),
            text,
            repeat_count: 1,
            importance,
        }
    }

    fn sample_report(step_count: usize) -> IncidentReport {
        IncidentReport {
            host: "host-2".to_owned(),
            site: None,
            workload: None,
            incarnation: Some("0123456789abcdef".to_owned()),
            cause: incident::IncidentCause::Fenced,
            headline: "host-2 was fenced at 14:03:22: not heard for 1.02 s by host-1 (coordinator, quorate 2 of 3); proven off by \
                       bmc-host-2 240 ms later (after 3 tries without a proof: no level could prove: bmc-host-2: no answer within \
                       4000 ms); db runs on host-1, 1.31 s after host-2 was last heard"
                .to_owned(),
            started_at: Some("2026-11-30T14:03:22.000Z".to_owned()),
            source_hosts: vec!["host-1".to_owned()],
            timeline: (0..step_count).map(|index| step(i64::try_from(index).unwrap() * 17, (index % 11) as u8)).collect(),
            actions_not_taken: (0..9).map(|index| format!("thing {index}: {}", "because ".repeat(20))).collect(),
            record_indices: Vec::new(),
            new_host_by_workload: Default::default(),
            needs_other_journal: false,
        }
    }

    #[test]
    fn small_terminal_shows_the_most_important_steps() {
        let small = OutputSize { columns: Some(80), rows: Some(24) };
        for steps in [1, 5, 9, 40, 200] {
            let output = render(&sample_report(steps), 3, small);
            assert!(output.lines().count() <= 23, "{steps}: {}\n{output}", output.lines().count());
            assert!(output.lines().all(|line| line.chars().count() <= 80), "{output}");
            assert!(
                output.starts_with(
                    "host-2 was fenced at 14:03:22: not heard for 1.02 s by host-1 (coordinator,\n"
                ),
                "{output}"
            );
        }
        let output = render(&sample_report(40), 0, small);
        assert!(
            output.contains("weight 10")
                && !output.contains("weight 1,")
                && output.contains("minor lines are hidden"),
            "{output}"
        );
        let all = render(&sample_report(40), 0, OutputSize { columns: None, rows: None });
        assert!(all.lines().next().unwrap().ends_with("last heard"), "the first line is whole");
        assert!(all.contains("weight 1,") && all.contains("thing 8") && !all.contains("are hidden"), "{all}");
    }

    /// The timeline is crowded: 200 workloads start shortly before host `b` is lost, and 200 more after it
    /// has been fenced.
    #[test]
    fn host_loss_and_fence_decision_are_never_hidden() {
        let with_many_workloads = |journal: JournalBuilder, name: &str| {
            (0..200).fold(journal, |journal, index| journal.with_running(20, &format!("{name}{index}")))
        };
        let briefly_lost =
            three_host_journal().with_lost_host(1_000, "b", 0, &["a", "c"]).with_view(100, &["a", "b", "c"]);
        let lost = with_many_workloads(briefly_lost, "web").with_lost_host(9_000, "b", 1_020, &["a", "c"]);
        let fenced =
            lost.with_fence_decision(10, "b", "not heard for 1030 ms").with_off_order(5, "b", "bmc-b");
        let fenced = fenced.with_proof(200, "b", "power_off", "bmc-b acknowledged the off and then read off");
        let records = incident::merge_journals(vec![with_many_workloads(fenced, "db").entries]);
        let report = incident::report_for_host(&records, "b", &ClusterNames::default());
        let output = render(&report, 0, OutputSize { columns: Some(80), rows: Some(24) });
        for step in
            ["loses b (unreachable for 1.02 s)", "decides to fence b", "PROOF power_off", "db199 is running"]
        {
            assert!(output.contains(step), "no {step}:\n{output}");
        }
        assert!(!output.contains("web"), "{output}");
        let moved = "; db0, db1, db2 and 197 more run elsewhere, the last 5.23 s after b was last reachable";
        assert!(report.headline.ends_with(moved), "{}", report.headline);
        assert!(output.lines().count() <= 23, "{output}");
    }

    fn options(about: Option<&str>, journal: &Path) -> Options {
        Options {
            about: about.map(str::to_owned),
            all: false,
            json: false,
            journal: vec![journal.to_owned()],
            config: journal.join("none.toml"),
        }
    }

    #[test]
    fn missing_journal_or_subject_is_an_error() {
        let dir = TempDir::new();
        let error_for = |about: Option<&str>, dir: &Path| run(&options(about, dir)).unwrap_err().message;
        assert!(error_for(None, dir.path()).contains("the audit log is empty"));
        assert!(error_for(Some("b"), dir.path()).contains("there is no host and no workload `b`"));
        assert!(error_for(Some("12"), dir.path()).contains("there is no record with the number 12"));
        assert!(
            error_for(None, &dir.path().join("none"))
                .contains("the agent on this host writes its audit log into this directory")
        );
    }

    #[test]
    fn old_fence_is_found_locally_and_through_the_agent() {
        let dir = TempDir::new();
        let off = "bmc-b acknowledged the off and then read off";
        let fenced = with_b_silent().with_off_order(5, "b", "bmc-b").with_proof(200, "b", "power_off", off);
        three_host_journal()
            .with_idle_records(1_010)
            .followed_by(fenced)
            .with_idle_records(NEWEST_RECORD_COUNT)
            .write(dir.path(), 5_000);
        let (local_report, _) =
            crate::incidents::read_incident(dir.path(), Path::new("none.toml"), "b").unwrap();
        assert_eq!(local_report.cause, incident::IncidentCause::Fenced, "{}", local_report.headline);
        let socket = palisade_agent::testing::agent::spawn_fake_agent(&dir);
        let excerpt = peer_journals::read(&socket, None, "b", &ClusterNames::default()).unwrap();
        let peer_report = incident::report_for_host(
            &incident::merge_journals(vec![excerpt.entries]),
            "b",
            &ClusterNames::default(),
        );
        assert_eq!(peer_report.headline, local_report.headline);
    }

    #[test]
    fn journal_written_by_the_agent_works_in_every_output_format() {
        use palisade_core::record::{self, Event, LostHost, NamedIncarnation};
        let incarnation =
            |host: &str| NamedIncarnation { host: host.to_owned(), life: "0123456789abcdef".to_owned() };
        let dir = TempDir::new();
        let opened = palisade_agent::journal::Journal::open(
            palisade_agent::journal::JournalWriterOptions::new(dir.path().to_owned(), "a", [1; 8]),
        );
        let (mut journal, _durable) = opened.unwrap();
        let lost = vec![LostHost { incarnation: incarnation("b"), silent_ms: 1021 }];
        journal.try_append(&Event::View(record::View { view: vec![incarnation("a")], lost }), None).unwrap();
        let reason_text = "not heard for 1021 ms".into();
        let decided =
            Event::FenceDecided(record::FenceDecided { victim: incarnation("b"), reason_text, reason: None });
        journal.try_append(&decided, None).unwrap();
        journal.try_append(&json!({ "kind": "of_a_later_version" }), None).unwrap();
        palisade_agent::testing::run_async(async { journal.close().await.unwrap() });
        for about in [None, Some("b"), Some("2"), Some("a:2")] {
            assert_eq!(run(&options(about, dir.path())).unwrap(), ExitCode::SUCCESS, "{about:?}");
        }
        let records = read_for_subject(&[dir.path().to_owned()], &ClusterNames::default(), None).unwrap().0;
        let listed = format_overview(&records, &ClusterNames::default(), false).unwrap();
        assert!(
            listed.contains(
                "  b was NOT fenced: no fence command has been sent yet; unreachable for 1.02 s, decided by a"
            ),
            "{listed}"
        );
        let report = incident::report_for_host(&records.records, "b", &ClusterNames::default());
        let output: serde_json::Value = serde_json::from_str(&to_json(&report, &records).unwrap()).unwrap();
        assert_eq!(
            (output["cause"].as_str(), output["records"].as_array().map(Vec::len)),
            (Some("not_fenced"), Some(2))
        );
        // Other programs read these fields, so none may be removed.
        let assert_has_fields = |value: &serde_json::Value, fields: &[&str]| {
            for field in fields {
                assert!(value.get(field).is_some(), "{field} is missing in {value}");
            }
        };
        let fields = [
            "host", "life", "cause", "headline", "since", "told_by", "steps", "not_done", "records",
            "left_out",
        ];
        assert_has_fields(&output, &fields);
        assert_has_fields(&output["steps"][0], &["at_ms", "after_ms", "by", "n", "text", "times", "weight"]);
        assert_has_fields(&output["records"][0], &["n", "time", "boot_ms", "host", "life", "event"]);
        let listed =
            serde_json::from_str(&format_overview(&records, &ClusterNames::default(), true).unwrap())
                .unwrap();
        assert_has_fields(&listed, &["incidents", "left_out"]);
        assert_has_fields(
            &serde_json::from_str(&format_all_records(&records, true).unwrap()).unwrap(),
            &["entries", "left_out"],
        );
        assert!(format_all_records(&records, false).unwrap().contains("of a later version"));
    }
}
