//! Hosts that miss a change of the configuration, because they are off.
//!
//! Such a change raises `revision`, which is part of the configuration's digest. So the host can neither join nor start anything, even if
//! only a password has changed. When it is back, the job `outdated-hosts` of the coordinator sends it the files.

use std::borrow::Cow;
use std::path::Path;

use palisade_agent::run::active_config;
use palisade_client::AGENT_SOCKET;
use palisade_config::{Cluster, ConfigEditor};

use super::push::{bundle_files, distribute, files_to_send};
use crate::agent_socket;
use crate::command::{CommandError, print};
use crate::config_files::{CONFIG_PATH, load_config_with_text};
use crate::host_facts::{HostFacts, gather};
use crate::hosts::{ConnectionPurpose, HostConnections, TargetHost, from_cluster, root_keys};

/// The text to give to the hosts. Fails if this host has missed a change itself, which the text would undo.
pub(crate) fn with_next_revision<'a>(
    hosts: &HostConnections,
    seen: &[HostFacts],
    cluster: &Cluster,
    text: &'a [u8],
) -> Result<Cow<'a, [u8]>, CommandError> {
    let own = cluster.revision.max(active_config().map_or(0, |used| used.cluster().revision));
    let all = hosts
        .all()
        .iter()
        .zip(seen)
        .filter_map(|(host, facts)| Some((revision(facts, cluster)?, &host.name)));
    if let Some((newest, name)) = all.max().filter(|(newest, _)| *newest > own) {
        return Err(CommandError::failed(format!(
            "this host has missed a change of the configuration: {name} has revision {newest}, and this host has {own}. Run `palisade push` on \
             {name}. To undo that change instead, write `revision = {newest}` into [cluster] here, then run the same command again"
        )));
    }
    // A file that was kept elsewhere may lack the revision, which never falls.
    let new = if hosts.absent_hosts().is_empty() { own } else { own.wrapping_add(1) };
    if new == cluster.revision {
        return Ok(text.into());
    }
    let text = String::from_utf8_lossy(text);
    let mut edit = ConfigEditor::parse(text.trim_start_matches('\u{feff}')).ok_or_else(|| {
        CommandError::usage(format!("{CONFIG_PATH} is not valid TOML. Run `palisade check config`"))
    })?;
    edit.set_revision(new);
    Ok(edit.edited_text().into_bytes().into())
}

/// The revision of a host's file, if that is a configuration of this cluster.
fn revision(facts: &HostFacts, cluster: &Cluster) -> Option<u32> {
    let theirs = Cluster::parse(facts.configuration.as_deref()?, CONFIG_PATH).ok()?;
    (theirs.name == cluster.name).then_some(theirs.revision)
}

/// Tells the operator about the hosts that a command has gone on without.
pub(crate) fn report_absent_hosts(hosts: &HostConnections) {
    for (name, _) in hosts.absent_hosts() {
        print(&format!(
            "note: {name} is out of the cluster and does not answer, so it keeps its files. It can join only with the new ones. The coordinator \
             sends them when {name} is back, if root can log in there without a password. Otherwise run `palisade push` then\n"
        ));
    }
}

/// Gives the configuration of this member to each host outside the cluster that answers and has a lower revision. Returns what was done.
pub(crate) fn update_outdated_hosts() -> Result<String, CommandError> {
    let (now, status) = (load_config_with_text()?, agent_socket::status(Path::new(AGENT_SOCKET))?);
    if !status.quorate || active_config().is_none_or(|used| used.text() != now.text()) {
        return Err(CommandError::failed(format!(
            "nothing was sent, because this host has no quorum, or does not use its {CONFIG_PATH}. Run `palisade push`"
        )));
    }
    let cluster = now.cluster();
    let is_outside = |host: &TargetHost| host.ssh_destination.is_some() && !status.view.contains(&host.name);
    let mut told = Vec::new();
    for host in from_cluster(cluster)?.into_iter().filter(is_outside) {
        let name = host.name.clone();
        told.push(
            send(host, cluster, now.text())
                .map_or_else(|failure| failure.message, |done| format!("{name} {done}")),
        );
    }
    Ok(told.join(". "))
}

fn send(host: TargetHost, cluster: &Cluster, text: &str) -> Result<&'static str, CommandError> {
    let machine = cluster.host_named(&host.name).map(|host| host.machine_id);
    let hosts =
        HostConnections::connect_allowing_absent(vec![host], ConnectionPurpose::for_push(cluster), |_| {
            false
        })?;
    let is_outdated = |facts: &HostFacts| {
        // Another machine may have got its name or its address.
        palisade_config::MachineId::parse(&facts.machine_uuid) == machine
            && revision(facts, cluster).is_some_and(|its| its < cluster.revision)
    };
    let seen = gather(&hosts, [])?;
    if !seen.iter().all(is_outdated) {
        return Ok("has missed no change");
    }
    let (files, all) = (files_to_send(&hosts, &seen, cluster, &[])?, hosts.all().iter().collect::<Vec<_>>());
    let reason = Some("this host has missed a change while it was off");
    root_keys::drop_stale_keys(&hosts)?;
    // Its file may have been edited since, so the host keeps a copy.
    distribute(&hosts, &bundle_files(&files, text.as_bytes()), reason, &all, &|_| Ok(()))?;
    Ok("has got the configuration")
}
