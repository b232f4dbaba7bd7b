//! A fake of the keeper's shell: it reads the fake server for the real role, and carries out one of its steps in each turn.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use palisade_client::replication::{ReplicaHost, ReplicaKeeperCommand, ReplicaSettings};
use palisade_core::status::{DatabaseServerStatus, ReplicaStatus, WalPosition};
use palisade_postgres::{ControlState, Lsn};
use palisade_proto::replication::{ReplicaState, SyncSet};

use super::server::{Disk, RECORD_BYTES};
use super::{Outcome, World, host_id};
use crate::copy_file::CopyFile;
use crate::postgres::followers::Sender;
use crate::postgres::lineage::Lineage;
use crate::postgres::positions::{Positions, Saving};
use crate::postgres::probe::Health;
use crate::postgres::reinitialise::Old;
use crate::postgres::role::standby::may_be_ahead;
use crate::postgres::role::{
    Data, Found, Life, Link, Phase, PrimaryReading, Process, PromotionReading, Replica, Replication, Role,
    StandbyReading, Start, Step, Stream,
};
use crate::postgres::rollback::is_superseded;
use crate::postgres::settings::WaitsFor;
use crate::postgres::{gate, guard, replay};

/// About as many records as a primary writes until the fake disk has taken the positions.
const UNSAVED_RECORDS_MAX: usize = 16;
const ADDRESS: [u8; 4] = [10, 0, 0, 1];

pub(super) struct FakeKeeper {
    replica: Replica,
    steps: VecDeque<Step>,
    /// A promotion or a demotion is under way.
    is_commanded: bool,
    next_look: Instant,
    /// The positions that a thread is writing.
    unsaved: Option<Positions>,
    compares: Option<Lsn>,
    /// The end of the WAL at the last reading, and since when it has been there.
    replayed: (u64, Instant),
    first: Option<WalPosition>,
    /// The position of the gate's write, and its time.
    gate: Option<(Lsn, Instant)>,
}

fn settings(at: usize) -> ReplicaSettings {
    let host = |at: usize| (host_id(at), ReplicaHost { name: at.to_string(), address: ADDRESS.into() });
    ReplicaSettings {
        local_host: host_id(at),
        hosts: [0, 1].map(host).into(),
        data_locator: String::new(),
        password: String::new(),
        reports_data_age: false,
        wal_archive_backup: None,
        machine: None,
        is_synchronous_strict: false,
        supports_ask_others: true,
        hang_timeout_ms: None,
    }
}

fn stored(disk: &Disk, at: usize) -> Positions {
    disk.positions.clone().unwrap_or_else(|| Positions::of(host_id(at)))
}

impl World {
    pub(super) fn run_keeper(&mut self, at: usize) -> Outcome {
        if self.hosts[at].agent.is_none() {
            return Ok(());
        }
        let mut keeper = self.hosts[at].keeper.take().unwrap_or_else(|| self.start_keeper(at));
        if self.below(8) == 0 {
            self.hosts[at].disk.positions = keeper.unsaved.take().or(self.hosts[at].disk.positions.take());
        }
        if keeper.steps.is_empty() {
            keeper.steps = self.next_steps(&mut keeper, at).into();
        }
        // A kill shows nothing before a step that changes nothing.
        while let Some(step) = keeper.steps.pop_front() {
            let is_idle = matches!(
                step,
                Step::SavePositions(Saving::WhenDue | Saving::AtOnce) | Step::MarkGivingWay(_)
            );
            if !is_idle {
                self.tell(at, || format!("{step:?}"));
            }
            self.take_step(&mut keeper, at, step)?;
            if !is_idle {
                break;
            }
        }
        self.hosts[at].keeper = Some(keeper);
        Ok(())
    }

    fn start_keeper(&mut self, at: usize) -> FakeKeeper {
        let mut replica = Replica::new(settings(at), stored(&self.hosts[at].disk, at), self.now);
        let steps = replica.configure(settings(at), Some(&self.found(&replica, at))).into();
        self.reconnect(at);
        FakeKeeper {
            replica,
            steps,
            is_commanded: false,
            next_look: self.now,
            unsaved: None,
            compares: None,
            replayed: (0, self.now),
            first: None,
            gate: None,
        }
    }

    fn found(&self, replica: &Replica, at: usize) -> Found {
        let host = &self.hosts[at];
        let server = match &host.server {
            None => Process::Stopped,
            Some(server) if !server.accepts_writes => {
                Process::Standby { pid: server.pid, primary: host.disk.primary }
            }
            Some(_) if matches!(replica.role, Role::Primary(_)) => Process::Primary,
            Some(_) => Process::Unexpected(host.disk.waits_for.clone()),
        };
        Found { file: host.disk.file(host_id(at)), server, is_corrupt: false, awaits_recovery: false }
    }

    fn next_steps(&mut self, keeper: &mut FakeKeeper, at: usize) -> Vec<Step> {
        let now = self.now;
        if let Role::Promoting(promotion) = &keeper.replica.role {
            let reading = self.read_promotion(&promotion.phase, at);
            return reading.map(|reading| keeper.replica.next_in_promotion(reading, now)).unwrap_or_default();
        }
        let is_primary = matches!(keeper.replica.role, Role::Primary(_));
        if std::mem::take(&mut keeper.is_commanded) {
            self.end_command(at, is_primary);
        }
        keeper.first.take_if(|_| !is_primary);
        if let Some(command) = self.take_command(at) {
            self.tell(at, || format!("command {command:?}"));
            let found = self.found(&keeper.replica, at);
            keeper.next_look = now;
            keeper.is_commanded = !matches!(command, ReplicaKeeperCommand::Order(_));
            return match command {
                ReplicaKeeperCommand::Order(order) => keeper.replica.obey(order, found, now),
                ReplicaKeeperCommand::Promote(_) => keeper.replica.promote(found, None, now),
                ReplicaKeeperCommand::Demote(_)
                | ReplicaKeeperCommand::Configure(_)
                | ReplicaKeeperCommand::OtherReplicas(_) => keeper.replica.demote(now),
            };
        }
        match keeper.replica.role {
            Role::Primary(_) => {
                let reading = self.read_primary(keeper, at);
                keeper.replica.next_as_primary(&reading, now)
            }
            Role::Rebuilding(_) => {
                self.rebuild(keeper, at);
                Vec::new()
            }
            Role::Standby(_) if now >= keeper.next_look || keeper.replica.is_awaited(now) => {
                keeper.next_look = now + Duration::from_secs(1);
                let reading = self.read_standby(keeper, at);
                keeper.replica.next_as_standby(&self.hosts[at].disk.file(host_id(at)), &reading, now)
            }
            Role::Standby(_) | Role::Promoting(_) => Vec::new(),
        }
    }

    fn replay(&self, at: usize) -> replay::Reading {
        let end = self.hosts[at].disk.end();
        let is_receiving = self.hosts[at].server.as_ref().is_some_and(|server| server.is_receiving);
        let (lsn, timeline) = (Lsn(end.lsn), is_receiving.then_some(end.timeline));
        replay::Reading {
            received: lsn,
            replayed: lsn,
            hold: None,
            is_receiving,
            is_at_end: !is_receiving,
            timeline,
        }
    }

    fn read_standby(&mut self, keeper: &mut FakeKeeper, at: usize) -> StandbyReading {
        let (host, positions) = (&self.hosts[at], &keeper.replica.positions);
        let Some(server) = &host.server else {
            return StandbyReading::Stopped { data: host.disk.data(), has_files: true };
        };
        if server.accepts_writes {
            return StandbyReading::Unexpected(host.disk.waits_for.clone());
        }
        let end = host.disk.end();
        if keeper.replayed.0 != end.lsn {
            keeper.replayed = (end.lsn, self.now);
        }
        let compare = |end| -> Result<Lineage, String> {
            let seen = positions.expected_of(host_id(1 - at));
            let lineage = host.disk.compare(&self.hosts[1 - at].disk, end, seen, positions.is_ahead);
            if self.accepts_writes(1 - at) { Ok(lineage) } else { Err("it does not answer".to_owned()) }
        };
        StandbyReading::Answers(Stream {
            pid: server.pid,
            system: end.system_identifier,
            replay: self.replay(at),
            own_timeline: end.timeline,
            newest_write_ms: None,
            idle: self.now - keeper.replayed.1,
            must_restart: false,
            lineage: keeper.compares.take().map(compare),
        })
    }

    /// `None`: the other host is still reading its WAL.
    fn read_promotion(&self, phase: &Phase, at: usize) -> Option<PromotionReading> {
        let (host, other) = (&self.hosts[at], &self.hosts[1 - at]);
        Some(match (phase, &host.server) {
            (Phase::Asking { .. }, _) if other.agent.is_none() => PromotionReading::Others(Vec::new()),
            (Phase::Asking { .. }, _) => {
                let keeper = other.keeper.as_ref()?;
                let positions = &keeper.replica.positions;
                let server = DatabaseServerStatus {
                    wal_seen_by_host: positions.seen_on.clone(),
                    ..DatabaseServerStatus::default()
                };
                let copy = ReplicaStatus {
                    is_in_sync: self.counts(1 - at),
                    data_generation: other.disk.file(host_id(1 - at)).sync_set.generation(),
                    server: Some(server),
                    ..ReplicaStatus::default()
                };
                // The server of such a replica does not start, and the real keeper stops waiting for it after a timeout.
                let is_given_up = matches!(&keeper.replica.role, Role::Standby(one) if matches!(one.link, Link::GivenUp(_)));
                let starts = !is_given_up && other.disk.file(host_id(1 - at)).is_made;
                let is_reading_wal =
                    starts && positions.source.is_some() && keeper.replayed.0 != other.disk.end().lsn;
                if is_reading_wal && !is_superseded(&copy, host.disk.file(host_id(at)).sync_set.generation())
                {
                    return None;
                }
                PromotionReading::Others(vec![copy])
            }
            (_, None) => PromotionReading::Stopped { data: host.disk.data(), now_ms: 0 },
            (Phase::Configuring, _) => PromotionReading::Settings(guard::Found::InEffect),
            (Phase::Ending, Some(server)) if server.accepts_writes => PromotionReading::AcceptsWrites,
            (Phase::Comparing { .. }, _) => {
                PromotionReading::Replays { replay: self.replay(at), position: host.disk.end() }
            }
            (_, Some(server)) => {
                PromotionReading::Answers { is_in_recovery: !server.accepts_writes, other_collation: None }
            }
        })
    }

    fn read_primary(&self, keeper: &mut FakeKeeper, at: usize) -> PrimaryReading {
        let disk = &self.hosts[at].disk;
        let reading = |life, replication| PrimaryReading {
            life,
            health: Health::Works,
            replication,
            others: Vec::new(),
        };
        if !self.accepts_writes(at) {
            return reading(
                if disk.state == ControlState::StoppedPrimary { Life::HasStopped } else { Life::HasCrashed },
                None,
            );
        }
        let has = self.hosts[1 - at].disk.end().lsn;
        let counts = disk.waits_for != WaitsFor::Hosts(Vec::new());
        let senders = Vec::from_iter(self.streams(1 - at).then(|| Sender {
            pid: 0,
            name: format!("palisade_{}", 1 - at),
            role: Some("palisade".to_owned()),
            address: Some(ADDRESS.into()),
            is_streaming: true,
            is_synchronous: Some(counts),
            is_ignored: !counts,
            written: has,
            flushed: has,
            replayed: Some(has),
        }));
        let Role::Primary(primary) = &keeper.replica.role else { unreachable!() };
        let gate = match primary.test.as_ref().zip(keeper.gate) {
            None => gate::Progress::Waits,
            Some((test, _)) if test.is_proved && senders.is_empty() => gate::Progress::Waits,
            Some((test, _)) if test.is_proved => gate::Progress::Passed,
            Some((test, (written, begun))) => {
                let standbys: Vec<_> =
                    senders.iter().filter_map(|one| one.standby(&keeper.replica.settings)).collect();
                let is_late = self.now > begun + Duration::from_millis(1500);
                gate::judge(&test.hosts, &standbys, Some(written), is_late.then_some(written))
            }
        };
        let first = keeper.first.get_or_insert_with(|| disk.end()).clone();
        let settings = guard::Found::InEffect;
        reading(Life::Runs, Some(Replication { end: Lsn(disk.end().lsn), first, senders, settings, gate }))
    }

    fn rebuild(&mut self, keeper: &mut FakeKeeper, at: usize) {
        let has_source = self.accepts_writes(1 - at);
        if has_source {
            self.hosts[at].disk.wal = self.hosts[1 - at].disk.wal.clone();
            let disk = &mut self.hosts[at].disk;
            disk.state = ControlState::Standby;
            disk.file.iter_mut().for_each(|file| file.is_made = true);
            (disk.positions, keeper.unsaved) = (None, None);
        }
        keeper.replica.positions = stored(&self.hosts[at].disk, at);
        keeper.replica.end_rebuild(!has_source, self.hosts[at].disk.file.as_ref(), self.now);
    }

    /// The stored positions lag a little behind the WAL, so the loss of the very last writes by a snapshot cannot be noticed. A rewind keeps
    /// their WAL like that of unacknowledged writes.
    fn keep_unnoticed_writes(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        let Some(seen) = stored(&host.disk, at).expected_of(host_id(1 - at)).cloned() else { return };
        let unnoticed = host.disk.wal.iter().skip(usize::try_from(seen.lsn / RECORD_BYTES).unwrap());
        host.kept.extend(unnoticed.take(UNSAVED_RECORDS_MAX));
    }

    fn take_step(&mut self, keeper: &mut FakeKeeper, at: usize, step: Step) -> Outcome {
        let disk = &mut self.hosts[at].disk;
        match step {
            Step::Report(report) => self.hear(at, report),
            Step::ReportEnd => self.end_command(at, false),
            Step::Write(file) => disk.file = Some(file),
            Step::SavePositions(Saving::AndWait) if !self.has_lazy_disks => {
                (disk.positions, keeper.unsaved) = (Some(keeper.replica.positions.clone()), None);
            }
            Step::SavePositions(_) => keeper.unsaved = Some(keeper.replica.positions.clone()),
            Step::Configure { primary, waits_for } => (disk.primary, disk.waits_for) = (primary, waits_for),
            Step::Start { how, primary } => {
                (disk.primary, disk.waits_for) = (primary, WaitsFor::NotPromoted);
                let resumes = how == Start::Resume && matches!(disk.data(), Data::StoppedPrimary(_));
                self.start_server(at, resumes);
            }
            Step::Stop | Step::StopPrimary => self.stop_server(at),
            Step::Kill(_) => self.hosts[at].server = None,
            Step::Compare { end, .. } => keeper.compares = Some(end),
            Step::Rebuild { old, .. } => {
                if old == Old::Keep {
                    let wal = disk.wal.clone();
                    self.hosts[at].kept.extend(wal);
                }
                if old == Old::Rewind && self.was_rolled_back {
                    self.keep_unnoticed_writes(at);
                }
                // A new replica has confirmed no write yet.
                if may_be_ahead(&self.hosts[at].disk.file(host_id(at))) {
                    self.check_discard(at)?;
                }
                self.hosts[at].disk.file =
                    Some(CopyFile::new(host_id(at), ReplicaState::Partial, SyncSet::default()));
                self.stop_server(at);
            }
            Step::Promote | Step::PromoteWithoutLogin(_) => self.promote_server(at),
            Step::BeginGate(hosts) => {
                disk.waits_for = WaitsFor::Test(hosts);
                if self.accepts_writes(at) {
                    self.append(at, 0);
                }
                keeper.gate = Some((Lsn(self.hosts[at].disk.end().lsn), self.now));
            }
            Step::Refuse(_)
            | Step::EndArchiver
            | Step::NoteUnarchived
            | Step::MarkGivingWay(_)
            | Step::ResumeReplay
            | Step::EndQueriesThatHoldReplay
            | Step::EndSlotCopies
            | Step::EndSender(_)
            | Step::EndNamesake(_) => {}
        }
        Ok(())
    }
}
