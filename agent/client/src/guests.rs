//! The protocol between an agent and its *guest keeper*, and helpers that read libvirt's status files.
//!
//! The guest keeper, `palisade keep-guests`, saves the state of the host's guests (virtual machines), so that
//! another host can start them. Each message is one line of JSON on the keeper's standard input or output.
//! Both programs come from the same package.

use std::path::{Path, PathBuf};

use palisade_config::{Cluster, PartKind, SecretRef};
use palisade_core::guest::{GuestCondition, GuestReading};
use palisade_libvirt::STATUS_FOLDER;
use palisade_os::secret::SecretKey;
use palisade_proto::HostId;
use ring::hmac;
use serde::{Deserialize, Serialize};

use crate::guest_identity::libvirt_name;
use crate::{Status, routes};

/// A guest that this host may run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestSpec {
    /// The setting `domain`. [`libvirt_name`] returns the guest's current name in libvirt.
    pub domain: String,
    /// The name of the guest's workload.
    pub workload: String,
    /// The XML file from which the guest starts, if one is configured.
    pub xml: Option<PathBuf>,
    /// The setting `state`: the folder or DRBD volume that holds the guest's saved state.
    #[serde(rename = "state")]
    pub state_setting: Option<PathBuf>,
    /// The path of the first storage that the workload requires.
    pub storage: Option<PathBuf>,
    /// Whether the guest's disks appear only after something else has started on this host: an earlier part
    /// of its workload, or another workload.
    pub gets_disks_later: bool,
}

impl GuestSpec {
    /// Returns the path of the guest's saved state, if the setting `state` is present.
    #[must_use]
    pub fn configured_state_path(&self) -> Option<PathBuf> {
        let state = self.state_setting.as_ref()?;
        Some(if is_drbd_volume(state) { state.clone() } else { state.join(&self.domain) })
    }
}

/// Returns the path of libvirt's status file for a guest. The file exists while the guest has a process.
#[must_use]
pub fn status_file(domain: &str) -> PathBuf {
    Path::new(STATUS_FOLDER).join(format!("{}.xml", libvirt_name(domain)))
}

/// Whether libvirt's status file shows the guest as arriving, or as paused for the last step of a live
/// migration.
///
/// Callers use this instead of starting a program to query libvirt, because that program would compete with
/// libvirt for CPU time and prolong the pause.
#[must_use]
pub fn is_waiting_in_migration(domain: &str) -> bool {
    let status = std::fs::read_to_string(status_file(domain));
    // If libvirt has exited, the file may be stale, so check that the process still exists.
    status.is_ok_and(|status| {
        pid_if_migrating(&status).is_some_and(|pid| Path::new("/proc").join(pid).exists())
    })
}

/// Whether libvirt's status file shows that the guest was migrated to this host.
#[must_use]
pub fn has_arrived_by_migration(domain: &str) -> bool {
    let status = std::fs::read_to_string(status_file(domain));
    status.is_ok_and(|status| status.contains("<domstatus state='running' reason='migrated'"))
}

/// Returns the guest's condition in a post-copy migration according to libvirt's status file, or `Ordinary` if
/// there is nothing to report.
#[must_use]
pub fn post_copy_condition(domain: &str) -> GuestCondition {
    match std::fs::read_to_string(status_file(domain)) {
        // This also matches the reason `post-copy failed`, after which the migration can still be resumed.
        Ok(status) if status.contains("<domstatus state='running' reason='post-copy") => {
            GuestCondition::ArrivingByPostCopy
        }
        Ok(status) if status.contains("<domstatus state='paused' reason='post-copy failed'") => {
            GuestCondition::PostCopyFailed
        }
        Ok(_) | Err(_) => GuestCondition::Ordinary,
    }
}

/// Returns the path of a marker file. While the marker exists, the guest's writes may still reach its storage
/// from this host, even if the guest's process has ended.
#[must_use]
pub fn pending_writes_file(domain: &str) -> PathBuf {
    format!("/run/palisade/guest-{domain}.unwritten").into()
}

/// Extracts the guest's process id from a status file, if the guest is arriving or is paused for a migration.
///
/// In a post-copy migration, the guest already runs on the destination while the source still has a part of
/// its memory. It counts as arriving meanwhile, because killing either process would destroy the guest.
///
/// For the format, see `virDomainObjFormat` and `qemuDomainObjPrivateXMLFormatJob` in libvirt's source.
fn pid_if_migrating(status: &str) -> Option<&str> {
    let (_, rest) = status.split_once("<domstatus state='")?;
    let (state, rest) = rest.split_once("' reason='")?;
    let (reason, rest) = rest.split_once("' pid='")?;
    let (pid, _) = rest.split_once('\'')?;
    let is_migrating = match (state, reason) {
        ("paused", "migration") | ("running", "post-copy" | "post-copy failed") => true,
        ("paused", "starting up") => rest.contains(" async='migration in'"),
        (_, _) => false,
    };
    if is_migrating { Some(pid) } else { None }
}

/// Whether the setting `state` refers to a DRBD volume rather than a folder.
#[must_use]
pub fn is_drbd_volume(state: &Path) -> bool {
    let minor = state.to_str().and_then(|path| path.strip_prefix("/dev/drbd"));
    minor.is_some_and(|minor| minor.parse::<u32>().is_ok())
}

/// Returns the guests that `host` may run.
#[must_use]
pub fn guests_of(cluster: &Cluster, host: HostId) -> Vec<GuestSpec> {
    let mut guests = Vec::new();
    for workload in cluster.workloads.iter().filter(|workload| workload.hosts.contains(&host)) {
        let storage =
            cluster.storages.iter().find(|storage| workload.required_storages.first() == Some(&storage.name));
        // A workload that starts earlier may mount this guest's disks, unless it is a guest itself.
        let mut dependencies = workload.start_after.iter().filter_map(|id| cluster.workload(*id));
        let mut gets_disks_later = dependencies.any(|dependency| !dependency.has_guest());
        for part in &workload.parts {
            if let PartKind::Libvirt(guest) = &part.kind {
                guests.push(GuestSpec {
                    domain: guest.domain.clone(),
                    workload: workload.name.clone(),
                    xml: guest.xml.clone(),
                    state_setting: guest.state_path.clone(),
                    storage: storage.map(|storage| storage.path.clone()),
                    gets_disks_later,
                });
            }
            // DRBD's devices also exist on a standby. A guest whose state is on a DRBD volume needs only
            // those devices, so it does not have to wait for the DRBD part.
            let has_devices_already = matches!(part.kind, PartKind::Drbd(_))
                && workload.guests().all(|guest| guest.state_path.as_deref().is_some_and(is_drbd_volume));
            gets_disks_later |=
                !has_devices_already && !matches!(part.kind, PartKind::Libvirt(_) | PartKind::Address(_));
        }
    }
    guests
}

/// The keys that authenticate the saved states of guests, one for each cluster key. The first key is used for
/// writing, and all of them are accepted for reading.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestStateKeys(pub Vec<Vec<u8>>);

impl GuestStateKeys {
    /// Derives the keys from the cluster's keys, which `load` reads.
    ///
    /// # Errors
    /// Fails if `load` fails.
    pub fn derive(
        cluster: &Cluster,
        load: impl Fn(&SecretRef) -> Result<SecretKey, String>,
    ) -> Result<Self, String> {
        let derive = |key: SecretKey| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key.expose()), b"palisade guest state 1")
                .as_ref()
                .to_vec()
        };
        cluster.keys.iter().map(|key| load(&key.secret).map(derive)).collect::<Result<_, _>>().map(Self)
    }
}

/// Omits the keys, because secrets must not appear in logs (SAFE-6).
impl std::fmt::Debug for GuestStateKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SealKeys")
    }
}

/// A message from the agent to the guest keeper.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GuestKeeperCommand {
    /// Replaces the list of this host's guests.
    Configure {
        /// The name of this host.
        host: String,
        /// The guests.
        guests: Vec<GuestSpec>,
        /// The keys that authenticate the saved states.
        keys: GuestStateKeys,
    },
    /// Runs one step for one guest.
    #[serde(rename = "Ask")]
    RunStep {
        /// The number that the keeper repeats in its response.
        #[serde(rename = "number")]
        request_number: u64,
        /// The guest's setting `domain`.
        domain: String,
        /// The step to run.
        step: GuestStep,
        /// How long the agent waits for the result. After that, another host may start the guest.
        #[serde(rename = "within_ms")]
        timeout_ms: u64,
    },
}

/// A task that the keeper performs before or after a start, a stop or a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GuestStep {
    /// Restore the guest's newest saved state, because this host is about to start the guest.
    #[serde(rename = "Prepare")]
    PrepareStart,
    /// Save the guest's state now. This also undoes [`Self::PrepareMigration`].
    #[serde(rename = "Save")]
    SaveState,
    /// Save the state, and remove the snapshot list from libvirt, which refuses to migrate a guest with
    /// snapshots.
    #[serde(rename = "Release")]
    PrepareMigration,
}

/// How the agent starts a guest after [`GuestStep::PrepareStart`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GuestStartMethod {
    /// libvirt has the right definition already. The guest has this UUID.
    #[serde(rename = "Defined")]
    AlreadyDefined(String),
    /// Define the guest with this XML, and start it.
    #[serde(rename = "Define")]
    DefineAndStart(String),
    /// Start the guest from this XML, without making it the persistent definition.
    #[serde(rename = "Create")]
    CreateTransient(String),
}

/// A message from the guest keeper to the agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GuestKeeperMessage {
    /// The result of the request with this number. Only [`GuestStep::PrepareStart`] returns a start method.
    #[serde(rename = "Answer")]
    StepResult(u64, Result<Option<GuestStartMethod>, String>),
    /// The keeper's check of the guest with this name has a new result.
    #[serde(rename = "Read")]
    NewReading(String, Box<GuestReading>),
    /// The guest with this name may have started, paused or ended.
    #[serde(rename = "Changed")]
    StateChanged(String),
    /// The amount of memory, in bytes, that all guests of this host may use together.
    #[serde(rename = "Memory")]
    MemoryForGuests(u64),
}

/// Adds to `status` which guests on other hosts are migrating or paused. Only a guest's own host knows that.
pub fn add_remote_guest_states(socket: &Path, status: &mut Status) {
    for host in status.hosts_with_guest_details() {
        if let Ok(remote_status) = routes::status().for_host(&host).send(socket) {
            status.merge_guests_from(&remote_status);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_starting_guest_counts_as_migrating_only_if_it_is_arriving() {
        for (state, reason, job, expected) in [
            ("paused", "migration", "migration out", Some("7")),
            ("paused", "starting up", "migration in", Some("7")),
            ("paused", "starting up", "start", None),
            ("paused", "user", "migration in", None),
            ("running", "post-copy", "migration in", Some("7")),
            ("running", "post-copy failed", "migration in", Some("7")),
            ("running", "migrated", "migration in", None),
        ] {
            let status = format!(
                "<domstatus state='{state}' reason='{reason}' pid='7'><job type='none' async='{job}'/>"
            );
            assert_eq!(pid_if_migrating(&status), expected, "{status}");
        }
    }
}
