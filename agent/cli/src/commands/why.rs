//! `palisade why`: explains an incident from the audit log, which the code calls the journal.
//!
//! The output starts with a summary: the result, and the steps that led to it. It continues with the actions
//! that the cluster decided not to take. `--all` adds a table of the incident's records.
//! `palisade_journal::incident` analyses the records, and this module lays out the result.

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
use palisade_journal::incident::{self, ClusterNames, IncidentReport, IncidentSummary, TimelineStep};

use crate::command::{CommandError, CommandResult, print};
use crate::config_files::{CONFIG_PATH, JOURNAL_PATH};
use crate::incidents::{IncidentSubject, JournalRecords, find, load_cluster_names, read, read_for_subject};
use crate::record_listing;
use crate::terminal::{self, wrap};

/// The maximum length of the list of actions that the cluster decided not to take, unless `--all` is given.
const MAX_ACTIONS_NOT_TAKEN: usize = 4;

/// Explain what happened to a host, workload or site, and why. Reads the audit log, and works without a running agent.
///
/// The first line is the result. It is followed by each step with its time, and by what was not done and why. Without an argument, the
/// command lists the incidents, one per line.
#[derive(Debug, Args)]
#[command(after_help = examples!("why", "why web", "why b --all"))]
pub(crate) struct Options {
    /// The host, workload or site whose last incident to explain, or the number of an audit record, such as 17 (b:17 with several audit logs).
    #[arg(value_name = "HOST|WORKLOAD|SITE|RECORD")]
    about: Option<String>,
    /// Also list the audit records of the incident. Without an argument, list the records instead of the incidents.
    #[arg(long)]
    all: bool,
    /// Print JSON, including the audit records.
    #[arg(long)]
    json: bool,
    /// The directory of an audit log. Repeat it to merge logs that you copied from other hosts. By default, this host's log is read, and
    /// the other hosts are queried if it does not explain the incident.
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
    let subject_argument = about.as_deref().unwrap_or_default();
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
        let layout = Layout { columns: terminal::size().map(|(columns, _)| columns), shows_all: *all };
        print(&render(&report, subject_argument, records.skipped_older_count, layout));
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

/// How an incident is printed.
#[derive(Clone, Copy)]
struct Layout {
    /// The width of the terminal. `None` if the output is not a terminal.
    columns: Option<usize>,
    /// Whether to print every record, and every action that was not taken.
    shows_all: bool,
}

/// Formats an incident. `subject` is the command's argument, and `unread_count` is the number of older
/// records that were not read.
fn render(report: &IncidentReport, subject: &str, unread_count: u64, layout: Layout) -> String {
    let mut paragraphs = vec![format_summary(&report.summary, layout.columns)];
    if !report.timeline.is_empty() {
        if layout.shows_all {
            paragraphs.push(format_record_table(&report.timeline));
        }
        if layout.shows_all || !report.actions_not_taken.is_empty() {
            paragraphs.push(format_actions_not_taken(report, layout));
        }
        let mut footer = vec![wording::describe_source(report, unread_count)];
        if !layout.shows_all {
            footer.push(wording::records_hint(subject));
        }
        paragraphs.push(footer);
    }
    paragraphs.iter().map(|lines| lines.join("\n") + "\n").collect::<Vec<_>>().join("\n")
}

fn format_summary(summary: &IncidentSummary, columns: Option<usize>) -> Vec<String> {
    let mut lines = wrap_after_margin("", &summary.result, columns);
    for (margin, text) in summary.detail_lines() {
        lines.extend(wrap_after_margin(&margin, text, columns));
    }
    lines
}

/// Wraps `text` to the width of the terminal. The first line starts with `margin`, and the others are
/// indented as far.
fn wrap_after_margin(margin: &str, text: &str, columns: Option<usize>) -> Vec<String> {
    let Some(columns) = columns else { return vec![format!("{margin}{text}")] };
    let width = margin.len();
    let margins = std::iter::once(margin).chain(std::iter::repeat(""));
    let lines = wrap(text, columns.saturating_sub(width));
    margins.zip(lines).map(|(margin, line)| format!("{margin:width$}{line}")).collect()
}

fn format_record_table(steps: &[TimelineStep]) -> Vec<String> {
    let widest_reference = steps.iter().map(|step| record_reference(step).chars().count()).max().unwrap_or(0);
    let width = widest_reference.max(wording::RECORD_COLUMN_HEADING.len());
    let mut lines = vec![format!(
        "{:>9} {:>8}  {:width$}  {}",
        wording::SECONDS_COLUMN_HEADING,
        wording::DELTA_COLUMN_HEADING,
        wording::RECORD_COLUMN_HEADING,
        wording::EVENT_COLUMN_HEADING
    )];
    for step in steps {
        lines.push(format!(
            "{:>9} {:>8}  {:width$}  {}",
            format_seconds(step.since_start_ms),
            format_seconds(step.since_previous_ms),
            record_reference(step),
            wording::format_step(step)
        ));
    }
    lines
}

/// Formats the source of a step as `HOST:NUMBER`, which `palisade why` accepts as an argument.
fn record_reference(step: &TimelineStep) -> String {
    step.record_number
        .map_or_else(|| step.recorded_by.clone(), |number| format!("{}:{number}", step.recorded_by))
}

fn format_actions_not_taken(report: &IncidentReport, layout: Layout) -> Vec<String> {
    if report.actions_not_taken.is_empty() {
        return vec![wording::NOTHING_WITHHELD_MESSAGE.to_owned()];
    }
    let max_actions = if layout.shows_all { usize::MAX } else { MAX_ACTIONS_NOT_TAKEN };
    let mut lines = vec![wording::WITHHELD_HEADING.to_owned()];
    for action in report.actions_not_taken.iter().take(max_actions) {
        lines.extend(wrap_after_margin("- ", action, layout.columns));
    }
    if report.actions_not_taken.len() > max_actions {
        lines.push(wording::and_more_line(report.actions_not_taken.len() - max_actions));
    }
    lines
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

    /// The timeline is crowded: 200 workloads start shortly before host `b` is lost, and 200 more after it
    /// has been fenced.
    fn crowded_report() -> IncidentReport {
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
        incident::report_for_host(&records, "b", &ClusterNames::default())
    }

    #[test]
    fn crowded_incident_fits_on_a_small_terminal() {
        let mut report = crowded_report();
        report.actions_not_taken = (0..9).map(|index| format!("action {index}: a reason")).collect();
        let output = render(&report, "b", 3, Layout { columns: Some(80), shows_all: false });
        let expected = "\
b was fenced, and 200 workloads moved to a
  14:03:23  b became unreachable from a
  14:03:24  a (coordinator, quorate with 2 of 3 votes) decided to fence b:
            unreachable for 1.03 s
  14:03:24  b was confirmed off by bmc-b, 205 ms after the decision
  14:03:28  db0, db1, db2 and 197 more were running on other hosts, the last
            5.23 s after b was last reachable

Not done, and why:
- action 0: a reason
- action 1: a reason
- action 2: a reason
- action 3: a reason
- and 5 more

From the audit log of a, 2026-11-30. Times are UTC. 3 older records were not read.
To see every record, run `palisade why b --all`.
";
        assert_eq!(output, expected);
    }

    #[test]
    fn all_adds_every_record_and_every_action_not_taken() {
        let mut report = crowded_report();
        report.actions_not_taken = (0..9).map(|index| format!("action {index}: a reason")).collect();
        let output = render(&report, "b", 0, Layout { columns: None, shows_all: true });
        assert!(output.starts_with(&format!("{}\n\n", report.summary)), "{output}");
        for text in [
            "loses contact with b (unreachable for 1.02 s)",
            "decides to fence b",
            "PROOF power_off",
            "db100 is running",
            "db199 is running",
            "- action 8",
        ] {
            assert!(output.contains(text), "no {text}:\n{output}");
        }
        assert!(!output.contains("--all"), "{output}");
    }

    /// The web UI and other programs select steps by their importance.
    #[test]
    fn host_loss_and_fence_decision_are_the_most_important_records() {
        let report = crowded_report();
        let important = report.timeline.iter().filter(|step| step.importance >= 8);
        let important = important.map(|step| step.text.as_str()).collect::<Vec<_>>().join("\n");
        for text in ["loses contact with b (", "decides to fence b", "PROOF power_off", "db199 is running"] {
            assert!(important.contains(text), "no {text}:\n{important}");
        }
        assert!(!important.contains("web") && important.lines().count() < 12, "{important}");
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
        assert!(error_for(Some("b"), dir.path()).contains("there is no host or workload named `b`"));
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
        assert!(listed.contains("  b was NOT fenced: no fence command has been sent yet\n"), "{listed}");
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
            "left_out", "summary",
        ];
        assert_has_fields(&output, &fields);
        assert_has_fields(&output["steps"][0], &["at_ms", "after_ms", "by", "n", "text", "times", "weight"]);
        assert_has_fields(&output["summary"], &["result", "steps", "notes"]);
        assert_has_fields(&output["summary"]["steps"][0], &["time", "text"]);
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
