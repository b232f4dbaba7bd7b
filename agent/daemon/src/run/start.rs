//! From nothing to a living agent: who this host is, which life it goes on with, and every part set up before the first
//! packet. Each failure is one message with the way out.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::{fs, io};

use palisade_config::Cluster;
use palisade_core::admin::AdminState;
use palisade_core::owed_power_on;
use palisade_core::persisted::{
    PersistedState, StartupDecision, StartupFacts, StateFileContent, decide_startup, incarnation_id,
};
use palisade_core::record::{self, Event};
use palisade_journal::JournalLine;
use palisade_proto::{HostId, Time, WorkloadId};

use super::setup::AgentSetup;
use crate::identity::{self, BootId};
use crate::state_file::StateFile;
use crate::systemd::PassedFds;

/// This boot's own directory; systemd keeps it across restarts of the service (RuntimeDirectoryPreserve=yes).
pub const RUN_DIR: &str = "/run/palisade";
/// Where the state lies.
pub(super) const STATE_FILE: &str = "/run/palisade/standing";
/// Where the journal lies.
pub(super) const JOURNAL_DIR: &str = "/var/lib/palisade/journal";
/// Where events wait for the telemetry broker.
pub(super) const SPOOL_DIR: &str = "/var/lib/palisade/spool";
/// The notes of `palisade-jobs`.
pub(super) const NOTES_DIR: &str = "/var/lib/palisade/notes";
/// Which remote orders were taken.
pub(super) const USED_ORDERS_FILE: &str = "/var/lib/palisade/orders";
/// Lives of one boot that are recognised in the journal: each ends by a leave of the agent, so this is a thousand of them.
const LIVES_MAX: u64 = 1024;

/// Who begins, and with what.
pub(super) struct Born {
    pub(super) startup_facts: StartupFacts,
    pub(super) startup_decision: StartupDecision,
    pub(super) state_file: StateFile,
}

/// The descriptor that systemd kept for us under `name`, if any.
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

/// The state of an earlier process of this boot, if it can be read.
pub(super) fn load_previous_state() -> Option<PersistedState> {
    let boot = identity::boot_id().ok()?;
    let content = StateFile::new(Path::new(STATE_FILE), &boot).load().ok()??;
    serde_json::from_slice(&content).ok()
}

/// Finds out with which life this process begins.
pub(super) fn determine_incarnation(setup: &AgentSetup) -> Result<Born, String> {
    make_run_dir()?;
    let boot = identity::boot_id().map_err(|error| error.to_string())?;
    let boot_bytes = bytes(&boot).ok_or_else(|| format!("boot id {boot} is not a UUID"))?;
    let state_file = StateFile::new(Path::new(STATE_FILE), &boot);
    let saved = match state_file.load() {
        Ok(None) => StateFileContent::Absent,
        Ok(Some(content)) => match serde_json::from_slice::<PersistedState>(&content) {
            Ok(saved) => StateFileContent::Found(Box::new(saved)),
            Err(error) => StateFileContent::Unreadable(format!("{STATE_FILE}: {error}")),
        },
        Err(error) => StateFileContent::Unreadable(error.to_string()),
    };
    // Only where the state is lost does the journal matter; reading it takes time.
    let journal_says_admitted = match &saved {
        StateFileContent::Found(_) => false,
        StateFileContent::Absent | StateFileContent::Unreadable(_) => {
            was_admitted(Path::new(JOURNAL_DIR), boot_bytes)?
        }
    };
    let birth = StartupFacts {
        host: setup.me,
        boot_id: boot_bytes,
        machine_id: setup.machine.bytes(),
        first_seq: identity::boottime_us(),
        state_file: saved,
        was_admitted_this_boot: journal_says_admitted,
    };
    let mut awakening = decide_startup(&birth);
    if let (StartupDecision::Proceed { state: saved, .. }, StateFileContent::Absent) =
        (&mut awakening, &birth.state_file)
    {
        // A new boot: what operators stopped before it stays stopped.
        (saved.desired_version, saved.stopped_by_operator) = last_desired(Path::new(JOURNAL_DIR))?;
        // And what they drained or keep out stays so.
        let now = Time(birth.first_seq / 1000);
        saved.admin_state = last_admin_state(Path::new(JOURNAL_DIR), &setup.cluster, now)?;
        // The agent starts even if it cannot read which hosts wait for their power.
        let owed = owed_power(Path::new(JOURNAL_DIR), &setup.cluster);
        let owed = owed
            .inspect_err(|error| tracing::warn!(%error, "cannot read the last fences from the audit log"));
        saved.owed_power_ons =
            owed_power_on::owed_power_ons_after_boot(&owed.unwrap_or_default(), &setup.cluster, now);
    }
    Ok(Born { startup_facts: birth, startup_decision: awakening, state_file })
}

fn make_run_dir() -> Result<(), String> {
    let made = fs::DirBuilder::new().recursive(true).mode(0o755).create(RUN_DIR);
    made.map_err(|error| format!("cannot create {RUN_DIR}: {error}. Run the agent as root"))
}

/// Whether the journal holds an admission of a life of this boot. An unreadable journal is no answer: never start as new then.
fn was_admitted(dir: &Path, boot: [u8; 16]) -> Result<bool, String> {
    match last_of_kind(dir, "admitted") {
        Ok(line) => Ok(line.is_some_and(|line| is_of_boot(&line.incarnation, boot))),
        Err(error) => Err(format!(
            "{}: {error}. The agent cannot start without this audit log. Repair it, or reboot this host",
            dir.display()
        )),
    }
}

/// The workloads that operators have stopped, from the last such record in the journal. Without a record, all workloads run.
fn last_desired(dir: &Path) -> Result<(u64, Vec<WorkloadId>), String> {
    match last_orders(dir, "desired")? {
        Some(Event::Desired(record::Desired { version, stopped, .. })) => {
            Ok((version, stopped.into_iter().map(|what| what.id).collect()))
        }
        Some(_) | None => Ok((0, Vec::new())),
    }
}

/// The lasting orders of operators for hosts, from the last such record in the journal. Without a record, there are none.
fn last_admin_state(dir: &Path, cluster: &Cluster, now: Time) -> Result<AdminState, String> {
    let event = last_orders(dir, "wished")?;
    Ok(event.and_then(|event| AdminState::from_record(&event, cluster, now)).unwrap_or_default())
}

/// The hosts that an order of an earlier boot has powered off, and that the journal does not show with their power again.
fn owed_power(dir: &Path, cluster: &Cluster) -> io::Result<BTreeSet<HostId>> {
    let (mut orders, mut owed) = (BTreeMap::new(), BTreeSet::new());
    palisade_journal::last_matching(dir, "\"owes_power\":true", |line| {
        orders.insert(line.event.pointer("/victim/host").map(ToString::to_string), line.number);
        true
    })?;
    let Some((first, last)) = orders.values().min().zip(orders.values().max()) else { return Ok(owed) };
    palisade_journal::scan_raw(dir, *first, |bytes, _, n| {
        let line = serde_json::from_slice::<JournalLine>(bytes);
        if let Ok(event) = line.and_then(|line| serde_json::from_value(line.event)) {
            owed_power_on::apply_record(&mut owed, &event, cluster);
        }
        if n >= *last && owed.is_empty() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    Ok(owed)
}

/// The newest record of operators' orders of this kind.
fn last_orders(dir: &Path, kind: &str) -> Result<Option<Event>, String> {
    let line = last_of_kind(dir, kind).map_err(|error| {
        format!(
            "{}: {error}. The agent cannot start, because it reads the operators' earlier commands from this audit log. Correct the error, then run `systemctl restart palisade`",
            dir.display()
        )
    })?;
    Ok(line.and_then(|line| serde_json::from_value(line.event).ok()))
}

fn last_of_kind(dir: &Path, kind: &str) -> io::Result<Option<JournalLine>> {
    palisade_journal::last_matching(dir, &format!("\"kind\":\"{kind}\""), |line| {
        line.event.get("kind").and_then(serde_json::Value::as_str) == Some(kind)
    })
}

fn is_of_boot(life: &str, boot: [u8; 16]) -> bool {
    (0..LIVES_MAX).any(|number| incarnation_id(boot, number).to_string() == life)
}

fn bytes(boot: &BootId) -> Option<[u8; 16]> {
    let digits: String = boot.as_str().chars().filter(|char| *char != '-').collect();
    hex::FromHex::from_hex(digits).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TempDir;

    #[test]
    fn a_boot_id_is_read_in_the_order_of_its_text() {
        assert_eq!(bytes(&BootId::for_test('a')), None, "no UUID");
        let here = identity::boot_id().unwrap();
        let text = hex::encode(bytes(&here).unwrap());
        assert_eq!(text, here.as_str().replace('-', ""));
    }

    #[test]
    fn only_lives_of_this_boot_count_as_admitted_in_it() {
        let (this, other) = ([1; 16], [2; 16]);
        for life in [0, 1, 1000] {
            assert!(is_of_boot(&incarnation_id(this, life).to_string(), this));
            assert!(!is_of_boot(&incarnation_id(other, life).to_string(), this));
        }
    }

    #[test]
    fn no_journal_says_that_nobody_was_admitted() {
        let dir = TempDir::new();
        assert_eq!(was_admitted(&dir.path().join("journal"), [1; 16]), Ok(false));
    }
}
