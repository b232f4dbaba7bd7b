//! `palisade why`: the cause first, then what led to what on one screen, then what was not done.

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

/// The most lines about what was not done, where a screen has to hold everything.
const NOT_DONE_MAX: usize = 4;
/// The fewest lines of the time line, however small the screen.
const STEPS_MIN: usize = 5;

/// The paper on which an incident is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Sheet {
    /// Lines are folded or clipped to it; `None`: whoever reads on cuts them.
    columns: Option<usize>,
    /// The number of rows. If there are too few, the least important lines are left out. `None`: no line is left out.
    rows: Option<usize>,
}

impl Sheet {
    /// The operator's terminal; a pipe gets as many lines, each whole.
    fn here(all: bool) -> Self {
        let size = terminal::size();
        let rows = size.map_or(terminal::DEFAULT_ROWS, |(_, rows)| rows);
        Self { columns: size.map(|(columns, _)| columns), rows: (!all).then_some(rows) }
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
        print(&everything(&read(journal, |dir| dir.read_page(None, NEWEST_RECORD_COUNT))?, *json)?);
        return Ok(ExitCode::SUCCESS);
    }
    let names = load_cluster_names(config);
    let (mut records, about) = read_for_subject(journal, &names, about.as_deref())?;
    let account = match about {
        IncidentSubject::Everything => {
            print(&overview(&records, &names, *json)?);
            return Ok(ExitCode::SUCCESS);
        }
        // Journals that are named are told as they are.
        IncidentSubject::Named(_) if *journal == [Path::new(JOURNAL_PATH)] => {
            let told;
            (records, told) =
                peer_journals::extend_from_peers(Path::new(AGENT_SOCKET), records, &names, &about);
            let mut report = told?;
            peer_journals::add_hardware_fault(Path::new(AGENT_SOCKET), &records, &names, &mut report);
            report
        }
        IncidentSubject::Named(_) | IncidentSubject::Record(..) => find(&records, &names, &about)?,
    };
    if *json {
        print(&to_json(&account, &records)?);
    } else {
        print(&render(&account, records.skipped_older_count, Sheet::here(*all)));
    }
    Ok(ExitCode::SUCCESS)
}

fn to_json(account: &IncidentReport, records: &JournalRecords) -> Result<String, CommandError> {
    #[derive(serde::Serialize)]
    struct Incident<'a> {
        #[serde(flatten)]
        account: &'a IncidentReport,
        records: Vec<&'a JournalLine>,
        left_out: u64,
    }
    let entries =
        account.record_indices.iter().filter_map(|at| records.records.get(*at)).map(|moment| &moment.line);
    line(&Incident { account, records: entries.collect(), left_out: records.skipped_older_count })
}

fn line(value: &impl serde::Serialize) -> Result<String, CommandError> {
    serde_json::to_string(value)
        .map(|text| format!("{text}\n"))
        .map_err(|error| CommandError::failed(error.to_string()))
}

/// One line for each thing that happened, the newest last.
fn overview(records: &JournalRecords, names: &ClusterNames, json: bool) -> Result<String, CommandError> {
    let newest = incident::newest_reports(&records.records, names, INCIDENTS_MAX);
    if json {
        return line(&serde_json::json!({ "incidents": newest, "left_out": records.skipped_older_count }));
    }
    let Some((first, last)) = records.records.first().zip(records.records.last()) else {
        return Err(CommandError::failed(wording::empty_journal_message()));
    };
    if newest.is_empty() {
        let (first, last) = (&first.line.time, &last.line.time);
        return Ok(wording::no_incident_message(first, last) + "\n");
    }
    let lines = newest.iter().map(wording::overview_line).chain([wording::USAGE_HINT.to_owned()]);
    Ok(lines.map(|line| line + "\n").collect())
}

/// Every record as it is.
fn everything(records: &JournalRecords, json: bool) -> Result<String, CommandError> {
    let entries: Vec<JournalLine> = records.records.iter().map(|moment| moment.line.clone()).collect();
    let story = JournalExcerpt { entries, omitted_count: records.skipped_older_count };
    if json { line(&story) } else { Ok(record_listing::render(&story)) }
}

fn render(account: &IncidentReport, left_out: u64, sheet: Sheet) -> String {
    let mut head = match sheet.columns {
        Some(columns) => wrap(&account.headline, columns),
        None => vec![account.headline.clone()],
    };
    if account.timeline.is_empty() {
        return format!("{}\n", head.join("\n"));
    }
    head.push(clipped(&wording::describe_source(account, left_out), sheet));
    head.push(String::new());
    let mut undone = not_done(account, sheet);
    let width = account
        .timeline
        .iter()
        .map(|step| record(step).chars().count())
        .max()
        .unwrap_or(0)
        .max(wording::RECORD_COLUMN_HEADING.len());
    let title = format!(
        "{:>9} {:>8}  {:width$}  {}",
        wording::SECONDS_COLUMN_HEADING,
        wording::LATER_COLUMN_HEADING,
        wording::RECORD_COLUMN_HEADING,
        wording::WHAT_COLUMN_HEADING
    );
    // The title, the empty line, the word about what is left out, and the prompt that follows.
    let taken = head.len() + undone.len() + 4;
    let room = sheet.rows.map_or(usize::MAX, |rows| rows.saturating_sub(taken).max(STEPS_MIN));
    let kept = weightiest(&account.timeline, room);
    let missing = account.timeline.len() - kept.len();
    if missing > 0 {
        undone.push(clipped(
            &wording::hidden_steps_note(
                missing,
                account.workload.as_ref().or(account.site.as_ref()).unwrap_or(&account.host),
            ),
            sheet,
        ));
    }
    let mut lines = head;
    lines.push(title);
    let mut before = None;
    for step in kept {
        // The time since the line that is shown, not since one that is not.
        let later = before.map_or(0, |at| step.since_start_ms - at);
        before = Some(step.since_start_ms);
        let (at, later) = (seconds(step.since_start_ms), seconds(later));
        let text = format!("{at:>9} {later:>8}  {:width$}  {}", record(step), wording::format_step(step));
        lines.push(clipped(&text, sheet));
    }
    lines.push(String::new());
    lines.extend(undone);
    lines.join("\n") + "\n"
}

/// How the record is asked for: whose journal, and its number there.
fn record(step: &TimelineStep) -> String {
    step.record_number.map_or_else(|| step.recorded_by.clone(), |n| format!("{}:{n}", step.recorded_by))
}

fn not_done(account: &IncidentReport, sheet: Sheet) -> Vec<String> {
    if account.actions_not_taken.is_empty() {
        return vec![wording::NOTHING_WITHHELD_MESSAGE.to_owned()];
    }
    let most = if sheet.rows.is_some() { NOT_DONE_MAX } else { usize::MAX };
    let mut lines = vec![wording::WITHHELD_HEADING.to_owned()];
    lines
        .extend(account.actions_not_taken.iter().take(most).map(|text| clipped(&format!("- {text}"), sheet)));
    if account.actions_not_taken.len() > most {
        lines.push(wording::and_more_line(account.actions_not_taken.len() - most));
    }
    lines
}

fn clipped(text: &str, sheet: Sheet) -> String {
    // A sheet without an end shows whole lines: the terminal breaks them.
    sheet
        .columns
        .filter(|_| sheet.rows.is_some())
        .map_or_else(|| text.to_owned(), |columns| truncate(text, columns))
}

/// The steps that say most, in their order.
fn weightiest(steps: &[TimelineStep], room: usize) -> Vec<&TimelineStep> {
    let mut places: Vec<usize> = (0..steps.len()).collect();
    places.sort_by_key(|at| steps.get(*at).map(|step| std::cmp::Reverse(step.importance)));
    places.truncate(room);
    places.sort_unstable();
    places.into_iter().filter_map(|at| steps.get(at)).collect()
}

/// `1.034`, or `12 min`.
fn seconds(ms: i64) -> String {
    let sign = if ms < 0 { "-" } else { "" };
    let size = ms.unsigned_abs();
    if size < 1_000_000 { decimal_seconds(ms) } else { format!("{sign}{} min", size / 60_000) }
}

#[cfg(test)]
mod tests {
    use palisade_agent::testing::TempDir;
    use palisade_journal::testing::{JournalBuilder, three_host_journal, with_b_silent};
    use serde_json::json;

    use super::*;

    fn step(at_ms: i64, weight: u8) -> TimelineStep {
        let text = format!(
            "something of weight {weight}, told at {at_ms} and in many more words than a terminal has columns for"
        );
        TimelineStep {
            since_start_ms: at_ms,
            since_previous_ms: 0,
            recorded_by: "host-1".to_owned(),
            record_number: Some(7),
            text,
            repeat_count: 1,
            importance: weight,
        }
    }

    fn account(steps: usize) -> IncidentReport {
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
            timeline: (0..steps).map(|at| step(i64::try_from(at).unwrap() * 17, (at % 11) as u8)).collect(),
            actions_not_taken: (0..9).map(|at| format!("thing {at}: {}", "because ".repeat(20))).collect(),
            record_indices: Vec::new(),
            new_host_by_workload: Default::default(),
            needs_other_journal: false,
        }
    }

    #[test]
    fn it_fits_a_small_terminal_and_keeps_what_says_most() {
        let small = Sheet { columns: Some(80), rows: Some(24) };
        for steps in [1, 5, 9, 40, 200] {
            let told = render(&account(steps), 3, small);
            assert!(told.lines().count() <= 23, "{steps}: {}\n{told}", told.lines().count());
            assert!(told.lines().all(|line| line.chars().count() <= 80), "{told}");
            assert!(
                told.starts_with(
                    "host-2 was fenced at 14:03:22: not heard for 1.02 s by host-1 (coordinator,\n"
                ),
                "{told}"
            );
        }
        let told = render(&account(40), 0, small);
        assert!(
            told.contains("weight 10")
                && !told.contains("weight 1,")
                && told.contains("minor lines are hidden"),
            "{told}"
        );
        let all = render(&account(40), 0, Sheet { columns: None, rows: None });
        assert!(all.lines().next().unwrap().ends_with("last heard"), "the first line is whole");
        assert!(all.contains("weight 1,") && all.contains("thing 8") && !all.contains("are hidden"), "{all}");
    }

    /// Hundreds of workloads start shortly before the host is lost, and others once it is proven dead.
    #[test]
    fn the_loss_and_the_decision_always_stand() {
        let many = |journal: JournalBuilder, name: &str| {
            (0..200).fold(journal, |journal, at| journal.with_running(20, &format!("{name}{at}")))
        };
        let wobbled =
            three_host_journal().with_lost_host(1_000, "b", 0, &["a", "c"]).with_view(100, &["a", "b", "c"]);
        let lost = many(wobbled, "web").with_lost_host(9_000, "b", 1_020, &["a", "c"]);
        let fenced =
            lost.with_fence_decision(10, "b", "not heard for 1030 ms").with_off_order(5, "b", "bmc-b");
        let fenced = fenced.with_proof(200, "b", "power_off", "bmc-b acknowledged the off and then read off");
        let moments = incident::merge_journals(vec![many(fenced, "db").entries]);
        let account = incident::report_for_host(&moments, "b", &ClusterNames::default());
        let told = render(&account, 0, Sheet { columns: Some(80), rows: Some(24) });
        for step in
            ["loses b (unreachable for 1.02 s)", "decides to fence b", "PROOF power_off", "db199 is running"]
        {
            assert!(told.contains(step), "no {step}:\n{told}");
        }
        assert!(!told.contains("web"), "{told}");
        let moved = "; db0, db1, db2 and 197 more run elsewhere, the last 5.23 s after b was last reachable";
        assert!(account.headline.ends_with(moved), "{}", account.headline);
        assert!(told.lines().count() <= 23, "{told}");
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
    fn an_empty_or_missing_journal_and_an_unknown_host_or_record_are_said() {
        let dir = TempDir::new();
        let says = |about: Option<&str>, dir: &Path| run(&options(about, dir)).unwrap_err().message;
        assert!(says(None, dir.path()).contains("the audit log is empty"));
        assert!(says(Some("b"), dir.path()).contains("there is no host and no workload `b`"));
        assert!(says(Some("12"), dir.path()).contains("there is no record with the number 12"));
        assert!(
            says(None, &dir.path().join("none"))
                .contains("the agent on this host writes its audit log into this directory")
        );
    }

    #[test]
    fn a_fence_before_the_newest_records_is_told_on_any_host() {
        let dir = TempDir::new();
        let off = "bmc-b acknowledged the off and then read off";
        let fenced = with_b_silent().with_off_order(5, "b", "bmc-b").with_proof(200, "b", "power_off", off);
        three_host_journal()
            .with_idle_records(1_010)
            .followed_by(fenced)
            .with_idle_records(NEWEST_RECORD_COUNT)
            .write(dir.path(), 5_000);
        let (here, _) = crate::incidents::read_incident(dir.path(), Path::new("none.toml"), "b").unwrap();
        assert_eq!(here.cause, incident::IncidentCause::Fenced, "{}", here.headline);
        let socket = palisade_agent::testing::agent::spawn_fake_agent(&dir);
        let story = peer_journals::read(&socket, None, "b", &ClusterNames::default()).unwrap();
        let there = incident::report_for_host(
            &incident::merge_journals(vec![story.entries]),
            "b",
            &ClusterNames::default(),
        );
        assert_eq!(there.headline, here.headline);
    }

    #[test]
    fn a_real_journal_is_told_listed_and_given_as_json() {
        use palisade_core::record::{self, Event, LostHost, NamedIncarnation};
        let who =
            |host: &str| NamedIncarnation { host: host.to_owned(), life: "0123456789abcdef".to_owned() };
        let dir = TempDir::new();
        let opened = palisade_agent::journal::Journal::open(
            palisade_agent::journal::JournalWriterOptions::new(dir.path().to_owned(), "a", [1; 8]),
        );
        let (mut journal, _durable) = opened.unwrap();
        let lost = vec![LostHost { incarnation: who("b"), silent_ms: 1021 }];
        journal.try_append(&Event::View(record::View { view: vec![who("a")], lost }), None).unwrap();
        let because = "not heard for 1021 ms".into();
        let decided = Event::FenceDecided(record::FenceDecided {
            victim: who("b"),
            reason_text: because,
            reason: None,
        });
        journal.try_append(&decided, None).unwrap();
        journal.try_append(&json!({ "kind": "of_a_later_version" }), None).unwrap();
        palisade_agent::testing::run_async(async { journal.close().await.unwrap() });
        for about in [None, Some("b"), Some("2"), Some("a:2")] {
            assert_eq!(run(&options(about, dir.path())).unwrap(), ExitCode::SUCCESS, "{about:?}");
        }
        let records = read_for_subject(&[dir.path().to_owned()], &ClusterNames::default(), None).unwrap().0;
        let listed = overview(&records, &ClusterNames::default(), false).unwrap();
        assert!(
            listed.contains(
                "  b was NOT fenced: no fence command has been sent yet; unreachable for 1.02 s, decided by a"
            ),
            "{listed}"
        );
        let account = incident::report_for_host(&records.records, "b", &ClusterNames::default());
        let told: serde_json::Value = serde_json::from_str(&to_json(&account, &records).unwrap()).unwrap();
        assert_eq!(
            (told["cause"].as_str(), told["records"].as_array().map(Vec::len)),
            (Some("not_fenced"), Some(2))
        );
        // Never one fewer: programs read them.
        let has = |value: &serde_json::Value, fields: &[&str]| {
            fields
                .iter()
                .for_each(|field| assert!(value.get(field).is_some(), "{field} is missing in {value}"));
        };
        let fields = [
            "host", "life", "cause", "headline", "since", "told_by", "steps", "not_done", "records",
            "left_out",
        ];
        has(&told, &fields);
        has(&told["steps"][0], &["at_ms", "after_ms", "by", "n", "text", "times", "weight"]);
        has(&told["records"][0], &["n", "time", "boot_ms", "host", "life", "event"]);
        let listed =
            serde_json::from_str(&overview(&records, &ClusterNames::default(), true).unwrap()).unwrap();
        has(&listed, &["incidents", "left_out"]);
        has(&serde_json::from_str(&everything(&records, true).unwrap()).unwrap(), &["entries", "left_out"]);
        assert!(everything(&records, false).unwrap().contains("of a later version"));
    }
}
