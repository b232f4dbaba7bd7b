//! Installs a configuration, and the files that it names, on all hosts or on none.
//!
//! Every host checks the files before any host uses them. If a host then fails to install or reload them, all hosts are rolled back.

use std::fs;
use std::path::{Path, PathBuf};

use palisade_agent::run::active_config;
use palisade_client::join_with_and;
use palisade_config::{Cluster, ConfigWithText, SecretRef};
use zeroize::Zeroizing;

use super::outdated_hosts;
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

/// The reports of the hosts about files that have arrived, before anything changes.
#[derive(Debug, Default)]
pub(crate) struct StagingReports {
    /// The protection that workloads lose.
    pub(crate) protection_losses: Vec<String>,
    /// The host and the name of each workload that runs where no agent runs.
    pub(crate) running_without_agent: Vec<(String, String)>,
}

/// Asks the operator whether the files may be used.
pub(crate) type ConfirmPush<'a> = &'a dyn Fn(&StagingReports) -> Result<(), CommandError>;

/// `text` is the configuration, and `cluster` what it comes to.
pub(crate) fn push(
    hosts: &HostConnections,
    cluster: &Cluster,
    text: &[u8],
    reason: Option<&str>,
    yes: bool,
) -> Result<(), CommandError> {
    crate::pacemaker::reject_shared_workloads(hosts, cluster)?;
    push_with_files(hosts, cluster, text, &[], reason, &|reports| {
        terminal::confirm_losses(&reports.protection_losses, yes)
    })
}

/// Pushes a configuration without asking, for a command whose own question has covered the change.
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

/// Pushes a configuration together with files that this host does not have yet.
pub(crate) fn push_with_files(
    hosts: &HostConnections,
    cluster: &Cluster,
    text: &[u8],
    made: &[GeneratedFile],
    reason: Option<&str>,
    agree: ConfirmPush<'_>,
) -> Result<(), CommandError> {
    let seen = gather(hosts, [])?;
    let text = outdated_hosts::with_next_revision(hosts, &seen, cluster, text)?;
    let files = files_to_send(hosts, &seen, cluster, made)?;
    for (whose, secret, _) in file_bundle::all_secrets(cluster) {
        if let SecretRef::SystemdCredential(name) = secret {
            print(&format!(
                "note: {whose}: credential `{name}` was not copied. Check that systemd provides it on every host\n"
            ));
        }
    }
    let reloaded = distribute(
        hosts,
        &bundle_files(&files, &text),
        reason,
        &edited(hosts.all(), &seen, active_config().as_ref().map(ConfigWithText::text)),
        agree,
    )?;
    let absent: Vec<String> = hosts.absent_hosts().iter().map(|(name, _)| name.clone()).collect();
    print(&in_use(&reloaded, &absent));
    Ok(())
}

/// The files that a configuration names, of which those in `made` do not exist yet.
pub(crate) fn named_files(
    cluster: &Cluster,
    made: &[GeneratedFile],
) -> Result<Vec<GeneratedFile>, CommandError> {
    let read = |(path, mode): (PathBuf, u32)| {
        if let Some(new) = made.iter().find(|(new, ..)| *new == path) {
            return Ok(new.clone());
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

/// The named files that these hosts get. SAFE-6: no key goes through the agents, where an earlier key would encrypt it.
pub(super) fn files_to_send(
    hosts: &HostConnections,
    seen: &[HostFacts],
    cluster: &Cluster,
    made: &[GeneratedFile],
) -> Result<Vec<GeneratedFile>, CommandError> {
    let mut files = named_files(cluster, made)?;
    if hosts.sends_via_agents() {
        if let Some(why) = missing_key_message(seen, cluster) {
            return Err(CommandError::failed(format!(
                "{why}, which cannot go through the agents. Run `palisade push`, with ssh to all hosts"
            )));
        }
        let keys = file_bundle::key_file_digests(cluster);
        files.retain(|(path, ..)| keys.iter().all(|(key, _)| key != path));
    }
    Ok(files)
}

/// Names a host that lacks a key of this host, or has another one in that file.
pub(crate) fn missing_key_message(seen: &[HostFacts], cluster: &Cluster) -> Option<String> {
    file_bundle::key_file_digests(cluster).iter().find_map(|key| {
        let host = seen.iter().find(|host| !host.key_file_digests.contains(key))?;
        Some(format!("{} lacks the key in {}", host.name, key.0.display()))
    })
}

/// The files, and the configuration as the last one.
pub(crate) fn bundle_files<'a>(files: &'a [GeneratedFile], text: &'a [u8]) -> Vec<BundledFile<'a>> {
    let files = files.iter().map(|(path, mode, content)| BundledFile { path, mode: *mode, content });
    files
        .chain([BundledFile { path: Path::new(CONFIG_PATH), mode: file_bundle::PUBLIC_MODE, content: text }])
        .collect()
}

/// A host whose agent has taken the configuration, and why that agent is not armed.
type Reloaded<'a> = (&'a str, Vec<String>);

/// The result: on which hosts the new configuration is in use, and where fencing is not armed.
fn in_use(reloaded: &[Reloaded<'_>], absent: &[String]) -> String {
    let but = if absent.is_empty() { String::new() } else { format!(" but {}", join_with_and(absent)) };
    let (armed, others): (Vec<_>, Vec<_>) = reloaded.iter().partition(|(_, not_armed)| not_armed.is_empty());
    let names = armed.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
    let mut text = match (reloaded, armed.as_slice()) {
        ([], _) => format!("the configuration was copied to every host{but}. No agent is running\n"),
        (_, []) => format!("the configuration was copied to every host{but}, but no host is armed\n"),
        _ => format!("the configuration was copied to every host{but}, and is in use on {names}\n"),
    };
    for (name, not_armed) in others {
        let why = not_armed.join("; ");
        text.push_str(&format!("{name}: NOT ARMED, so this host holds a workload back: {why}\n"));
    }
    text
}

/// The hosts whose configuration no other host has: it may have been edited there, unless it is as a program has written it, or is the
/// text that this host's agent has `in_use`.
fn edited<'a>(hosts: &'a [TargetHost], seen: &[HostFacts], in_use: Option<&str>) -> Vec<&'a TargetHost> {
    let has_twin =
        |its: &HostFacts| seen.iter().filter(|other| other.configuration == its.configuration).count() > 1;
    let is_edited = |its: &HostFacts| {
        !has_twin(its)
            && its.configuration.as_deref() != in_use
            && !is_replaceable(its.configuration.as_deref())
    };
    hosts.iter().zip(seen).filter(|(_, its)| is_edited(its)).map(|(host, _)| host).collect()
}

/// Gives the files to every host, the configuration last. Every host checks them first. If one objects, all keep the previous ones.
/// The `edited` hosts keep a copy of their previous configuration. Before anything changes, the operator hears what the files take away.
/// Returns the hosts whose agents use the new files.
pub(crate) fn distribute<'a>(
    hosts: &'a HostConnections,
    files: &[BundledFile<'_>],
    reason: Option<&str>,
    edited: &[&TargetHost],
    agree: ConfirmPush<'_>,
) -> Result<Vec<Reloaded<'a>>, CommandError> {
    let arrived = hosts.ask_all(&remote_tasks::stage_files(files));
    arrived.and_then(|answers| agree(&reports(hosts, answers))).map_err(|failure| {
        hosts.ask_each(hosts.all(), &act_on_staged(StagedFileAction::DiscardStaged, files));
        CommandError {
            message: format!("{}\npalisade: no file was changed on any host", failure.message),
            ..failure
        }
    })?;
    let (mut reloaded, mut faults) = (Vec::new(), Vec::new());
    if let Err(failure) = hosts.ask_all(&act_on_staged(StagedFileAction::Install, files)) {
        faults.push(failure.message);
    }
    // This host comes last: its file is the one that was edited, so there is no other to go back to.
    let (own, others): (Vec<&TargetHost>, Vec<&TargetHost>) =
        hosts.all().iter().partition(|host| host.ssh_destination.is_none());
    let by = format!("pushed on {} {}", this_host::host_name().unwrap_or_default(), operator_reason(reason));
    for group in [others, own] {
        if !faults.is_empty() {
            break;
        }
        for (host, done) in hosts.ask_each(group, &remote_tasks::reload(Some(&by))) {
            match done {
                Ok(not_armed) => reloaded.extend(not_armed.map(|not_armed| (host, not_armed))),
                Err(why) => faults.push(format!("{}: {why}", host.name)),
            }
        }
    }
    if faults.is_empty() {
        for host in edited {
            if hosts.ask(host, &remote_tasks::keep_previous_config())? {
                print(&format!(
                    "note: {}: cluster.toml differed from the file on all other hosts and was replaced. The previous file was kept as cluster.toml.previous\n",
                    host.name
                ));
            }
        }
        // A previous file that stays would come back if a later run fails.
        hosts.ask_all(&act_on_staged(StagedFileAction::RemovePrevious, files))?;
        return Ok(reloaded.into_iter().map(|(host, not_armed)| (host.name.as_str(), not_armed)).collect());
    }
    let back = hosts.ask_each(hosts.all(), &act_on_staged(StagedFileAction::RollBack, files));
    let again = hosts.ask_each(reloaded.into_iter().map(|(host, _)| host), &remote_tasks::reload(None));
    let both = back.into_iter().chain(again.into_iter().map(|(host, done)| (host, done.map(drop))));
    faults.push(outcome(both.filter(|(_, done)| done.is_err()).map(|(host, _)| host.name.as_str())));
    Err(combine_errors(&faults))
}

/// Prints what the hosts say of the files that have arrived, and returns what the operator has to know.
fn reports(hosts: &HostConnections, answers: Vec<StagingResult>) -> StagingReports {
    let (mut losses, mut running) = (Vec::new(), Vec::new());
    for (host, staged) in hosts.all().iter().zip(answers) {
        staged.kept_files.iter().for_each(|note| print(&format!("note: {}: {note}\n", host.name)));
        losses.push((host.name.as_str(), staged.protection_losses));
        running
            .extend(staged.running_without_agent.into_iter().map(|workload| (host.name.clone(), workload)));
    }
    StagingReports { protection_losses: ProtectionLosses::merge(losses), running_without_agent: running }
}

/// The result after the previous files were put back, except on the hosts in `missed`.
fn outcome<'a>(missed: impl Iterator<Item = &'a str>) -> String {
    let mut missed: Vec<&str> = missed.collect();
    missed.sort_unstable();
    missed.dedup();
    let way_out = "Correct the cause, then run the same command again";
    if missed.is_empty() {
        return format!("every host uses the previous configuration again. {way_out}");
    }
    format!(
        "the other hosts use the previous configuration again, but {} may have the new one. {way_out}",
        missed.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_configuration_that_was_edited_on_another_host_is_found() {
        let host = |name: &str| TargetHost { name: name.to_owned(), ssh_destination: None };
        let hosts = ["a", "b", "c", "d"].map(host);
        let edited_of = |texts: [&str; 4]| {
            let seen =
                texts.map(|text| HostFacts { configuration: Some(text.to_owned()), ..HostFacts::default() });
            edited(&hosts, &seen, Some("used")).iter().map(|host| host.name.as_str()).collect::<String>()
        };
        assert_eq!(edited_of(["old"; 4]), "");
        // The first host's file is sent, so it stays.
        assert_eq!(edited_of(["new", "old", "old", "old"]), "a");
        assert_eq!(edited_of(["new", "old", "other", "old"]), "ac");
        assert_eq!(edited_of(["old", "old", "other", "old"]), "c");
        // As in a cluster of two hosts, where no file has a twin.
        assert_eq!(edited_of(["new", "used", "old", "old"]), "a");
    }

    #[test]
    fn a_host_that_is_not_armed_is_never_said_to_be_fine() {
        let (fine, not): (Vec<String>, _) = (Vec::new(), vec!["db.service is enabled".to_owned()]);
        assert!(in_use(&[], &[]).ends_with("No agent is running\n"));
        let some = in_use(&[("b", not.clone()), ("c", fine.clone()), ("a", fine)], &["d".to_owned()]);
        assert!(
            some.contains("every host but d, and is in use on c, a\nb: NOT ARMED, so ")
                && some.ends_with("db.service is enabled\n")
        );
        assert!(!in_use(&[("b", not)], &[]).contains("in use"));
    }

    #[test]
    fn a_host_that_could_not_go_back_is_named() {
        assert!(outcome([].into_iter()).starts_with("every host uses the previous configuration again. "));
        let said = outcome(["c", "b", "c"].into_iter());
        assert!(said.contains("but b, c may have the new one. Correct the cause"), "{said}");
    }
}
