//! The upkeep tasks of a standby, which apply the primary's configuration, mirror its replication slots, and
//! look for anything that would be missing after a takeover.
//!
//! *Upkeep* is the background work that keeps the configuration files and replication slots of the standbys
//! in step with the primary.

use std::sync::atomic::Ordering;

use palisade_client::replication::ReplicaSettings;
use palisade_proto::HostId;

use super::{DebouncedError, LazyConnection, LocalCluster, SharedUpkeepState, UpkeepFindings, UpkeepTask};
use crate::postgres::configuration::{ConfigFollower, describe_replaced_files};
use crate::postgres::data_format::DataFormat;
use crate::postgres::libraries::LibraryInventory;
use crate::postgres::slots::{self, ExpectedSlots, ReplicationSlot, SlotMirror};

pub(super) struct StandbyUpkeep {
    cluster: LocalCluster,
    settings: ReplicaSettings,
    /// The name of the primary's host, and the connection to it. `None` if that host is no longer in the
    /// cluster's configuration.
    primary: Option<(String, LazyConnection)>,
    local: LazyConnection,
    follower: ConfigFollower,
    mirror: SlotMirror,
    expected_slots: ExpectedSlots,
    inventory: LibraryInventory,
    /// The slots of the primary, as they were last seen.
    primary_slots: Vec<ReplicationSlot>,
    /// How this replica's data format differed from the primary's when both servers last answered.
    format_difference: Option<String>,
    failure: DebouncedError,
    /// The primary's host name, for as long as that host publishes no configuration. This becomes a status
    /// note if it lasts.
    missing_offer: DebouncedError,
}

impl StandbyUpkeep {
    pub(super) fn new(cluster: LocalCluster, settings: ReplicaSettings, primary: HostId) -> Self {
        let primary = settings.hosts.get(&primary);
        Self {
            primary: primary.map(|host| {
                (host.name.clone(), LazyConnection::remote(host.address, cluster.port, &settings.password))
            }),
            local: LazyConnection::local(&cluster, "postgres"),
            follower: ConfigFollower::default(),
            mirror: SlotMirror::default(),
            expected_slots: ExpectedSlots::default(),
            inventory: LibraryInventory::default(),
            primary_slots: Vec::new(),
            format_difference: None,
            failure: DebouncedError::default(),
            missing_offer: DebouncedError::default(),
            cluster,
            settings,
        }
    }

    fn run_round(&mut self, shared: &SharedUpkeepState) -> Result<(), String> {
        let Some((primary_name, remote)) = &mut self.primary else { return Ok(()) };
        let cluster = &self.cluster;
        let local = &mut self.local;
        let fetched_slots = self.follower.fetch(remote, &self.settings).and_then(|()| slots::list(remote));
        self.primary_slots =
            fetched_slots.inspect_err(|_| slots::stream_without_slot(cluster, local, shared))?;

        // Record the primary's slots before confirming its configuration, because a switchover proceeds as
        // soon as it has the confirmation. Otherwise a slot that was dropped just before the switchover would
        // be reported as lost.
        let record_result = match self.follower.lost_slots() {
            Some(lost) => {
                self.expected_slots.record_primary_slots(cluster, &self.primary_slots, lost, shared)
            }
            None => Ok(()),
        };

        let is_published = self.follower.has_primary_published();
        self.missing_offer.set(if is_published { None } else { Some(primary_name.clone()) });
        if self.follower.apply_offer(cluster, local, primary_name, shared)? {
            shared.has_changed_files.store(true, Ordering::Relaxed);
        }

        let primary = slots::PrimarySlots {
            host_name: primary_name,
            slots: &self.primary_slots,
            drops_absent_standby_slots: is_published,
        };
        let mirror_result =
            self.mirror.sync(cluster, local, remote, &primary, self.settings.local_host, shared);
        let confirm_result = self.follower.confirm_offer(remote);

        // An error is ignored here, because other alarms report a server that does not answer.
        if let Ok(difference) = compare_formats(local, remote) {
            self.format_difference = difference;
        }
        confirm_result.and(mirror_result).and(record_result)
    }
}

fn compare_formats(
    local: &mut LazyConnection,
    remote: &mut LazyConnection,
) -> Result<Option<String>, String> {
    let read = |server: &mut LazyConnection| -> Result<DataFormat, String> {
        server.rows(DataFormat::QUERY, &[])?.pop().ok_or_else(|| "PostgreSQL returned no row".to_owned())
    };
    Ok(read(local)?.difference_from(read(remote)?))
}

impl UpkeepTask for StandbyUpkeep {
    fn poll(&mut self, shared: &SharedUpkeepState) -> bool {
        let result = self.run_round(shared);
        // A failure only counts while the standby is streaming. Other alarms cover a missing primary and a
        // stopped standby.
        let error = match result {
            Err(error) if slots::is_streaming(&mut self.local) => Some(error),
            Ok(()) | Err(_) => None,
        };
        self.failure.set(error);
        self.inventory.poll(&self.cluster, &mut self.local, &self.primary_slots);
        true
    }

    fn findings(&self) -> UpkeepFindings {
        let mut findings = self.follower.findings();
        findings.add(self.mirror.findings());
        findings.problems.extend(self.inventory.problem(&self.cluster));
        findings.takeover_obstacle =
            findings.takeover_obstacle.take().or_else(|| self.inventory.takeover_obstacle());
        findings.problems.extend(self.failure.lasting_error().map(|error| {
            format!(
                "PostgreSQL's configuration and replication slots are not being copied from the primary: {error}"
            )
        }));
        if let Some(difference) = &self.format_difference {
            findings.problems.push(format!(
                "{difference}, so the old primary cannot be rewound after a failover. To give this replica the primary's setting, run \
                 `palisade replica rebuild` for it. To keep this replica's setting, switch over to it first, and then rebuild the other replicas"
            ));
        }
        findings.notes.extend(describe_replaced_files(&self.cluster));
        findings.notes.extend(self.missing_offer.lasting_error().map(|host| {
            format!("{host} does not share its PostgreSQL configuration. Until Palisade is upgraded there, make each change on all hosts")
        }));
        findings
    }
}

/// The task before a standby starts, while the primary is unknown. It fetches the configuration from
/// whichever host is running a primary.
pub(super) struct PreStartUpkeep {
    cluster: LocalCluster,
    settings: ReplicaSettings,
    follower: ConfigFollower,
}

impl PreStartUpkeep {
    pub(super) fn new(cluster: LocalCluster, settings: ReplicaSettings) -> Self {
        Self { cluster, settings, follower: ConfigFollower::default() }
    }
}

impl UpkeepTask for PreStartUpkeep {
    fn poll(&mut self, shared: &SharedUpkeepState) -> bool {
        let Self { cluster, settings, follower } = self;
        let mut others =
            settings.hosts.iter().filter(|(id, _)| **id != settings.local_host).map(|(_, host)| host);
        let primary = others.find(|host| {
            follower
                .fetch(&mut LazyConnection::remote(host.address, cluster.port, &settings.password), settings)
                .is_ok()
        });
        if let Some(host) = primary
            && follower.apply_offer(
                cluster,
                &mut LazyConnection::local(cluster, "postgres"),
                &host.name,
                shared,
            ) == Ok(true)
        {
            shared.has_changed_files.store(true, Ordering::Relaxed);
        }
        true
    }

    fn findings(&self) -> UpkeepFindings {
        self.follower.findings()
    }
}
