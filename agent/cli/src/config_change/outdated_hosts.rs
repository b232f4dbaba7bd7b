//! Handles hosts that miss a configuration change because they are powered off.
//!
//! A change that is pushed without all hosts raises the setting `revision`, which is part of the
//! configuration's digest. A host with the old digest can neither join the cluster nor start workloads, even
//! if only a password file has changed. When that host is back, the background job `outdated-hosts` sends it
//! the current files.

use std::borrow::Cow;
use std::path::Path;

use palisade_agent::run::active_config;
use palisade_client::AGENT_SOCKET;
use palisade_config::{Cluster, ConfigEditor};
use palisade_os::time::unix_now;

use super::push::{bundle_files, distribute, files_to_send};
use crate::agent_socket;
use crate::command::{CommandError, print};
use crate::config_files::{CONFIG_PATH, load_config_with_text};
use crate::host_facts::{HostFacts, gather};
use crate::hosts::{ConnectionPurpose, HostConnections, TargetHost, from_cluster, root_keys};

/// Returns the local revision, or fails if another host has a higher one. The local host has then missed a
/// change, and a push would undo that change.
pub(crate) fn check_no_missed_change(
    hosts: &HostConnections,
    host_facts: &[HostFacts],
    cluster: &Cluster,
) -> Result<u32, CommandError> {
    let local_revision = cluster.revision.max(active_config().map_or(0, |active| active.cluster().revision));
    let revisions = hosts
        .all()
        .iter()
        .zip(host_facts)
        .filter_map(|(host, facts)| Some((revision(facts, cluster)?, &host.name)));
    if let Some((newest, name)) = revisions.max().filter(|(newest, _)| *newest > local_revision) {
        return Err(CommandError::failed(format!(
            "this host has missed a configuration change: {name} has revision {newest}, and this host has {local_revision}. Run `palisade push` on \
             {name}. To undo that change instead, set `revision = {newest}` in [cluster] on this host, then run the same command again"
        )));
    }
    Ok(local_revision)
}

/// Returns `text` with the revision that this push must have. Fails if this host has missed a change.
pub(crate) fn with_next_revision<'a>(
    hosts: &HostConnections,
    host_facts: &[HostFacts],
    cluster: &Cluster,
    text: &'a [u8],
) -> Result<Cow<'a, [u8]>, CommandError> {
    let local_revision = check_no_missed_change(hosts, host_facts, cluster)?;
    // `text` may be an older copy, for example from version control. Its revision is raised to the local one,
    // because the revision must never decrease.
    let next_revision =
        if hosts.absent_hosts().is_empty() { local_revision } else { raise_revision(local_revision) };
    if next_revision == cluster.revision {
        return Ok(text.into());
    }
    let text = String::from_utf8_lossy(text);
    let mut editor = ConfigEditor::parse(text.trim_start_matches('\u{feff}')).ok_or_else(|| {
        CommandError::usage(format!("{CONFIG_PATH} is not valid TOML. Run `palisade check config`"))
    })?;
    editor.set_revision(next_revision);
    Ok(editor.edited_text().into_bytes().into())
}

/// Returns a revision above `current`.
///
/// An absent host may have changes that this one has missed. A counter could then repeat that host's revision
/// or stay below it, and the older files would win. So the number comes from the clock, unless that is behind.
pub(crate) fn raise_revision(current: u32) -> u32 {
    let now_s = u32::try_from(unix_now().as_secs()).unwrap_or(0);
    now_s.max(current.wrapping_add(1))
}

/// Returns the revision of a host's `cluster.toml`, or `None` if the host has no valid configuration of this
/// cluster.
fn revision(facts: &HostFacts, cluster: &Cluster) -> Option<u32> {
    let host_config = Cluster::parse(facts.configuration.as_deref()?, CONFIG_PATH).ok()?;
    if host_config.name == cluster.name { Some(host_config.revision) } else { None }
}

/// Prints a note for each host that the command had to skip.
pub(crate) fn report_absent_hosts(hosts: &HostConnections) {
    for (name, _) in hosts.absent_hosts() {
        print(&format!(
            "note: {name} is out of the cluster and unreachable, so it keeps its old files, and cannot rejoin until it has the new ones. The coordinator sends them when {name} is back, if root can log in there without a password. Otherwise, run `palisade push` at that time\n"
        ));
    }
}

/// Sends the local configuration to each reachable host that is not a member and has a lower revision.
/// Returns a summary.
pub(crate) fn update_outdated_hosts() -> Result<String, CommandError> {
    let config = load_config_with_text()?;
    let status = agent_socket::status(Path::new(AGENT_SOCKET))?;
    let has_lost_quorum = status.admitted && !status.quorate;
    if has_lost_quorum || active_config().is_none_or(|active| active.text() != config.text()) {
        return Err(CommandError::failed(format!(
            "nothing was sent, because this host has no quorum, or is not using its {CONFIG_PATH}. Run `palisade push`"
        )));
    }
    let cluster = config.cluster();
    let is_remote_non_member =
        |host: &TargetHost| host.ssh_destination.is_some() && !status.view.contains(&host.name);
    let mut outcomes = Vec::new();
    for host in from_cluster(cluster)?.into_iter().filter(is_remote_non_member) {
        let name = host.name.clone();
        outcomes.push(match update_if_outdated(host, cluster, config.text()) {
            Ok(outcome) => format!("{name} {outcome}"),
            Err(failure) => failure.message,
        });
    }
    Ok(outcomes.join(". "))
}

fn update_if_outdated(host: TargetHost, cluster: &Cluster, text: &str) -> Result<&'static str, CommandError> {
    let expected_machine = cluster.host_named(&host.name).map(|host| host.machine_id);
    let hosts =
        HostConnections::connect_allowing_absent(vec![host], ConnectionPurpose::for_push(cluster), |_| {
            false
        })?;
    let is_outdated = |facts: &HostFacts| {
        // A different machine may have taken over the host's name or address.
        palisade_config::MachineId::parse(&facts.machine_uuid) == expected_machine
            && revision(facts, cluster).is_some_and(|host_revision| host_revision < cluster.revision)
    };
    let host_facts = gather(&hosts, [])?;
    if !host_facts.iter().all(is_outdated) {
        return Ok("has not missed any change");
    }
    let files = files_to_send(&hosts, &host_facts, cluster, &[])?;
    let reason = Some("this host missed a change while it was off");
    root_keys::drop_stale_keys(&hosts)?;
    // Someone may have edited `cluster.toml` on that host. Listing the host as edited makes it keep a copy of
    // its old file.
    let edited_hosts: Vec<_> = hosts.all().iter().collect();
    distribute(&hosts, &bundle_files(&files, text.as_bytes()), reason, &edited_hosts, &|_| Ok(()))?;
    Ok("has received the configuration")
}
