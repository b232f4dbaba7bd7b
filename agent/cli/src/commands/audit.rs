//! `palisade audit`: the fence certificate, made on a host and verified anywhere; the journal's chain.

use std::fs::File;
use std::io::Read;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use palisade_client::sanitize_line;
use palisade_config::Operator;
use palisade_core::record::{self, Event};
use palisade_journal::certificate::{self, BYTES_MAX, OperatorAction, VerifiedCertificate, cross_check};
use palisade_journal::incident::{self, IncidentReport};
use palisade_journal::{self as journal, ChainError, ChainErrorKind, JournalLine};

use crate::certificates::{
    JournalRange, RECORDS_MAX, configured_operators, job_record_in, write_certificate,
};
use crate::command::{CommandError, CommandResult, print};
use crate::config_files::{CONFIG_PATH, JOURNAL_PATH, load_config};
use crate::{drills, incidents};

/// So many records before an incident may stand in its certificate, so that it shows who was counted and what stood.
const CONTEXT_RECORDS: u64 = 500;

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
    /// Exit status 0: everything is valid. 1: something is not valid, and the first line that is not valid is named.
    Verify(VerifyOptions),
}

#[derive(Debug, Args)]
struct ExportOptions {
    /// A host, to export its last incident. Or the number of an audit record of another incident.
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
    let (account, entries) = incidents::read_incident(journal, config, about)?;
    let (first, last) = range(&account, &entries).ok_or_else(|| {
        CommandError::failed(format!(
            "the audit log has no incident to export: {}. To list the incidents, run `palisade why`",
            account.headline
        ))
    })?;
    let journal_of =
        entries.iter().find(|entry| entry.number == first).map_or("", |entry| entry.host.as_str());
    write_certificate(
        &JournalRange {
            subject: &account.host,
            journal_host: journal_of,
            headline: &account.headline,
            first_record: first,
            last_record: last,
        },
        journal,
        config,
        out.as_deref(),
    )
}

/// From the beginning of the life that tells (if that is near) to the incident's last record.
fn range(account: &IncidentReport, entries: &[JournalLine]) -> Option<(u64, u64)> {
    let of_it = || account.record_indices.iter().filter_map(|at| entries.get(*at));
    let (begins, last) = (of_it().map(|entry| entry.number).min()?, of_it().map(|entry| entry.number).max()?);
    let life = &of_it().find(|entry| entry.number == begins)?.incarnation;
    let from = begins.saturating_sub(CONTEXT_RECORDS);
    let near =
        entries.iter().filter(|entry| (from..=begins).contains(&entry.number) && entry.incarnation == *life);
    Some((near.map(|entry| entry.number).min().unwrap_or(begins), last))
}

fn verify(options: &VerifyOptions) -> CommandResult {
    let VerifyOptions { paths, config, operator } = options;
    let operators = operators(config.as_deref(), operator)?;
    let (mut text, mut holds) = (String::new(), true);
    let mut shown = Vec::new();
    for path in paths {
        let told = if path.is_dir() {
            journal_of(path, &operators)
        } else {
            one(path, &operators).map(|certificate| {
                let told = certificate_in_words(path, &certificate);
                shown.push(certificate);
                told
            })
        };
        match told {
            Ok(told) => text.push_str(&told),
            Err(failure) if failure.exit_status == 2 => return Err(failure),
            Err(failure) => {
                holds = false;
                text.push_str(&format!("{}: NOT VALID: {}\n", path.display(), failure.message));
            }
        }
    }
    let findings = cross_check::cross_check(&shown);
    holds &=
        !findings.iter().any(|finding| matches!(finding, cross_check::CrossCheckResult::Contradict { .. }));
    findings.iter().for_each(|finding| text.push_str(&in_words(finding)));
    if let Some(first) = shown.first() {
        text.push_str(&limits(first, shown.len()));
    }
    print(&text);
    if holds {
        Ok(ExitCode::SUCCESS)
    } else {
        Err(CommandError::failed(
            "at least one fence certificate or audit log is not valid. Look for NOT VALID or CONTRADICT in the output above",
        ))
    }
}

fn one(path: &Path, operators: &[Operator]) -> Result<VerifiedCertificate, CommandError> {
    let unreadable = |error: std::io::Error| CommandError::usage(format!("{}: {error}", path.display()));
    let mut bytes = Vec::new();
    let file = File::open(path).map_err(unreadable)?;
    // SAFE-12: whatever the file is, no more than a certificate's worth of it is read.
    file.take(BYTES_MAX as u64 + 1).read_to_end(&mut bytes).map_err(unreadable)?;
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
    certificate::verify(&bytes, operators).map_err(|flaw| CommandError::failed(flaw.to_string()))
}

fn certificate_in_words(path: &Path, shown: &VerifiedCertificate) -> String {
    let VerifiedCertificate { header: head, records: entries, last_hash, operator_actions: words } = shown;
    let last = entries.last().map_or(head.first_record_number, |entry| entry.number);
    let moments = incident::merge_journals(vec![entries.clone()]);
    // From the records, and not as the head has it: the head is nobody's word.
    let report = entries
        .iter()
        .rev()
        .filter_map(job_record_in)
        .find_map(|job| job.report.filter(|_| job.note_name == head.subject_host));
    let told = match report.and_then(|report| serde_json::from_str(&report).ok()) {
        Some(drill) => {
            drills::format_report(&drill).lines().map(sanitize_line).collect::<Vec<_>>().join("\n  ")
        }
        None => {
            incident::report_for_host(&moments, &head.subject_host, &incident::ClusterNames::default())
                .headline
        }
    };
    let missing = match shown.omitted_records() {
        0 => "the newest record".to_owned(),
        count => format!("followed by {count} more"),
    };
    let mut text = format!(
        "{}: valid\n  audit records {} to {last} of host {}, none missing. When the certificate was made ({}), record {last} was {missing}\n  hash of record {last}: {last_hash}\n  {}\n",
        path.display(),
        head.first_record_number,
        head.journal_host,
        head.created_at,
        told
    );
    words.iter().for_each(|word| text.push_str(&word_in_words(word)));
    text
}

fn word_in_words(word: &OperatorAction) -> String {
    let OperatorAction { record_number: n, description: deed, signer, has_unknown_key: unknown_key } = word;
    let whose = match (signer, unknown_key) {
        (Some(signer), _) => format!("The statement is signed by {signer}, and the signature is valid"),
        (None, true) => {
            "The statement is signed with an unknown key. To check the signature, add the operator's public key with --operator"
                .to_owned()
        }
        (None, false) => "The statement is NOT signed, so root on the audit log's host may have forged it".to_owned(),
    };
    format!("  record {n}: an operator {deed}. {whose}\n")
}

fn in_words(finding: &cross_check::CrossCheckResult) -> String {
    match finding {
        cross_check::CrossCheckResult::Agree { reporter: teller, prover, victim, proof } => format!(
            "hosts {teller} and {prover} agree that host {victim} is off. The certificate of {prover} has the proof ({proof}), and {teller} recorded \
             that {prover} had a proof\n"
        ),
        cross_check::CrossCheckResult::Contradict { reporter: teller, prover, victim } => format!(
            "hosts {teller} and {prover} CONTRADICT each other. {teller} recorded that {prover} had proof that host {victim} is off, but the \
             certificate of {prover} has no such proof from that time. One of the two audit logs was changed\n"
        ),
        cross_check::CrossCheckResult::ProverCertificateMissing { reporter: teller, prover, victim } => {
            format!(
                "host {teller} recorded that host {prover} has proof that host {victim} is off. To see the proof, run `palisade audit export {victim}` \
             on {prover}\n"
            )
        }
    }
}

fn limits(shown: &VerifiedCertificate, count: usize) -> String {
    let host = &shown.header.journal_host;
    let more = if count > 1 {
        "If the fence certificates of several hosts agree, one host alone cannot have forged the records."
    } else {
        "To find out whether the records were forged, also verify the fence certificates of other hosts."
    };
    format!(
        "Valid means that no record was changed, moved or removed after it was written. Root on host {host} could still have \
         rewritten all records, or removed the last ones. {more}\n"
    )
}

/// The whole journal.
fn journal_of(dir: &Path, operators: &[Operator]) -> Result<String, CommandError> {
    let summary = journal::verify(dir).map_err(|error| match error.kind {
        ChainErrorKind::Unreadable(_) if error.line == 0 => CommandError::usage(error.to_string()),
        ChainErrorKind::Unreadable(_)
        | ChainErrorKind::HashMismatch
        | ChainErrorKind::InvalidRecord(_)
        | ChainErrorKind::BrokenLink
        | ChainErrorKind::UnexpectedNumber { .. } => CommandError::failed(meaning(&error)),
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
    let mut stated: Vec<JournalLine> = Vec::new();
    let scanned = journal::scan(dir, |line| {
        let event = serde_json::from_value(line.event.clone());
        if stated.len() < RECORDS_MAX
            && matches!(event, Ok(Event::Operator(record::Operator { statement: Some(_), .. })))
        {
            stated.push(line);
        }
        ControlFlow::Continue(())
    });
    scanned.map_err(|error| CommandError::usage(format!("{}: {error}", dir.display())))?;
    let words = certificate::verify_operator_actions(&stated, operators).map_err(|(at, why)| {
        let n = stated.get(at).map_or(0, |entry| entry.number);
        CommandError::failed(format!("audit log record {n}: the operator's signature is not valid: {why}"))
    })?;
    words.iter().for_each(|word| text.push_str(&word_in_words(word)));
    Ok(text)
}

fn meaning(error: &ChainError) -> String {
    let means = match &error.kind {
        ChainErrorKind::Unreadable(_) => "",
        ChainErrorKind::HashMismatch => ": the line was changed after it was written, or the disk is damaged",
        ChainErrorKind::InvalidRecord(_) => ": the line was not written by a Palisade agent",
        ChainErrorKind::BrokenLink => ": the previous line was changed, or a line was added or removed",
        ChainErrorKind::UnexpectedNumber { .. } => ": lines were removed or reordered",
    };
    format!("{error}{means}")
}

/// Whose signatures count: those of the configuration, and those given by hand.
fn operators(config: Option<&Path>, files: &[PathBuf]) -> Result<Vec<Operator>, CommandError> {
    let mut all = match config {
        Some(path) => load_config(path)?.operators.clone(),
        None => configured_operators(Path::new(CONFIG_PATH)),
    };
    for path in files {
        let mut line = String::new();
        let read = File::open(path).and_then(|file| file.take(4096).read_to_string(&mut line));
        read.map_err(|error| CommandError::usage(format!("{}: {error}", path.display())))?;
        let name = path.file_stem().map_or_else(|| "?".into(), |name| name.to_string_lossy());
        all.push(Operator::from_public_key(&name, &line).ok_or_else(|| {
            let path = path.display();
            CommandError::usage(format!(
                "{path}: not an OpenSSH Ed25519 public key. Use the file that ends in .pub"
            ))
        })?);
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use palisade_agent::journal::{Journal, JournalWriterOptions as JournalOptions};
    use palisade_agent::testing::TempDir;
    use palisade_core::record::{self, NamedIncarnation};

    use super::*;

    fn journal(dir: &Path, host: &str, events: &[Event]) {
        let opened = Journal::open(JournalOptions::new(dir.to_owned(), host, [1; 8]));
        let (mut journal, _durable) = opened.unwrap();
        events.iter().for_each(|event| journal.try_append(event, None).unwrap());
        palisade_agent::testing::run_async(async { journal.close().await.unwrap() });
    }

    fn dead(proof: &str, evidence: &str) -> Event {
        let victim = NamedIncarnation { host: "b".to_owned(), life: "0123456789abcdef".to_owned() };
        Event::Dead(record::Dead {
            victim,
            proof_kind: proof.to_owned(),
            evidence: evidence.to_owned(),
            basis: None,
        })
    }

    fn exported(dir: &TempDir, host: &str, events: &[Event]) -> PathBuf {
        let (from, out) = (dir.path().join(host), dir.path().join(format!("{host}.cert")));
        journal(&from, host, events);
        let options = ExportOptions {
            about: "b".to_owned(),
            out: Some(out.clone()),
            journal: from,
            config: dir.path().join("none.toml"),
        };
        assert_eq!(export(&options).unwrap(), ExitCode::SUCCESS);
        assert!(
            export(&options).unwrap_err().message.contains("Choose another file name"),
            "not over an existing one"
        );
        out
    }

    fn verified(paths: &[&Path]) -> CommandResult {
        verify(&VerifyOptions {
            paths: paths.iter().map(|path| path.to_path_buf()).collect(),
            config: None,
            operator: Vec::new(),
        })
    }

    #[test]
    fn what_is_exported_is_verified_with_its_journal_and_with_what_other_hosts_heard() {
        let dir = TempDir::new();
        let a = exported(&dir, "a", &[dead("power_off", "bmc-b acknowledged the off and then read off")]);
        let c = exported(&dir, "c", &[dead("gossiped", "a holds the proof")]);
        assert_eq!(verified(&[&a, &c, &dir.path().join("a")]).unwrap(), ExitCode::SUCCESS);
        let text = certificate_in_words(&a, &one(&a, &[]).unwrap());
        assert!(text.lines().skip(1).all(|line| line.starts_with("  ")), "{text}");
        // A journal that was rewritten holds by itself, and not against what the other one heard.
        let rewritten = TempDir::new();
        let a = exported(&rewritten, "a", &[dead("left", "its own word")]);
        assert_eq!(verified(&[&a]).unwrap(), ExitCode::SUCCESS);
        let nothing = exported(&rewritten, "x", &[dead("left", "its own word")]);
        assert_eq!(verified(&[&nothing, &c]).unwrap(), ExitCode::SUCCESS, "of another host");
        palisade_testing::remove_dir_all(rewritten.path().join("a")).unwrap();
        palisade_testing::remove_file(&a).unwrap();
        let victim = NamedIncarnation { host: "b".to_owned(), life: "0123456789abcdef".to_owned() };
        let decided =
            Event::FenceDecided(record::FenceDecided { victim, reason_text: "x".to_owned(), reason: None });
        let a = exported(&rewritten, "a", &[decided]);
        assert_eq!(verified(&[&a, &c]).unwrap_err().exit_status, 1);
    }

    #[test]
    fn what_does_not_hold_is_told_from_what_is_not_there() {
        let dir = TempDir::new();
        let cert = exported(&dir, "a", &[dead("power_off", "x read off"), dead("left", "y")]);
        let mut text = std::fs::read_to_string(&cert).unwrap();
        text = text.replace("power_off", "power_ofF");
        std::fs::write(&cert, text).unwrap();
        assert_eq!(verified(&[&cert]).unwrap_err().exit_status, 1);
        assert_eq!(verified(&[&dir.path().join("nowhere")]).unwrap_err().exit_status, 2);
        let file = palisade_testing::read_dir(dir.path().join("a")).unwrap().next().unwrap().unwrap().path();
        assert!(verified(&[&file]).unwrap_err().message.contains("the audit log's directory"));
        let mut text = std::fs::read_to_string(&file).unwrap();
        text = text.replace("power_off", "power_ofF");
        std::fs::write(&file, text).unwrap();
        assert_eq!(verified(&[&dir.path().join("a")]).unwrap_err().exit_status, 1);
    }
}
