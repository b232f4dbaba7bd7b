//! Installs a configuration and the files that it refers to, either on all hosts or on none.
//!
//! The files are first *staged*: every host stores them under temporary names and checks them. Only then are
//! they installed and reloaded. If a host fails at that point, all hosts are rolled back.

use std::fs;
use std::path::{Path, PathBuf};

use palisade_agent::run::active_config;
use palisade_client::join_with_and;
use palisade_config::{Cluster, ConfigWithText, SecretRef};
use zeroize::Zeroizing;

use super::{new_workloads, outdated_hosts};
use crate::backups::operator_reason;
use crate::command::{CommandError, print};
use crate::config_files::CONFIG_PATH;
use crate::file_bundle::{self, BundledFile, GeneratedFile};
use crate::generated_config::is_replaceable;
use crate::host_facts::{HostFacts, gather};
use crate::hosts::{HostConnections, TargetHost, combine_errors};
use crate::protection_losses::ProtectionLosses;
use crate::remote_tasks::{self, StagedFileAction, act_on_staged};
use crate::staged_files::StagingResult;
use crate::{terminal, this_host};

/// What the hosts found when they checked the staged files.
#[derive(Debug, Default)]
pub(crate) struct StagingReports {
    /// A description of each safeguard, such as failover or fencing, that the new configuration would
    /// disable.
    pub(crate) protection_losses: Vec<String>,
    /// Pairs of host and workload, for workloads that are running on a host whose agent is not a member.
    pub(crate) running_without_agent: Vec<(String, String)>,
}

/// Asks the operator whether the staged files may be installed. An error cancels the push.
pub(crate) type ConfirmPush<'a> = &'a dyn Fn(&StagingReports) -> Result<(), CommandError>;

/// Pushes `text`, whose parsed form is `cluster`. Asks for confirmation if a workload would lose protection.
pub(crate) fn push(
    hosts: &HostConnections,
    cluster: &Cluster,
    text: &[u8],
    reason: Option<&str>,
    assume_yes: bool,
) -> Result<(), CommandError> {
    crate::pacemaker::reject_shared_workloads(hosts, cluster)?;
    new_workloads::reject_stop_of_added_guests(hosts, cluster)?;
    push_with_files(hosts, cluster, text, &[], reason, &|reports| {
        terminal::confirm_losses(&reports.protection_losses, assume_yes)
    })
}

/// Pushes a configuration for a command that has already asked for confirmation.
pub(crate) fn push_without_asking(
    hosts: &HostConnections,
    configuration: &ConfigWithText,
    reason: &str,
) -> Result<(), CommandError> {
    push_with_files(
        hosts,
        configuration.cluster(),
        configuration.text().as_bytes(),
        &[],
        Some(reason),
        &|_| Ok(()),
    )
}

/// Pushes a configuration together with `generated`, which are new files that exist only in memory so far.
pub(crate) fn push_with_files(
    hosts: &HostConnections,
    cluster: &Cluster,
    text: &[u8],
    generated: &[GeneratedFile],
    reason: Option<&str>,
    confirm: ConfirmPush<'_>,
) -> Result<(), CommandError> {
    let base = hosts.config_base();
    base.check_unchanged()?;
    let host_facts = gather(hosts, [])?;
    let text = outdated_hosts::with_next_revision(hosts, &host_facts, cluster, text)?;
    let files = files_to_send(hosts, &host_facts, cluster, generated)?;
    for (owner, secret, _) in file_bundle::all_secrets(cluster) {
        if let SecretRef::SystemdCredential(name) = secret {
            print(&format!(
                "note: {owner}: credential `{name}` was not copied. Check that systemd provides it on every host\n"
            ));
        }
    }
    let reloaded = distribute(
        hosts,
        &bundle_files(&files, &text),
        reason,
        &hosts_with_local_edits(hosts.all(), &host_facts, active_config().as_ref().map(ConfigWithText::text)),
        &|reports| {
            new_workloads::reject_if_running_without_agent(&host_facts, cluster, reports)?;
            confirm(reports).and_then(|()| hosts.lock_config())
        },
    );
    hosts.push_lock().release();
    let reloaded = reloaded?;
    base.advance_to(&text);
    let absent: Vec<String> = hosts.absent_hosts().iter().map(|(name, _)| name.clone()).collect();
    print(&push_summary(&reloaded, &absent));
    Ok(())
}

/// Returns all files that the configuration refers to. Each is taken from `generated` if it is there, and
/// read from disk otherwise.
pub(crate) fn referenced_files(
    cluster: &Cluster,
    generated: &[GeneratedFile],
) -> Result<Vec<GeneratedFile>, CommandError> {
    let read = |(path, mode): (PathBuf, u32)| {
        if let Some(file) = generated.iter().find(|(file, ..)| *file == path) {
            return Ok(file.clone());
        }
        match fs::read(&path) {
            Ok(content) => Ok((path, mode, Zeroizing::new(content))),
            Err(error) => Err(CommandError::failed(format!(
                "{}: {error}. Create this file, or correct its path in cluster.toml",
                path.display()
            ))),
        }
    };
    file_bundle::required_files(cluster).into_iter().map(read).collect()
}

/// Returns the referenced files that are to be sent to `hosts`.
///
/// SAFE-6 (`agent/ARCHITECTURE.md`): key files are never relayed through the agents. That channel is
/// encrypted with the previous key, so anyone who had stolen the previous key would learn the new one.
pub(super) fn files_to_send(
    hosts: &HostConnections,
    host_facts: &[HostFacts],
    cluster: &Cluster,
    generated: &[GeneratedFile],
) -> Result<Vec<GeneratedFile>, CommandError> {
    let mut files = referenced_files(cluster, generated)?;
    if hosts.sends_via_agents() {
        if let Some(reason) = missing_key_message(host_facts, cluster) {
            return Err(CommandError::failed(format!(
                "{reason}, and keys cannot be sent through the agents. Run `palisade push` from a host that has ssh access to all hosts"
            )));
        }
        let keys = file_bundle::key_file_digests(cluster);
        files.retain(|(path, ..)| keys.iter().all(|(key, _)| key != path));
    }
    Ok(files)
}

/// Returns an error message for the first host on which a key file is missing or differs from the local one.
pub(crate) fn missing_key_message(host_facts: &[HostFacts], cluster: &Cluster) -> Option<String> {
    file_bundle::key_file_digests(cluster).iter().find_map(|key| {
        let host = host_facts.iter().find(|host| !host.key_file_digests.contains(key))?;
        Some(format!("{} lacks the key in {}", host.name, key.0.display()))
    })
}

/// Returns `files` followed by the configuration `text`, which must be installed last.
pub(crate) fn bundle_files<'a>(files: &'a [GeneratedFile], text: &'a [u8]) -> Vec<BundledFile<'a>> {
    let files = files.iter().map(|(path, mode, content)| BundledFile { path, mode: *mode, content });
    files
        .chain([BundledFile { path: Path::new(CONFIG_PATH), mode: file_bundle::PUBLIC_MODE, content: text }])
        .collect()
}

/// A host whose agent has reloaded, and the reasons why it is not ready. A host is *ready* if nothing but the
/// agent would start its workloads.
type ReloadedHost<'a> = (&'a str, Vec<String>);

/// Describes on which hosts the new configuration is in use, and which hosts are not ready.
fn push_summary(reloaded: &[ReloadedHost<'_>], absent: &[String]) -> String {
    let exceptions =
        if absent.is_empty() { String::new() } else { format!(" but {}", join_with_and(absent)) };
    let (ready, not_ready): (Vec<_>, Vec<_>) = reloaded.iter().partition(|(_, reasons)| reasons.is_empty());
    let names = ready.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
    let mut text = match (reloaded, ready.as_slice()) {
        ([], _) => format!("the configuration was copied to every host{exceptions}. No agent is running\n"),
        (_, []) => format!("the configuration was copied to every host{exceptions}, but no host is ready\n"),
        _ => format!("the configuration was copied to every host{exceptions}, and is in use on {names}\n"),
    };
    for (name, reasons) in not_ready {
        let reason = reasons.join("; ");
        text.push_str(&format!(
            "{name}: NOT READY, so this host will not start one of its workloads: {reason}\n"
        ));
    }
    text
}

/// Returns the hosts whose `cluster.toml` may have been edited by hand. That is the case if the file differs
/// from that of every other host and from `active_text`, which the local agent is using, and is not an
/// unmodified generated file.
fn hosts_with_local_edits<'a>(
    hosts: &'a [TargetHost],
    host_facts: &[HostFacts],
    active_text: Option<&str>,
) -> Vec<&'a TargetHost> {
    let is_shared = |facts: &HostFacts| {
        host_facts.iter().filter(|other| other.configuration == facts.configuration).count() > 1
    };
    let is_edited = |facts: &HostFacts| {
        !is_shared(facts)
            && facts.configuration.as_deref() != active_text
            && !is_replaceable(facts.configuration.as_deref())
    };
    hosts.iter().zip(host_facts).filter(|(_, facts)| is_edited(facts)).map(|(host, _)| host).collect()
}

/// Stages, installs and reloads `files` on all hosts, and returns the hosts whose agents have reloaded.
///
/// `confirm` is called after every host has accepted the staged files and before any file is replaced. The
/// hosts in `edited` keep a copy of their previous configuration.
pub(crate) fn distribute<'a>(
    hosts: &'a HostConnections,
    files: &[BundledFile<'_>],
    reason: Option<&str>,
    edited: &[&TargetHost],
    confirm: ConfirmPush<'_>,
) -> Result<Vec<ReloadedHost<'a>>, CommandError> {
    let staged = hosts.ask_all(&remote_tasks::stage_files(files));
    if let Err(failure) = staged.and_then(|results| confirm(&collect_reports(hosts, results))) {
        hosts.ask_each(hosts.all(), &act_on_staged(StagedFileAction::DiscardStaged, files));
        return Err(CommandError {
            message: format!("{}\npalisade: no file was changed on any host", failure.message),
            ..failure
        });
    }

    let mut errors = Vec::new();
    if let Err(failure) = hosts.ask_all(&act_on_staged(StagedFileAction::Install, files)) {
        errors.push(failure.message);
    }

    // The local agent reloads last. Its file was edited in place, so once it has reloaded there is no
    // previous file to roll back to.
    let (local, remote): (Vec<&TargetHost>, Vec<&TargetHost>) =
        hosts.all().iter().partition(|host| host.ssh_destination.is_none());
    let audit_reason =
        format!("pushed on {} {}", this_host::host_name().unwrap_or_default(), operator_reason(reason));
    let mut reloaded = Vec::new();
    for group in [remote, local] {
        if !errors.is_empty() {
            break;
        }
        for (host, result) in hosts.ask_each(group, &remote_tasks::reload(Some(&audit_reason))) {
            match result {
                Ok(Some(not_ready)) => reloaded.push((host, not_ready)),
                // No agent is running on this host.
                Ok(None) => {}
                Err(error) => errors.push(format!("{}: {error}", host.name)),
            }
        }
    }

    if errors.is_empty() {
        for host in edited {
            if hosts.ask(host, &remote_tasks::keep_previous_config())? {
                print(&format!(
                    "note: {}: cluster.toml differed from the file on all other hosts and was replaced. The previous file was kept as cluster.toml.previous\n",
                    host.name
                ));
            }
        }
        // Delete the saved previous versions. Otherwise a later push that fails would roll back to them.
        hosts.ask_all(&act_on_staged(StagedFileAction::RemovePrevious, files))?;
        return Ok(reloaded.into_iter().map(|(host, not_ready)| (host.name.as_str(), not_ready)).collect());
    }

    let rollbacks = hosts.ask_each(hosts.all(), &act_on_staged(StagedFileAction::RollBack, files));
    let reloads = hosts.ask_each(reloaded.into_iter().map(|(host, _)| host), &remote_tasks::reload(None));
    let results =
        rollbacks.into_iter().chain(reloads.into_iter().map(|(host, result)| (host, result.map(drop))));
    let failed_hosts = results.filter(|(_, result)| result.is_err()).map(|(host, _)| host.name.as_str());
    errors.push(rollback_summary(failed_hosts));
    Err(combine_errors(&errors))
}

/// Prints the hosts' notes about the staged files, and merges the findings that the operator must confirm.
fn collect_reports(hosts: &HostConnections, results: Vec<StagingResult>) -> StagingReports {
    let mut losses = Vec::new();
    let mut running_without_agent = Vec::new();
    for (host, staged) in hosts.all().iter().zip(results) {
        for note in &staged.kept_files {
            print(&format!("note: {}: {note}\n", host.name));
        }
        losses.push((host.name.as_str(), staged.protection_losses));
        for workload in staged.running_without_agent {
            running_without_agent.push((host.name.clone(), workload));
        }
    }
    StagingReports { protection_losses: ProtectionLosses::merge(losses), running_without_agent }
}

/// Describes the state after a rollback that did not succeed on `failed_hosts`.
fn rollback_summary<'a>(failed_hosts: impl Iterator<Item = &'a str>) -> String {
    let mut failed_hosts: Vec<&str> = failed_hosts.collect();
    failed_hosts.sort_unstable();
    failed_hosts.dedup();
    let hint = "Fix the cause, then run the same command again";
    if failed_hosts.is_empty() {
        return format!("every host uses the previous configuration again. {hint}");
    }
    format!(
        "the other hosts use the previous configuration again, but {} may have the new one. {hint}",
        failed_hosts.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_that_no_other_host_has_counts_as_edited() {
        let host = |name: &str| TargetHost { name: name.to_owned(), ssh_destination: None };
        let hosts = ["a", "b", "c", "d"].map(host);
        let edited_hosts_for = |texts: [&str; 4]| {
            let host_facts =
                texts.map(|text| HostFacts { configuration: Some(text.to_owned()), ..HostFacts::default() });
            hosts_with_local_edits(&hosts, &host_facts, Some("used"))
                .iter()
                .map(|host| host.name.as_str())
                .collect::<String>()
        };
        assert_eq!(edited_hosts_for(["old"; 4]), "");
        // Host `a` is the host that pushes, so it has the new file.
        assert_eq!(edited_hosts_for(["new", "old", "old", "old"]), "a");
        assert_eq!(edited_hosts_for(["new", "old", "other", "old"]), "ac");
        assert_eq!(edited_hosts_for(["old", "old", "other", "old"]), "c");
        // Only host `b` has the active configuration, which does not count as edited. This is the normal case
        // in a two-host cluster.
        assert_eq!(edited_hosts_for(["new", "used", "old", "old"]), "a");
    }

    #[test]
    fn summary_reports_hosts_that_are_not_ready() {
        let ready: Vec<String> = Vec::new();
        let not_ready = vec!["db.service is enabled".to_owned()];
        assert!(push_summary(&[], &[]).ends_with("No agent is running\n"));
        let summary =
            push_summary(&[("b", not_ready.clone()), ("c", ready.clone()), ("a", ready)], &["d".to_owned()]);
        assert!(
            summary.contains("every host but d, and is in use on c, a\nb: NOT READY, so ")
                && summary.ends_with("db.service is enabled\n")
        );
        assert!(!push_summary(&[("b", not_ready)], &[]).contains("in use"));
    }

    #[test]
    fn rollback_summary_lists_hosts_that_failed_to_roll_back() {
        assert!(
            rollback_summary([].into_iter())
                .starts_with("every host uses the previous configuration again. ")
        );
        let message = rollback_summary(["c", "b", "c"].into_iter());
        assert!(message.contains("but b, c may have the new one. Fix the cause"), "{message}");
    }
}
