//! One round on a standby.

use std::sync::atomic::Ordering;

use palisade_client::replication::ReplicaSettings;
use palisade_proto::HostId;

use super::{Connection, Findings, Instance, Lasting, Shared, Work};
use crate::postgres::configuration::{Follower, replaced_files};
use crate::postgres::data_format::DataFormat;
use crate::postgres::libraries::Inventory;
use crate::postgres::slots::{self, ExpectedSlots, Mirror, Slot};

pub(super) struct OnStandby {
    site: Instance,
    settings: ReplicaSettings,
    /// The name of the primary's host, and the connection to it. `None`: the configuration no longer has that host.
    primary: Option<(String, Connection)>,
    here: Connection,
    follower: Follower,
    mirror: Mirror,
    expected_slots: ExpectedSlots,
    inventory: Inventory,
    /// The slots of the primary, as they were last seen.
    slots_there: Vec<Slot>,
    /// How this replica's data format differed from the primary's when both servers last answered.
    format_difference: Option<String>,
    failure: Lasting,
    unpublished: Lasting,
}

impl OnStandby {
    pub(super) fn new(site: Instance, settings: ReplicaSettings, primary: HostId) -> Self {
        let primary = settings.hosts.get(&primary);
        Self {
            primary: primary.map(|host| {
                (host.name.clone(), Connection::there(host.address, site.port, &settings.password))
            }),
            here: Connection::here(&site, "postgres"),
            follower: Follower::default(),
            mirror: Mirror::default(),
            expected_slots: ExpectedSlots::default(),
            inventory: Inventory::default(),
            slots_there: Vec::new(),
            format_difference: None,
            failure: Lasting::default(),
            unpublished: Lasting::default(),
            site,
            settings,
        }
    }

    fn round(&mut self, shared: &Shared) -> Result<(), String> {
        let Some((name, there)) = &mut self.primary else { return Ok(()) };
        let (site, here) = (&self.site, &mut self.here);
        let asked = self.follower.fetch(there, &self.settings).and_then(|()| slots::list(there));
        self.slots_there = asked.inspect_err(|_| slots::stream_without_slot(site, here, shared))?;
        // This comes before the confirmation, for which a switchover waits. A slot that was dropped just before it is then not reported.
        let recorded = match self.follower.lost_slots() {
            Some(lost) => self.expected_slots.record(site, &self.slots_there, lost, shared),
            None => Ok(()),
        };
        let is_published = self.follower.is_published();
        self.unpublished.set((!is_published).then(|| name.clone()));
        if self.follower.follow(site, here, name, shared)? {
            shared.has_changed_files.store(true, Ordering::Relaxed);
        }
        let primary = slots::Primary { name, slots: &self.slots_there, drops_own_slots: is_published };
        let mirrored = self.mirror.keep(site, (here, there), &primary, self.settings.local_host, shared);
        let confirmed = self.follower.confirm(there);
        // Other alarms report a server that does not answer.
        if let Ok(difference) = compare_formats(here, there) {
            self.format_difference = difference;
        }
        confirmed.and(mirrored).and(recorded)
    }
}

fn compare_formats(here: &mut Connection, there: &mut Connection) -> Result<Option<String>, String> {
    let read = |server: &mut Connection| -> Result<DataFormat, String> {
        server.rows(DataFormat::QUERY, &[])?.pop().ok_or_else(|| "PostgreSQL has returned no row".to_owned())
    };
    Ok(read(here)?.difference_from(read(there)?))
}

impl Work for OnStandby {
    fn poll(&mut self, shared: &Shared) -> bool {
        let failure = self.round(shared).err();
        // Other alarms tell of a primary that is gone, and of a standby that does not run.
        self.failure.set(failure.filter(|_| slots::is_streaming(&mut self.here)));
        self.inventory.poll(&self.site, &mut self.here, &self.slots_there);
        true
    }

    fn findings(&self) -> Findings {
        let mut findings = self.follower.findings();
        findings.add(self.mirror.findings());
        findings.problems.extend(self.inventory.problem(&self.site));
        findings.cannot_take_over = findings.cannot_take_over.take().or_else(|| self.inventory.objection());
        findings.problems.extend(self.failure.why().map(|why| {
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
        findings.notes.extend(replaced_files(&self.site));
        findings.notes.extend(self.unpublished.why().map(|host| {
            format!("{host} does not offer its configuration of PostgreSQL. Until Palisade is upgraded there, make each change on all hosts")
        }));
        findings
    }
}

/// Takes the files from any host that runs a primary.
pub(super) struct BeforeStart {
    site: Instance,
    settings: ReplicaSettings,
    follower: Follower,
}

impl BeforeStart {
    pub(super) fn new(site: Instance, settings: ReplicaSettings) -> Self {
        Self { site, settings, follower: Follower::default() }
    }
}

impl Work for BeforeStart {
    fn poll(&mut self, shared: &Shared) -> bool {
        let Self { site, settings, follower } = self;
        let mut others =
            settings.hosts.iter().filter(|(id, _)| **id != settings.local_host).map(|(_, host)| host);
        let primary = others.find(|host| {
            follower
                .fetch(&mut Connection::there(host.address, site.port, &settings.password), settings)
                .is_ok()
        });
        if let Some(host) = primary
            && follower.follow(site, &mut Connection::here(site, "postgres"), &host.name, shared) == Ok(true)
        {
            shared.has_changed_files.store(true, Ordering::Relaxed);
        }
        true
    }

    fn findings(&self) -> Findings {
        self.follower.findings()
    }
}
