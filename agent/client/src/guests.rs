//! The messages between an agent and `palisade keep-guests`, the program that saves the state of its guests. Each message is one line of JSON
//! on that program's standard input or output. Both programs come from one package.

use std::path::{Path, PathBuf};

use palisade_config::{Cluster, PartKind, SecretRef};
use palisade_core::guest::GuestReading;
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
    /// The setting `domain`. [`libvirt_name`] gives the name that libvirt has for it now.
    pub domain: String,
    /// The name of its workload.
    pub workload: String,
    /// The file from which it starts, if it has one.
    pub xml: Option<PathBuf>,
    /// The setting `state`.
    #[serde(rename = "state")]
    pub state_setting: Option<PathBuf>,
    /// The path of its workload's first storage.
    pub storage: Option<PathBuf>,
    /// Whether its disks appear only when an earlier part, or another workload, has started on this host.
    pub gets_disks_later: bool,
}

impl GuestSpec {
    /// Where the setting `state` puts its state.
    #[must_use]
    pub fn configured_state_path(&self) -> Option<PathBuf> {
        let state = self.state_setting.as_ref()?;
        Some(if is_drbd_volume(state) { state.clone() } else { state.join(&self.domain) })
    }
}

/// libvirt's file for the guest with this setting `domain`. It exists while the guest has a process.
#[must_use]
pub fn status_file(domain: &str) -> PathBuf {
    Path::new(STATUS_FOLDER).join(format!("{}.xml", libvirt_name(domain)))
}

/// Whether libvirt has noted that a guest arrives, or stands still for the last step of a live migration. Each program that runs meanwhile
/// takes the processor from libvirt, and so makes the guest wait longer. False is always a safe answer, because the caller then asks libvirt.
#[must_use]
pub fn is_waiting_in_migration(domain: &str) -> bool {
    let status = std::fs::read_to_string(status_file(domain));
    // A libvirt that has ended leaves the file behind.
    status
        .is_ok_and(|status| waiting_process(&status).is_some_and(|pid| Path::new("/proc").join(pid).exists()))
}

/// Whether libvirt has noted that a migration has brought a guest to this host.
#[must_use]
pub fn has_arrived_by_migration(domain: &str) -> bool {
    let status = std::fs::read_to_string(status_file(domain));
    status.is_ok_and(|status| status.contains("<domstatus state='running' reason='migrated'"))
}

/// While this file exists, writes of a guest may still reach its storage from this host, also if its process has ended.
#[must_use]
pub fn pending_writes_file(domain: &str) -> PathBuf {
    format!("/run/palisade/guest-{domain}.unwritten").into()
}

/// The element is written by `virDomainObjFormat` in libvirt's source, and the job by `qemuDomainObjPrivateXMLFormatJob`.
fn waiting_process(status: &str) -> Option<&str> {
    let (_, rest) = status.split_once("<domstatus state='paused' reason='")?;
    let (reason, rest) = rest.split_once("' pid='")?;
    let waits = reason == "migration" || (reason == "starting up" && rest.contains(" async='migration in'"));
    waits.then_some(rest.split_once('\'')?.0)
}

/// Whether a guest's state lies on this volume of DRBD, instead of in a folder.
#[must_use]
pub fn is_drbd_volume(state: &Path) -> bool {
    let minor = state.to_str().and_then(|path| path.strip_prefix("/dev/drbd"));
    minor.is_some_and(|minor| minor.parse::<u32>().is_ok())
}

/// The guests that a host may run.
#[must_use]
pub fn guests_of(cluster: &Cluster, me: HostId) -> Vec<GuestSpec> {
    let mut guests = Vec::new();
    for workload in cluster.workloads.iter().filter(|workload| workload.hosts.contains(&me)) {
        let storage =
            cluster.storages.iter().find(|storage| workload.required_storages.first() == Some(&storage.name));
        // A guest does not mount anything for another one.
        let after = workload.start_after.iter().filter_map(|id| cluster.workload(*id));
        let mut gets_disks_later = after.into_iter().any(|earlier| !earlier.has_guest());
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
            // The devices of a standby are there too, and such a guest needs nothing else from that part.
            let has_devices = matches!(part.kind, PartKind::Drbd(_))
                && workload.guests().all(|guest| guest.state_path.as_deref().is_some_and(is_drbd_volume));
            gets_disks_later |=
                !has_devices && !matches!(part.kind, PartKind::Libvirt(_) | PartKind::Address(_));
        }
    }
    guests
}

/// The keys that seal the saved states of guests. Each follows from a key of the cluster. The first one seals, and all of them count.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestStateKeys(pub Vec<Vec<u8>>);

impl GuestStateKeys {
    /// `load` reads a key of the cluster.
    ///
    /// # Errors
    /// The error of `load`.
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

/// SAFE-6: no key is printed.
impl std::fmt::Debug for GuestStateKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SealKeys")
    }
}

/// A message of the agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GuestKeeperCommand {
    /// All guests of this host, instead of the previous ones.
    Configure {
        /// The name of this host.
        host: String,
        /// The guests.
        guests: Vec<GuestSpec>,
        /// For their states.
        keys: GuestStateKeys,
    },
    /// A step with one guest.
    #[serde(rename = "Ask")]
    RunStep {
        /// Quoted in the answer.
        #[serde(rename = "number")]
        request_number: u64,
        /// The guest.
        domain: String,
        /// The step.
        step: GuestStep,
        /// After this time the agent no longer waits, and another host may start the guest.
        #[serde(rename = "within_ms")]
        timeout_ms: u64,
    },
}

/// What the agent needs around a start, a stop or a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GuestStep {
    /// This host is about to start the guest: give it the newest state.
    #[serde(rename = "Prepare")]
    PrepareStart,
    /// Save the guest's state now. This also undoes [`Self::PrepareMigration`].
    #[serde(rename = "Save")]
    SaveState,
    /// Save the state, and remove the list of snapshots from libvirt, which migrates no guest that has any.
    #[serde(rename = "Release")]
    PrepareMigration,
}

/// How the agent starts a guest that is prepared.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GuestStartMethod {
    /// libvirt has the right definition already. The guest has this UUID.
    #[serde(rename = "Defined")]
    AlreadyDefined(String),
    /// Define the guest with this XML, and start it.
    #[serde(rename = "Define")]
    DefineAndStart(String),
    /// Start it from this XML, which does not become its lasting definition.
    #[serde(rename = "Create")]
    CreateTransient(String),
}

/// A message of the program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GuestKeeperMessage {
    /// The result of the step with this number. Only [`GuestStep::PrepareStart`] has a value.
    #[serde(rename = "Answer")]
    StepResult(u64, Result<Option<GuestStartMethod>, String>),
    /// The check of the guest with this name has another result than before.
    #[serde(rename = "Read")]
    NewReading(String, Box<GuestReading>),
    /// The guest with this name may have started, paused or ended.
    #[serde(rename = "Changed")]
    StateChanged(String),
    /// The bytes of memory that all guests of this host may use together.
    #[serde(rename = "Memory")]
    MemoryForGuests(u64),
}

/// Completes a status with what only the host of a guest knows: that the guest migrates, or is paused.
pub fn add_remote_guest_states(socket: &Path, status: &mut Status) {
    for host in status.hosts_with_guest_details() {
        if let Ok(there) = routes::status().for_host(&host).send(socket) {
            status.merge_guests_from(&there);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_that_starts_up_waits_only_if_a_migration_brings_it() {
        for (state, reason, job, expected) in [
            ("paused", "migration", "migration out", Some("7")),
            ("paused", "starting up", "migration in", Some("7")),
            ("paused", "starting up", "start", None),
            ("paused", "user", "migration in", None),
            ("running", "migrated", "migration in", None),
        ] {
            let status = format!(
                "<domstatus state='{state}' reason='{reason}' pid='7'><job type='none' async='{job}'/>"
            );
            assert_eq!(waiting_process(&status), expected, "{status}");
        }
    }
}
