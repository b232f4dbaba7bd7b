//! Exports a part of the audit log as a fence certificate, for an incident or a drill.

use std::ops::ControlFlow;
use std::path::Path;
use std::process::ExitCode;
use std::time::SystemTime;

use palisade_config::Operator;
use palisade_core::record;
use palisade_journal::certificate::{self, BYTES_MAX};
use palisade_journal::{self as journal, JournalLine, LineHash, incident};
use palisade_os::config_file::accepted::load_usable;

use crate::command::{CommandError, CommandResult, print, write_new_file};
use crate::config_files::{CONFIG_PATH, JOURNAL_PATH};

/// The most records of a certificate; what is newer is named by its number alone.
pub(crate) const RECORDS_MAX: usize = 20_000;

/// The records of a journal that a certificate must have.
pub(crate) struct JournalRange<'a> {
    /// The host, or the note of the drill.
    pub(crate) subject: &'a str,
    pub(crate) journal_host: &'a str,
    pub(crate) headline: &'a str,
    pub(crate) first_record: u64,
    pub(crate) last_record: u64,
}

/// Writes the certificate of the drill whose note has this name.
pub(crate) fn export_drill(note: &str, out: &Path) -> CommandResult {
    let (journal, mut first, mut end) = (Path::new(JOURNAL_PATH), None, None);
    let scanned = journal::scan_kind(journal, "job", |line| {
        if let Some(job) = job_record_in(&line).filter(|job| job.note_name == note) {
            first.get_or_insert(line.number);
            end = job.report.map(|_| (line.number, line.host, job.text)).or(end.take());
        }
    });
    scanned.map_err(|error| CommandError::failed(format!("{JOURNAL_PATH}: {error}")))?;
    let (first, (last, host, headline)) = first.zip(end).ok_or_else(|| {
        CommandError::failed("this host's audit log does not have the end of the drill. Run this command on a host that was a member then")
    })?;
    write_certificate(
        &JournalRange {
            subject: note,
            journal_host: &host,
            headline: &headline,
            first_record: first,
            last_record: last,
        },
        journal,
        Path::new(CONFIG_PATH),
        Some(out),
    )
}

/// Makes and verifies the certificate for `part`, and writes it to `out` or prints it.
pub(crate) fn write_certificate(
    part: &JournalRange<'_>,
    journal: &Path,
    config: &Path,
    out: Option<&Path>,
) -> CommandResult {
    let JournalRange {
        subject: about,
        journal_host: journal_of,
        headline,
        first_record: first,
        last_record: last,
    } = *part;
    let copied = copy(journal, first)?;
    let held_until = copied.newest.0.min(first + copied.lines.len() as u64 - 1);
    if held_until < last {
        return Err(CommandError::failed(format!(
            "the incident is too long for a fence certificate, which holds at most {RECORDS_MAX} records and {BYTES_MAX} bytes. Copy \
             the audit log directory {} instead",
            journal.display()
        )));
    }
    let made = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    let bytes = certificate::create(about, journal_of, headline, &copied.lines, first, copied.newest, &made)
        .map_err(|error| CommandError::failed(error.to_string()))?;
    // A certificate that would not pass the verification is not handed out.
    if let Err(flaw) = certificate::verify(&bytes, &configured_operators(config)) {
        return Err(CommandError::failed(format!(
            "no fence certificate was made, because the audit log was changed or damaged. Record {}: {flaw}. To check the whole audit log, run \
             `palisade audit verify {}`",
            first + flaw.line.saturating_sub(2),
            journal.display()
        )));
    }
    match out {
        None => print(&String::from_utf8_lossy(&bytes)),
        Some(path) => {
            write_new_file(path, &bytes)?;
            print(&format!(
                "{headline}\nWrote the audit records {first} to {held_until} of host {journal_of} to {}. To check this file, run `palisade audit verify {}`\n",
                path.display(),
                path.display()
            ));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The job record in a line of the audit log, if the line has one.
pub(crate) fn job_record_in(line: &JournalLine) -> Option<record::Job> {
    incident::parse_event(line)?.as_kind::<record::Job>().cloned()
}

/// Those of a configuration that may not be there.
pub(crate) fn configured_operators(config: &Path) -> Vec<Operator> {
    load_usable(config).map_or_else(|_| Vec::new(), |usable| usable.config.cluster().operators.clone())
}

struct Copied {
    lines: Vec<Vec<u8>>,
    newest: (u64, LineHash),
}

/// The journal's lines from `first` on, as they lie there.
fn copy(journal: &Path, first: u64) -> Result<Copied, CommandError> {
    let mut copied = Copied { lines: Vec::new(), newest: (0, LineHash::NONE) };
    let mut bytes = 0;
    let failed = |error: std::io::Error| CommandError::failed(format!("{}: {error}", journal.display()));
    let mut is_cut = false;
    let scanned = journal::scan_raw(journal, first, |raw, hash, n| {
        copied.newest = (n, hash);
        // SAFE-12: a certificate is held in memory.
        let fits = copied.lines.len() < RECORDS_MAX && bytes + raw.len() < BYTES_MAX - (1 << 20);
        is_cut = !fits || n > first + copied.lines.len() as u64;
        if is_cut {
            return ControlFlow::Break(());
        }
        if n == first + copied.lines.len() as u64 {
            bytes += raw.len() + 1;
            copied.lines.push(raw.to_vec());
        }
        ControlFlow::Continue(())
    });
    scanned.map_err(failed)?;
    if is_cut {
        let last = journal::read_page(journal, None, 1).map_err(failed)?.entries.pop();
        let scanned =
            journal::scan_raw(journal, last.map_or(copied.newest.0, |line| line.number), |_, hash, n| {
                copied.newest = (n, hash);
                ControlFlow::Continue(())
            });
        scanned.map_err(failed)?;
    }
    Ok(copied)
}
