//! One round on a standby.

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
    /// The name of the primary's host, and the connection to it. `None`: the configuration no longer has that host.
    primary: Option<(String, LazyConnection)>,
    here: LazyConnection,
    follower: ConfigFollower,
    mirror: SlotMirror,
    expected_slots: ExpectedSlots,
    inventory: LibraryInventory,
    /// The slots of the primary, as they were last seen.
    slots_there: Vec<ReplicationSlot>,
    /// How this replica's data format differed from the primary's when both servers last answered.
    format_difference: Option<String>,
    failure: DebouncedError,
    unpublished: DebouncedError,
}

impl StandbyUpkeep {
    pub(super) fn new(cluster: LocalCluster, settings: ReplicaSettings, primary: HostId) -> Self {
        let primary = settings.hosts.get(&primary);
        Self {
            primary: primary.map(|host| {
                (host.name.clone(), LazyConnection::remote(host.address, cluster.port, &settings.password))
            }),
            here: LazyConnection::local(&cluster, "postgres"),
            follower: ConfigFollower::default(),
            mirror: SlotMirror::default(),
            expected_slots: ExpectedSlots::default(),
            inventory: LibraryInventory::default(),
            slots_there: Vec::new(),
            format_difference: None,
            failure: DebouncedError::default(),
            unpublished: DebouncedError::default(),
            cluster,
            settings,
        }
    }

    fn round(&mut self, shared: &SharedUpkeepState) -> Result<(), String> {
        let Some((name, there)) = &mut self.primary else { return Ok(()) };
        let (cluster, here) = (&self.cluster, &mut self.here);
        let asked = self.follower.fetch(there, &self.settings).and_then(|()| slots::list(there));
        self.slots_there = asked.inspect_err(|_| slots::stream_without_slot(cluster, here, shared))?;
        // This comes before the confirmation, for which a switchover waits. A slot that was dropped just before it is then not reported.
        let recorded = match self.follower.lost_slots() {
            Some(lost) => self.expected_slots.record_primary_slots(cluster, &self.slots_there, lost, shared),
            None => Ok(()),
        };
        let is_published = self.follower.has_primary_published();
        self.unpublished.set((!is_published).then(|| name.clone()));
        if self.follower.apply_offer(cluster, here, name, shared)? {
            shared.has_changed_files.store(true, Ordering::Relaxed);
        }
        let primary = slots::PrimarySlots {
            host_name: name,
            slots: &self.slots_there,
            drops_absent_standby_slots: is_published,
        };
        let mirrored = self.mirror.sync(cluster, (here, there), &primary, self.settings.local_host, shared);
        let confirmed = self.follower.confirm_offer(there);
        // Other alarms report a server that does not answer.
        if let Ok(difference) = compare_formats(here, there) {
            self.format_difference = difference;
        }
        confirmed.and(mirrored).and(recorded)
    }
}

fn compare_formats(here: &mut LazyConnection, there: &mut LazyConnection) -> Result<Option<String>, String> {
    let read = |server: &mut LazyConnection| -> Result<DataFormat, String> {
        server.rows(DataFormat::QUERY, &[])?.pop().ok_or_else(|| "PostgreSQL has returned no row".to_owned())
    };
    Ok(read(here)?.difference_from(read(there)?))
}

impl UpkeepTask for StandbyUpkeep {
    fn poll(&mut self, shared: &SharedUpkeepState) -> bool {
        let failure = self.round(shared).err();
        // Other alarms tell of a primary that is gone, and of a standby that does not run.
        self.failure.set(failure.filter(|_| slots::is_streaming(&mut self.here)));
        self.inventory.poll(&self.cluster, &mut self.here, &self.slots_there);
        true
    }

    fn findings(&self) -> UpkeepFindings {
        let mut findings = self.follower.findings();
        findings.add(self.mirror.findings());
        findings.problems.extend(self.inventory.problem(&self.cluster));
        findings.takeover_obstacle =
            findings.takeover_obstacle.take().or_else(|| self.inventory.takeover_obstacle());
        findings.problems.extend(self.failure.lasting_error().map(|why| {
            format!(
                "the configuration and the replication slots of PostgreSQL do not follow the primary: {why}"
            )
        }));
        if let Some(difference) = &self.format_difference {
            findings.problems.push(format!(
                "{difference}, so the old primary cannot be rewound after a failover. To give this replica the primary's setting, run \
                 `palisade replica rebuild` for it. To keep this replica's setting, switch over to it first, and then rebuild the other replicas"
            ));
        }
        findings.notes.extend(describe_replaced_files(&self.cluster));
        findings.notes.extend(self.unpublished.lasting_error().map(|host| {
            format!("{host} does not offer its configuration of PostgreSQL. Until Palisade is upgraded there, make each change on all hosts")
        }));
        findings
    }
}

/// Takes the files from any host that runs a primary.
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
