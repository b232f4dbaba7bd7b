//! `palisade audit`: exports incidents from the audit log, and verifies exports and whole logs.
//!
//! Each host's audit log (the *journal*) is a hash chain of numbered records. A *fence certificate* is the
//! excerpt of that chain that covers one incident, such as the fencing (forced power-off) of a host. A
//! certificate can be verified on any machine. Root on a host could rewrite the host's whole chain, so the
//! certificates of several hosts are also compared with each other.

use std::fs::File;
use std::io::Read;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use palisade_client::sanitize_line;
use palisade_config::Operator;
use palisade_core::record::{self, Event};
use palisade_journal::certificate::cross_check::{self, CrossCheckResult};
use palisade_journal::certificate::{self, BYTES_MAX, OperatorAction, VerifiedCertificate};
use palisade_journal::incident::{self, IncidentReport};
use palisade_journal::{self as journal, ChainError, ChainErrorKind, JournalLine};

use crate::certificates::{
    JournalRange, RECORDS_MAX, configured_operators, job_record_in, write_certificate,
};
use crate::command::{CommandError, CommandResult, print};
use crate::config_files::{CONFIG_PATH, JOURNAL_PATH, load_config};
use crate::{drills, incidents};

/// The maximum number of records from before an incident that its certificate includes. These records show
/// the membership and the state of the cluster when the incident began.
const CONTEXT_RECORDS: u64 = 500;
/// The exit status of [`CommandError::usage`]. Here it means that an argument could not be checked at all.
const USAGE_EXIT_STATUS: u8 = 2;

/// Verify the audit log, or export an incident from it as a fence certificate.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Export the audit records of an incident as a fence certificate, which can be verified on any machine.
    Export(ExportOptions),
    /// Verify certificates or whole audit logs, offline. Certificates of several hosts are compared with each other.
    ///
    /// Exit status 0: everything is valid. 1: something is invalid, and the output names the first invalid line.
    Verify(VerifyOptions),
}

#[derive(Debug, Args)]
struct ExportOptions {
    /// The host whose last incident to export, or the number of an audit record from another incident.
    #[arg(value_name = "HOST|RECORD")]
    about: String,
    /// The file for the certificate. An existing file is never overwritten. By default the certificate is printed.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// The audit log's directory.
    #[arg(long, value_name = "DIR", default_value = JOURNAL_PATH)]
    journal: PathBuf,
    /// The configuration, which lists the fence devices and the operators. Optional.
    #[arg(long, value_name = "FILE", default_value = CONFIG_PATH)]
    config: PathBuf,
}

#[derive(Debug, Args)]
struct VerifyOptions {
    /// The fence certificates or audit log directories to verify.
    #[arg(required = true, value_name = "FILE|DIR")]
    paths: Vec<PathBuf>,
    /// The configuration that lists the operators whose signatures are accepted. By default, the configuration of this host.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// An operator's public key (NAME.pub). May be repeated.
    #[arg(long, value_name = "FILE")]
    operator: Vec<PathBuf>,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    match &options.command {
        Command::Export(options) => export(options),
        Command::Verify(options) => verify(options),
    }
}

fn export(options: &ExportOptions) -> CommandResult {
    let ExportOptions { about, out, journal, config } = options;
    let (incident, records) = incidents::read_incident(journal, config, about)?;
    let Some((first_record, last_record)) = records_to_export(&incident, &records) else {
        return Err(CommandError::failed(format!(
            "the audit log has no incident to export: {}. To list the incidents, run `palisade why`",
            incident.summary.result
        )));
    };
    let journal_host =
        records.iter().find(|record| record.number == first_record).map_or("", |record| record.host.as_str());
    let range = JournalRange {
        subject: &incident.host,
        journal_host,
        summary: &incident.summary.to_string(),
        headline: &incident.headline,
        first_record,
        last_record,
    };
    write_certificate(&range, journal, config, out.as_deref())
}

/// Returns the numbers of the first and the last record for the certificate of `incident`.
///
/// The range begins up to [`CONTEXT_RECORDS`] before the incident, but stays within the incarnation (one run
/// of the agent) that wrote the incident's first record.
fn records_to_export(incident: &IncidentReport, records: &[JournalLine]) -> Option<(u64, u64)> {
    let incident_records = || incident.record_indices.iter().filter_map(|index| records.get(*index));
    let start = incident_records().min_by_key(|record| record.number)?;
    let last_number = incident_records().map(|record| record.number).max()?;

    let context = start.number.saturating_sub(CONTEXT_RECORDS)..=start.number;
    let first_number = records
        .iter()
        .filter(|record| context.contains(&record.number) && record.incarnation == start.incarnation)
        .map(|record| record.number)
        .min()
        .unwrap_or(start.number);
    Some((first_number, last_number))
}

fn verify(options: &VerifyOptions) -> CommandResult {
    let operators = load_trusted_operators(options.config.as_deref(), &options.operator)?;

    let mut report = String::new();
    let mut is_valid = true;
    let mut certificates = Vec::new();
    for path in &options.paths {
        let description = if path.is_dir() {
            verify_journal(path, &operators)
        } else {
            verify_certificate(path, &operators).map(|certificate| {
                let description = describe_certificate(path, &certificate);
                certificates.push(certificate);
                description
            })
        };
        match description {
            Ok(description) => report.push_str(&description),
            Err(error) if error.exit_status == USAGE_EXIT_STATUS => return Err(error),
            Err(error) => {
                is_valid = false;
                report.push_str(&format!("{}: NOT VALID: {}\n", path.display(), error.message));
            }
        }
    }

    for finding in &cross_check::cross_check(&certificates) {
        if matches!(finding, CrossCheckResult::Contradict { .. }) {
            is_valid = false;
        }
        report.push_str(&describe_cross_check(finding));
    }
    if let Some(first) = certificates.first() {
        report.push_str(&describe_limits_of_verification(first, certificates.len()));
    }

    print(&report);
    if !is_valid {
        return Err(CommandError::failed(
            "at least one fence certificate or audit log is not valid. Look for NOT VALID or CONTRADICT in the output above",
        ));
    }
    Ok(ExitCode::SUCCESS)
}

fn verify_certificate(path: &Path, operators: &[Operator]) -> Result<VerifiedCertificate, CommandError> {
    let read_error = |error: std::io::Error| CommandError::usage(format!("{}: {error}", path.display()));
    let mut bytes = Vec::new();
    let file = File::open(path).map_err(read_error)?;
    // SAFE-12: the file is untrusted input, so the amount that is read is bounded.
    file.take(BYTES_MAX as u64 + 1).read_to_end(&mut bytes).map_err(read_error)?;
    if bytes.len() > BYTES_MAX {
        return Err(CommandError::failed(format!("not a fence certificate: larger than {BYTES_MAX} bytes")));
    }
    let bytes = certificate::normalize(&bytes);
    if !certificate::is_certificate(&bytes) && path.extension().is_some_and(|extension| extension == "jsonl")
    {
        return Err(CommandError::usage(format!(
            "{}: an audit log can only be verified as a whole. Run the command with the audit log's directory instead",
            path.display()
        )));
    }
    certificate::verify(&bytes, operators).map_err(|error| CommandError::failed(error.to_string()))
}

fn describe_certificate(path: &Path, certificate: &VerifiedCertificate) -> String {
    let VerifiedCertificate { header, records, last_hash, operator_actions } = certificate;
    let last_number = records.last().map_or(header.first_record_number, |record| record.number);
    let position = match certificate.omitted_records() {
        0 => "the newest record".to_owned(),
        count => format!("followed by {count} more"),
    };
    let mut text = format!(
        "{}: valid\n  audit records {} to {last_number} of host {}, none missing. When the certificate was created ({}), record {last_number} was {position}\n  hash of record {last_number}: {last_hash}\n  {}\n",
        path.display(),
        header.first_record_number,
        header.journal_host,
        header.created_at,
        summarize_incident(certificate)
    );
    text.extend(operator_actions.iter().map(describe_operator_action));
    text
}

/// Describes the drill or the incident that a certificate covers.
///
/// The certificate's header has a headline too. The hash chain does not protect the header, so the summary is
/// derived from the records instead.
fn summarize_incident(certificate: &VerifiedCertificate) -> String {
    let subject = &certificate.header.subject_host;
    let drill_json = certificate
        .records
        .iter()
        .rev()
        .filter_map(job_record_in)
        .filter(|job| job.note_name == *subject)
        .find_map(|job| job.report);
    if let Some(drill) = drill_json.and_then(|json| serde_json::from_str(&json).ok()) {
        return drills::format_report(&drill).lines().map(sanitize_line).collect::<Vec<_>>().join("\n  ");
    }
    let timeline = incident::merge_journals(vec![certificate.records.clone()]);
    let report = incident::report_for_host(&timeline, subject, &incident::ClusterNames::default());
    report.summary.to_string().replace('\n', "\n  ")
}

fn describe_operator_action(action: &OperatorAction) -> String {
    let OperatorAction { record_number, description, signer, has_unknown_key } = action;
    let signature_status = match signer {
        Some(signer) => format!("The statement is signed by {signer}, and the signature is valid"),
        None if *has_unknown_key => {
            "The statement is signed with an unknown key. To check the signature, add the operator's public key with --operator"
                .to_owned()
        }
        None => "The statement is NOT signed, so root on the audit log's host may have forged it".to_owned(),
    };
    format!("  record {record_number}: an operator {description}. {signature_status}\n")
}

fn describe_cross_check(finding: &CrossCheckResult) -> String {
    match finding {
        CrossCheckResult::Agree { reporter, prover, victim, proof } => format!(
            "hosts {reporter} and {prover} agree that host {victim} is off. The certificate of {prover} has the proof ({proof}), and {reporter} recorded \
             that {prover} had a proof\n"
        ),
        CrossCheckResult::Contradict { reporter, prover, victim } => format!(
            "hosts {reporter} and {prover} CONTRADICT each other. {reporter} recorded that {prover} had proof that host {victim} is off, but the \
             certificate of {prover} has no such proof from that time. One of the two audit logs was changed\n"
        ),
        CrossCheckResult::ProverCertificateMissing { reporter, prover, victim } => format!(
            "host {reporter} recorded that host {prover} has proof that host {victim} is off. To see the proof, run `palisade audit export {victim}` \
             on {prover}\n"
        ),
    }
}

/// Explains which kinds of forgery a successful verification does not rule out.
fn describe_limits_of_verification(certificate: &VerifiedCertificate, certificate_count: usize) -> String {
    let host = &certificate.header.journal_host;
    let advice = if certificate_count > 1 {
        "If the fence certificates of several hosts agree, one host alone cannot have forged the records."
    } else {
        "To find out whether the records were forged, also verify the fence certificates of other hosts."
    };
    format!(
        "Valid means that no record was changed, moved or removed after it was written. Root on host {host} could still have \
         rewritten all records, or removed the last ones. {advice}\n"
    )
}

/// Verifies the hash chain and the operators' signatures of the whole audit log in `dir`, and describes the
/// result.
fn verify_journal(dir: &Path, operators: &[Operator]) -> Result<String, CommandError> {
    let summary = journal::verify(dir).map_err(|error| {
        let could_not_open = matches!(error.kind, ChainErrorKind::Unreadable(_)) && error.line == 0;
        if could_not_open {
            CommandError::usage(error.to_string())
        } else {
            CommandError::failed(explain_chain_error(&error))
        }
    })?;
    if summary.file_count == 0 {
        return Err(CommandError::usage(format!(
            "{}: there is no audit log in this directory. The Palisade agent keeps its audit log in {JOURNAL_PATH}",
            dir.display()
        )));
    }

    let mut text = format!(
        "{}: valid\n  audit records {} to {} in {} files, none missing\n  hash of the newest record: {}\n",
        dir.display(),
        summary.first_number,
        summary.last_number,
        summary.file_count,
        summary.last_hash
    );
    if summary.first_number > 1 {
        text.push_str("  older audit records were deleted by rotation\n");
    }
    if summary.unfinished_bytes > 0 {
        text.push_str("  the last line of the audit log is incomplete, because the agent was still writing it or a crash cut it off\n");
    }

    let statements = read_operator_statements(dir)?;
    let actions =
        certificate::verify_operator_actions(&statements, operators).map_err(|(index, reason)| {
            let number = statements.get(index).map_or(0, |record| record.number);
            CommandError::failed(format!(
                "audit log record {number}: the operator's signature is not valid: {reason}"
            ))
        })?;
    text.extend(actions.iter().map(describe_operator_action));
    Ok(text)
}

/// Returns the first [`RECORDS_MAX`] records that contain a statement by an operator.
fn read_operator_statements(dir: &Path) -> Result<Vec<JournalLine>, CommandError> {
    let mut statements = Vec::new();
    let scanned = journal::scan(dir, |line| {
        let event = serde_json::from_value(line.event.clone());
        let has_statement = matches!(event, Ok(Event::Operator(record::Operator { statement: Some(_), .. })));
        if has_statement && statements.len() < RECORDS_MAX {
            statements.push(line);
        }
        ControlFlow::Continue(())
    });
    scanned.map_err(|error| CommandError::usage(format!("{}: {error}", dir.display())))?;
    Ok(statements)
}

fn explain_chain_error(error: &ChainError) -> String {
    let explanation = match &error.kind {
        ChainErrorKind::Unreadable(_) => "",
        ChainErrorKind::HashMismatch => ": the line was changed after it was written, or the disk is damaged",
        ChainErrorKind::InvalidRecord(_) => ": the line was not written by a Palisade agent",
        ChainErrorKind::BrokenLink => ": the previous line was changed, or a line was added or removed",
        ChainErrorKind::UnexpectedNumber { .. } => ": lines were removed or reordered",
    };
    format!("{error}{explanation}")
}

/// Returns the operators whose signatures are accepted: those in the configuration, and one for each key
/// file.
fn load_trusted_operators(
    config: Option<&Path>,
    key_files: &[PathBuf],
) -> Result<Vec<Operator>, CommandError> {
    let mut operators = match config {
        Some(path) => load_config(path)?.operators.clone(),
        None => configured_operators(Path::new(CONFIG_PATH)),
    };
    for path in key_files {
        let mut line = String::new();
        let read = File::open(path).and_then(|file| file.take(4096).read_to_string(&mut line));
        read.map_err(|error| CommandError::usage(format!("{}: {error}", path.display())))?;
        let name = path.file_stem().map_or_else(|| "?".into(), |name| name.to_string_lossy());
        operators.push(Operator::from_public_key(&name, &line).ok_or_else(|| {
            let path = path.display();
            CommandError::usage(format!(
                "{path}: not an OpenSSH Ed25519 public key. Use the file that ends in .pub"
            ))
        })?);
    }
    Ok(operators)
}

#[cfg(test)]
mod tests {
    use palisade_agent::journal::{Journal, JournalWriterOptions as JournalOptions};
    use palisade_agent::testing::TempDir;
    use palisade_core::record::{self, NamedIncarnation};

    use super::*;

    fn write_journal(dir: &Path, host: &str, events: &[Event]) {
        let opened = Journal::open(JournalOptions::new(dir.to_owned(), host, [1; 8]));
        let (mut journal, _durable) = opened.unwrap();
        events.iter().for_each(|event| journal.try_append(event, None).unwrap());
        palisade_agent::testing::run_async(async { journal.close().await.unwrap() });
    }

    fn dead_event(proof: &str, evidence: &str) -> Event {
        let victim = NamedIncarnation { host: "b".to_owned(), life: "0123456789abcdef".to_owned() };
        Event::Dead(record::Dead {
            victim,
            proof_kind: proof.to_owned(),
            evidence: evidence.to_owned(),
            basis: None,
        })
    }

    fn export_events(dir: &TempDir, host: &str, events: &[Event]) -> PathBuf {
        let (journal_dir, out) = (dir.path().join(host), dir.path().join(format!("{host}.cert")));
        write_journal(&journal_dir, host, events);
        let options = ExportOptions {
            about: "b".to_owned(),
            out: Some(out.clone()),
            journal: journal_dir,
            config: dir.path().join("none.toml"),
        };
        assert_eq!(export(&options).unwrap(), ExitCode::SUCCESS);
        assert!(
            export(&options).unwrap_err().message.contains("Choose another file name"),
            "not over an existing one"
        );
        out
    }

    fn verify_paths(paths: &[&Path]) -> CommandResult {
        verify(&VerifyOptions {
            paths: paths.iter().map(|path| path.to_path_buf()).collect(),
            config: None,
            operator: Vec::new(),
        })
    }

    #[test]
    fn certificates_are_verified_and_cross_checked() {
        let dir = TempDir::new();
        let a = export_events(
            &dir,
            "a",
            &[dead_event("power_off", "bmc-b acknowledged the off and then read off")],
        );
        let c = export_events(&dir, "c", &[dead_event("gossiped", "a holds the proof")]);
        assert_eq!(verify_paths(&[&a, &c, &dir.path().join("a")]).unwrap(), ExitCode::SUCCESS);
        let text = describe_certificate(&a, &verify_certificate(&a, &[]).unwrap());
        assert!(text.lines().skip(1).all(|line| line.starts_with("  ")), "{text}");
        // A completely rewritten audit log is valid on its own. The forgery only shows when that log lacks a
        // proof that the certificate of `c` attributes to host `a`.
        let rewritten = TempDir::new();
        let a = export_events(&rewritten, "a", &[dead_event("left", "its own word")]);
        assert_eq!(verify_paths(&[&a]).unwrap(), ExitCode::SUCCESS);
        let unrelated = export_events(&rewritten, "x", &[dead_event("left", "its own word")]);
        assert_eq!(verify_paths(&[&unrelated, &c]).unwrap(), ExitCode::SUCCESS, "of another host");
        palisade_testing::remove_dir_all(rewritten.path().join("a")).unwrap();
        palisade_testing::remove_file(&a).unwrap();
        let victim = NamedIncarnation { host: "b".to_owned(), life: "0123456789abcdef".to_owned() };
        let decided =
            Event::FenceDecided(record::FenceDecided { victim, reason_text: "x".to_owned(), reason: None });
        let a = export_events(&rewritten, "a", &[decided]);
        assert_eq!(verify_paths(&[&a, &c]).unwrap_err().exit_status, 1);
    }

    #[test]
    fn invalid_and_missing_files_have_different_exit_statuses() {
        let dir = TempDir::new();
        let cert =
            export_events(&dir, "a", &[dead_event("power_off", "x read off"), dead_event("left", "y")]);
        let mut text = std::fs::read_to_string(&cert).unwrap();
        text = text.replace("power_off", "power_ofF");
        std::fs::write(&cert, text).unwrap();
        assert_eq!(verify_paths(&[&cert]).unwrap_err().exit_status, 1);
        assert_eq!(verify_paths(&[&dir.path().join("nowhere")]).unwrap_err().exit_status, 2);
        let file = palisade_testing::read_dir(dir.path().join("a")).unwrap().next().unwrap().unwrap().path();
        assert!(verify_paths(&[&file]).unwrap_err().message.contains("the audit log's directory"));
        let mut text = std::fs::read_to_string(&file).unwrap();
        text = text.replace("power_off", "power_ofF");
        std::fs::write(&file, text).unwrap();
        assert_eq!(verify_paths(&[&dir.path().join("a")]).unwrap_err().exit_status, 1);
    }
}
