//! Restores the agent's state when the process starts.
//!
//! An *incarnation* is one membership of this host in the cluster, which lasts until the host reboots or
//! leaves. A restarted agent resumes its incarnation from the state file in `/run`. After a reboot that file
//! is gone, so the few facts that have to last longer are rebuilt from the *journal*, the audit log on the
//! disk.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::{fs, io};

use palisade_config::Cluster;
use palisade_core::admin::AdminState;
use palisade_core::host_removal::check_removed_hosts;
use palisade_core::owed_power_on;
use palisade_core::persisted::{
    PersistedState, StartupDecision, StartupFacts, StateFileContent, decide_startup, incarnation_id,
};
use palisade_core::record::Event;
use palisade_journal::JournalLine;
use palisade_os::config_file::accepted;
use palisade_proto::{HostId, Time};

use super::setup::AgentSetup;
use super::{clock, previous_hosts};
use crate::identity::{self, BootId};
use crate::state_file::StateFile;
use crate::systemd::PassedFds;

/// The directory for files that last until the next boot. systemd keeps it across restarts of the service
/// (`RuntimeDirectoryPreserve=yes`).
pub const RUN_DIR: &str = "/run/palisade";
/// The file that holds the [`PersistedState`], from which a restarted agent resumes.
pub(super) const STATE_FILE: &str = "/run/palisade/standing";
pub(super) const JOURNAL_DIR: &str = "/var/lib/palisade/journal";
/// The directory in which events wait until the telemetry broker has acknowledged them.
pub(super) const SPOOL_DIR: &str = "/var/lib/palisade/spool";
/// The directory for the documents that `palisade-jobs` stores on every host.
pub(super) const NOTES_DIR: &str = "/var/lib/palisade/notes";
/// The file that lists the signed operator commands that were already executed, so that they cannot be
/// replayed.
pub(super) const USED_ORDERS_FILE: &str = "/var/lib/palisade/orders";
/// How many incarnation numbers [`is_incarnation_of_boot`] tries. Within one boot, the number increases only
/// when the host leaves the cluster, so this is ample.
const MAX_INCARNATIONS_PER_BOOT: u64 = 1024;

/// The decision about how this process starts, and the facts on which it is based.
pub(super) struct Startup {
    pub(super) facts: StartupFacts,
    pub(super) decision: StartupDecision,
    pub(super) state_file: StateFile,
}

/// Takes the file descriptor that systemd has stored for the agent under `name`, if any.
pub(super) fn take_passed_fd(name: &str) -> Option<OwnedFd> {
    // SAFETY: called once, at the start of `main`, before this process has opened anything.
    match unsafe { PassedFds::take() } {
        Ok(mut passed) => passed.take_by_name(name),
        Err(error) => {
            tracing::warn!(%error, "cannot use the file descriptors passed by systemd");
            None
        }
    }
}

/// Returns the state that an earlier agent process saved during this boot, if it can be read.
pub(super) fn load_previous_state() -> Option<PersistedState> {
    let boot = identity::boot_id().ok()?;
    let content = StateFile::new(Path::new(STATE_FILE), &boot).load().ok()??;
    serde_json::from_slice(&content).ok()
}

/// Rejects `new`, the configuration in the file at `path`, if it lacks a host of the last accepted
/// configuration that may still be running workloads.
pub(super) fn check_removed_hosts_at_start(path: &Path, new: &Cluster) -> Result<(), String> {
    // A member that resumes its incarnation checks the file against its saved list of voters instead.
    if load_previous_state().is_some_and(|state| state.admitted && !state.has_left) {
        return Ok(());
    }
    let Some(last_accepted) = accepted::fallback_for(path) else { return Ok(()) };
    check_removed_hosts(last_accepted.cluster(), new, |host| {
        was_last_recorded_out(Path::new(JOURNAL_DIR), &host.name)
    })
    .map_err(|reason| format!("{}: {reason}", path.display()))
}

/// Decides whether this process resumes an incarnation, starts a new one, or has to reboot the host.
pub(super) fn determine_incarnation(setup: &AgentSetup) -> Result<Startup, String> {
    make_run_dir()?;
    let boot = identity::boot_id().map_err(|error| error.to_string())?;
    let boot_bytes = boot_id_bytes(&boot).ok_or_else(|| format!("boot id {boot} is not a UUID"))?;
    let state_file = StateFile::new(Path::new(STATE_FILE), &boot);
    let saved = match state_file.load() {
        Ok(None) => StateFileContent::Absent,
        Ok(Some(content)) => match serde_json::from_slice::<PersistedState>(&content) {
            Ok(saved) => StateFileContent::Found(Box::new(saved)),
            Err(error) => StateFileContent::Unreadable(format!("{STATE_FILE}: {error}")),
        },
        Err(error) => StateFileContent::Unreadable(error.to_string()),
    };
    // Reading the journal is slow, and is only necessary if the state file is missing or damaged.
    let was_admitted_this_boot = match &saved {
        StateFileContent::Found(_) => false,
        StateFileContent::Absent | StateFileContent::Unreadable(_) => {
            was_admitted(Path::new(JOURNAL_DIR), boot_bytes)?
        }
    };
    let facts = StartupFacts {
        host: setup.me,
        boot_id: boot_bytes,
        machine_id: setup.machine.bytes(),
        first_seq: identity::boottime_us(),
        state_file: saved,
        was_admitted_this_boot,
    };
    let mut decision = decide_startup(&facts);
    if let StartupDecision::Proceed { state, .. } = &mut decision
        && matches!(facts.state_file, StateFileContent::Absent)
    {
        restore_from_journal(state, &setup.cluster, clock::time_from_us(facts.first_seq))?;
        state.previous_hosts = previous_hosts::load();
    }
    Ok(Startup { facts, decision, state_file })
}

/// Restores the state that has to survive a reboot. For example, a workload that an operator has stopped must
/// stay stopped.
fn restore_from_journal(state: &mut PersistedState, cluster: &Cluster, now: Time) -> Result<(), String> {
    let journal_dir = Path::new(JOURNAL_DIR);
    if let Some(Event::Desired(desired)) = last_operator_event(journal_dir, "desired")? {
        state.desired_version = desired.version;
        state.stopped_by_operator = desired.stopped.into_iter().map(|workload| workload.id).collect();
    }
    state.admin_state = last_admin_state(journal_dir, cluster, now)?;
    // This error does not prevent the agent from starting. At worst, a host that was powered off by a fence
    // is not powered on again automatically.
    let hosts = hosts_awaiting_power_on(journal_dir, cluster).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read the last fences from the audit log");
        BTreeSet::new()
    });
    state.owed_power_ons = owed_power_on::owed_power_ons_after_boot(&hosts, cluster, now);
    Ok(())
}

fn make_run_dir() -> Result<(), String> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o755)
        .create(RUN_DIR)
        .map_err(|error| format!("cannot create {RUN_DIR}: {error}. Run the agent as root"))
}

/// Whether the journal shows that this host has been admitted to the cluster during this boot. An unreadable
/// journal is an error, because a former member must never start as if it were new.
fn was_admitted(dir: &Path, boot: [u8; 16]) -> Result<bool, String> {
    match last_line_of_kind(dir, "admitted") {
        Ok(line) => Ok(line.is_some_and(|line| is_incarnation_of_boot(&line.incarnation, boot))),
        Err(error) => Err(format!(
            "{}: {error}. The agent cannot start without this audit log. Repair it, or reboot this host",
            dir.display()
        )),
    }
}

/// Returns the operators' orders that outlast a reboot, such as draining a host.
fn last_admin_state(dir: &Path, cluster: &Cluster, now: Time) -> Result<AdminState, String> {
    let event = last_operator_event(dir, "wished")?;
    Ok(event.and_then(|event| AdminState::from_record(&event, cluster, now)).unwrap_or_default())
}

/// Returns the hosts that were fenced (powered off) before this boot, and that still have to be powered on
/// again according to the journal.
fn hosts_awaiting_power_on(dir: &Path, cluster: &Cluster) -> io::Result<BTreeSet<HostId>> {
    // Maps a host to the number of the journal record with its latest power-off order.
    let mut power_off_records = BTreeMap::new();
    palisade_journal::last_matching(dir, "\"owes_power\":true", |line| {
        power_off_records.insert(line.event.pointer("/victim/host").map(ToString::to_string), line.number);
        true
    })?;
    let mut hosts = BTreeSet::new();
    let (Some(&first_power_off), Some(&last_power_off)) =
        (power_off_records.values().min(), power_off_records.values().max())
    else {
        return Ok(hosts);
    };
    // Replay the journal from the earliest of these orders. Stop once the latest one has been passed and no
    // host is still waiting to be powered on.
    palisade_journal::scan_raw(dir, first_power_off, |bytes, _, record_number| {
        let line = serde_json::from_slice::<JournalLine>(bytes);
        if let Ok(event) = line.and_then(|line| serde_json::from_value(line.event)) {
            owed_power_on::apply_record(&mut hosts, &event, cluster);
        }
        if record_number >= last_power_off && hosts.is_empty() {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    })?;
    Ok(hosts)
}

/// Returns the newest journal event of the given `kind`. The error message assumes that such events record
/// operators' commands.
fn last_operator_event(dir: &Path, kind: &str) -> Result<Option<Event>, String> {
    let line = last_line_of_kind(dir, kind).map_err(|error| {
        format!(
            "{}: {error}. The agent cannot start, because it reads the operators' earlier commands from this audit log. Correct the error, then run `systemctl restart palisade`",
            dir.display()
        )
    })?;
    Ok(line.and_then(|line| serde_json::from_value(line.event).ok()))
}

/// Whether the journal shows that `host` was not a member when this host last was one. An unreadable journal
/// shows nothing.
fn was_last_recorded_out(dir: &Path, host: &str) -> bool {
    let incarnations_in = |line: &JournalLine, field: &str| -> Vec<serde_json::Value> {
        let list = line.event.get(field).and_then(serde_json::Value::as_array);
        let is_of_host =
            |entry: &&serde_json::Value| entry.get("host").and_then(serde_json::Value::as_str) == Some(host);
        list.into_iter().flatten().filter(is_of_host).cloned().collect()
    };
    let Ok(Some(admission)) = last_line_of_kind(dir, "admitted") else { return false };
    let Ok(last_join) = palisade_journal::last_matching(dir, "\"kind\":\"electorate\"", |line| {
        !incarnations_in(line, "joined").is_empty()
    }) else {
        return false;
    };
    let incarnations = match last_join {
        Some(join) if join.number > admission.number => incarnations_in(&join, "joined"),
        Some(_) | None => incarnations_in(&admission, "electorate"),
    };
    incarnations.iter().all(|incarnation| {
        let is_victim = |line: &JournalLine| line.event.get("victim") == Some(incarnation);
        matches!(palisade_journal::last_matching(dir, "\"kind\":\"dead\"", is_victim), Ok(Some(_)))
    })
}

fn last_line_of_kind(dir: &Path, kind: &str) -> io::Result<Option<JournalLine>> {
    palisade_journal::last_matching(dir, &format!("\"kind\":\"{kind}\""), |line| {
        line.event.get("kind").and_then(serde_json::Value::as_str) == Some(kind)
    })
}

fn is_incarnation_of_boot(incarnation: &str, boot: [u8; 16]) -> bool {
    (0..MAX_INCARNATIONS_PER_BOOT).any(|number| incarnation_id(boot, number).to_string() == incarnation)
}

fn boot_id_bytes(boot: &BootId) -> Option<[u8; 16]> {
    let digits: String = boot.as_str().chars().filter(|char| *char != '-').collect();
    hex::FromHex::from_hex(digits).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TempDir;

    #[test]
    fn boot_id_bytes_match_the_hex_digits_of_the_id() {
        assert_eq!(boot_id_bytes(&BootId::for_test('a')), None, "the ID is not a UUID");
        let boot = identity::boot_id().unwrap();
        let text = hex::encode(boot_id_bytes(&boot).unwrap());
        assert_eq!(text, boot.as_str().replace('-', ""));
    }

    #[test]
    fn incarnations_of_another_boot_are_not_recognised() {
        let this_boot = [1; 16];
        let other_boot = [2; 16];
        for number in [0, 1, 1000] {
            assert!(is_incarnation_of_boot(&incarnation_id(this_boot, number).to_string(), this_boot));
            assert!(!is_incarnation_of_boot(&incarnation_id(other_boot, number).to_string(), this_boot));
        }
    }

    #[test]
    fn a_missing_journal_means_that_the_host_was_not_admitted() {
        let dir = TempDir::new();
        assert_eq!(was_admitted(&dir.path().join("journal"), [1; 16]), Ok(false));
    }
}
