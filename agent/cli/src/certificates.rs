//! Exports the audit log records of an incident or a drill as a *fence certificate*: a self-contained file
//! that `palisade audit verify` can check on any machine.
//!
//! The audit log is called `journal` in the code. Its records are numbered and form a hash chain.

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

/// The maximum number of records in a certificate.
pub(crate) const RECORDS_MAX: usize = 20_000;

/// The audit log records that a certificate must contain.
pub(crate) struct JournalRange<'a> {
    /// The fenced host, or the name under which the drill is recorded.
    pub(crate) subject: &'a str,
    /// The host that wrote the audit log.
    pub(crate) journal_host: &'a str,
    /// What to print once the certificate has been written to a file.
    pub(crate) summary: &'a str,
    /// The description in the certificate's header.
    pub(crate) headline: &'a str,
    pub(crate) first_record: u64,
    pub(crate) last_record: u64,
}

/// Writes the certificate of the drill that is recorded under `note_name` to `output`.
pub(crate) fn export_drill(note_name: &str, output: &Path) -> Result<(), CommandError> {
    let journal = Path::new(JOURNAL_PATH);
    let mut first_record = None;
    let mut final_report = None;
    let scan_result = journal::scan_kind(journal, "job", |line| {
        if let Some(job) = job_record_in(&line).filter(|job| job.note_name == note_name) {
            first_record.get_or_insert(line.number);
            if job.report.is_some() {
                final_report = Some((line.number, line.host, job.text));
            }
        }
    });
    scan_result.map_err(|error| CommandError::failed(format!("{JOURNAL_PATH}: {error}")))?;

    let (Some(first_record), Some((last_record, host, headline))) = (first_record, final_report) else {
        return Err(CommandError::failed(
            "this host's audit log does not include the end of the drill. Run this command on a host that was a member at that time",
        ));
    };
    let range = JournalRange {
        subject: note_name,
        journal_host: &host,
        summary: &headline,
        headline: &headline,
        first_record,
        last_record,
    };
    write_certificate(&range, journal, Path::new(CONFIG_PATH), Some(output)).map(drop)
}

/// Creates and verifies the certificate for `range`. Writes it to the file `output`, or to standard output.
pub(crate) fn write_certificate(
    range: &JournalRange<'_>,
    journal: &Path,
    config: &Path,
    output: Option<&Path>,
) -> CommandResult {
    let JournalRange { subject, journal_host, summary, headline, first_record, last_record } = *range;
    let copied = copy_records(journal, first_record)?;
    let last_included = copied.newest.0.min(first_record + copied.lines.len() as u64 - 1);
    if last_included < last_record {
        return Err(CommandError::failed(format!(
            "the incident is too long for a fence certificate, which holds at most {RECORDS_MAX} records and {BYTES_MAX} bytes. Copy \
             the audit log directory {} instead",
            journal.display()
        )));
    }
    let created_at = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    let bytes = certificate::create(
        subject,
        journal_host,
        headline,
        &copied.lines,
        first_record,
        copied.newest,
        &created_at,
    )
    .map_err(|error| CommandError::failed(error.to_string()))?;
    // Verify the certificate now, so that the operator does not hand out an invalid one.
    if let Err(flaw) = certificate::verify(&bytes, &configured_operators(config)) {
        return Err(CommandError::failed(format!(
            "no fence certificate was created, because the audit log was changed or damaged. Record {}: {flaw}. To check the whole audit log, run \
             `palisade audit verify {}`",
            first_record + flaw.line.saturating_sub(2),
            journal.display()
        )));
    }
    match output {
        None => print(&String::from_utf8_lossy(&bytes)),
        Some(path) => {
            write_new_file(path, &bytes)?;
            print(&format!(
                "{summary}\nWrote the audit records {first_record} to {last_included} of host {journal_host} to {}. To check this file, run `palisade audit verify {}`\n",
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

/// Returns the configured operators, whose keys verify signed commands. Returns none if the configuration
/// cannot be loaded.
pub(crate) fn configured_operators(config: &Path) -> Vec<Operator> {
    load_usable(config).map_or_else(|_| Vec::new(), |usable| usable.config.cluster().operators.clone())
}

struct CopiedRecords {
    lines: Vec<Vec<u8>>,
    /// The number and hash of the newest record in the whole audit log, which need not be among `lines`.
    newest: (u64, LineHash),
}

/// Copies consecutive raw lines from the audit log, starting at record `first`, until the certificate is
/// full.
fn copy_records(journal: &Path, first: u64) -> Result<CopiedRecords, CommandError> {
    let mut copied = CopiedRecords { lines: Vec::new(), newest: (0, LineHash::NONE) };
    let mut copied_bytes = 0;
    let to_command_error =
        |error: std::io::Error| CommandError::failed(format!("{}: {error}", journal.display()));
    let mut is_truncated = false;
    let scan_result = journal::scan_raw(journal, first, |raw, hash, number| {
        copied.newest = (number, hash);
        // SAFE-12 (`agent/ARCHITECTURE.md`): the certificate is built in memory, so its size must be bounded.
        let fits = copied.lines.len() < RECORDS_MAX && copied_bytes + raw.len() < BYTES_MAX - (1 << 20);
        is_truncated = !fits || number > first + copied.lines.len() as u64;
        if is_truncated {
            return ControlFlow::Break(());
        }
        if number == first + copied.lines.len() as u64 {
            copied_bytes += raw.len() + 1;
            copied.lines.push(raw.to_vec());
        }
        ControlFlow::Continue(())
    });
    scan_result.map_err(to_command_error)?;
    if is_truncated {
        let last = journal::read_page(journal, None, 1).map_err(to_command_error)?.entries.pop();
        let scan_result = journal::scan_raw(
            journal,
            last.map_or(copied.newest.0, |line| line.number),
            |_, hash, number| {
                copied.newest = (number, hash);
                ControlFlow::Continue(())
            },
        );
        scan_result.map_err(to_command_error)?;
    }
    Ok(copied)
}
