//! Says what a standby does, whether it could take over, and what needs a person. No role depends on it.

use std::path::Path;
use std::time::{Duration, Instant};

use palisade_os::time::checked_unix_ms;
use palisade_postgres::files::{ACCEPT_COLLATIONS_FILE, LOST_WRITES_MARKER};
use palisade_proto::replication::ReplicaState;

use super::lineage::Lineage;
use super::problems::Problem;
use super::replay::{Hold, QUICKEST_TAKEOVER};
use super::role::{Data, Link, Role, StandbyReading, Stream};
use super::server::Server;
use super::session::Session;
use super::settings::WaitsFor;
use super::standby::LASTS;
use super::{Keeper, archive, probe, retention, rollback};
use crate::copy_file::CopyFile;

const IS_PROMOTED_BY_HAND: &str =
    "somebody has promoted PostgreSQL by hand on this host. Its writes wait, and the agent stops it";
const IS_AHEAD: &str = "it has acknowledged writes that the primary has lost, as after a restore from a snapshot. Save them if you need them, \
    for example with `pg_dump` on this host, and then run `palisade replica rebuild`";
const AWAITS_RECOVERY: &str = "it has a `recovery.signal`, so it does not follow the primary. A recovery runs only on the host of the last \
    primary. Stop the workload, prepare the recovery there, and start the workload. To drop this one, run `palisade replica rebuild`";

impl Keeper {
    pub(super) fn judge_standby(
        &mut self,
        file: &CopyFile,
        reading: &StandbyReading,
        has_failed_to_start: bool,
    ) -> Result<(), String> {
        if self.primary.is_some() {
            return Ok(());
        }
        let is_by_hand = matches!(reading, StandbyReading::Unexpected(WaitsFor::NotPromoted));
        let is_rolled_back =
            file.state == ReplicaState::Partial && file.is_made && file.sync_set.written_by.is_some();
        let is_held = matches!(reading, StandbyReading::Stopped { data: Data::Recovery, .. });
        for (kind, is_so, what) in [
            (Problem::PromotedByHand, is_by_hand, IS_PROMOTED_BY_HAND),
            (Problem::RolledBack, is_rolled_back, rollback::IS_ROLLED_BACK),
            (Problem::Recovery, is_held && self.link() != Link::Unnamed, AWAITS_RECOVERY),
        ] {
            self.problems.set(kind, is_so.then(|| what.to_owned()));
        }
        self.problems.set(Problem::Archive, archive::gap_in_words(&self.server));
        match reading {
            StandbyReading::Stopped { data, .. } => self.judge_stopped(file, data, has_failed_to_start),
            StandbyReading::Archives { files_left } => {
                self.standby.answered = Instant::now();
                self.standby.look_at_once();
                self.details.activity = format!("finishes archiving its WAL, with {files_left} left to send");
                self.details.takeover_obstacle = Some("PostgreSQL is still archiving".to_owned());
            }
            StandbyReading::Answers(stream) if !stream.must_restart => {
                self.tell_stream(stream);
                self.judge_running(stream).inspect_err(|why| {
                    self.details.takeover_obstacle = Some(why.clone());
                    let lasts = self.standby.answered.elapsed() > LASTS;
                    self.problems.set(Problem::Start, lasts.then(|| why.clone()));
                })?;
            }
            StandbyReading::Answers(_)
            | StandbyReading::Unexpected(_)
            | StandbyReading::Silent
            | StandbyReading::Hangs
            | StandbyReading::LacksWal => {}
        }
        Ok(())
    }

    fn judge_stopped(&mut self, file: &CopyFile, data: &Data, has_failed_to_start: bool) {
        let Role::Standby(standby) = &self.replica.role else { return };
        let is_to_start = standby.is_to_start(file, data);
        self.standby.is_reading_wal = is_to_start && !has_failed_to_start;
        self.details.takeover_obstacle = Some("PostgreSQL is not running".to_owned());
        self.problems.set(Problem::Replay, None);
        match (standby.link, data) {
            _ if is_to_start && has_failed_to_start => {
                self.details.activity = self.why_no_start();
                self.details.takeover_obstacle = Some("PostgreSQL does not start".to_owned());
                self.problems.set(Problem::Start, Some(self.details.activity.clone()));
            }
            _ if is_to_start => {}
            (Link::GivenUp(_), _) => {
                "stops, so that the replica can be rebuilt".clone_into(&mut self.details.activity)
            }
            (Link::Unnamed, _) if file.is_made => self.judge_resting(data),
            (_, Data::Recovery) => {
                "waits with a recovery from an archive".clone_into(&mut self.details.activity)
            }
            (Link::OnTrial(host) | Link::Connected(host) | Link::Outdated(host), _) => {
                self.details.activity = format!("has to be rebuilt from {}", self.name(host));
            }
            (Link::Unnamed, _) => {}
        }
    }

    /// The server is stopped until the workload starts.
    fn judge_resting(&mut self, data: &Data) {
        let does =
            if *data == Data::Recovery { "recovers from an archive at its next start" } else { "is stopped" };
        does.clone_into(&mut self.details.activity);
        self.standby.answered = Instant::now();
        let is_readable = self.server.cluster.read_setting("port").map_err(String::from);
        self.details.takeover_obstacle = is_readable.and(probe::has_room(&self.server)).err();
        self.details.max_takeover_ms = u64::try_from(QUICKEST_TAKEOVER.as_millis()).ok();
        let stopped =
            std::fs::metadata(self.server.data.join("global/pg_control")).and_then(|file| file.modified());
        self.details.newest_write_ms = stopped.ok().and_then(checked_unix_ms);
    }

    /// Whether the running standby could take over, and how soon. It also keeps its settings in effect.
    fn judge_running(&mut self, stream: &Stream) -> Result<(), String> {
        let now = Instant::now();
        let connected = self.link().connected();
        let Some(session) = &mut self.standby.session else { return Ok(()) };
        self.standby.guard.look(&self.server, session)?;
        if stream.replay.is_receiving && retention::adjust(&self.server, session, false)? {
            self.server.configure(&self.replica.settings, connected, &WaitsFor::NotPromoted)?;
        }
        let collation = other_collation(&self.server, session)?;
        let room = probe::has_room(&self.server).err();
        self.details.takeover_obstacle = match () {
            () if self.standby.replay.is_stalled(now) => {
                Some("its replay of the WAL stands still".to_owned())
            }
            () if collation.is_some() => Some("this host sorts text in another way".to_owned()),
            () => room.clone(),
        };
        self.details.replay_behind_bytes = Some(stream.replay.behind_bytes());
        self.details.max_takeover_ms = self.standby.replay.takeover().as_millis().try_into().ok();
        self.standby.answered = now;
        for (kind, what) in [
            (Problem::Start, None),
            (Problem::Login, None),
            (Problem::Ahead, self.lost_writes()),
            (Problem::Settings, self.standby.guard.problem()),
            (Problem::Collation, collation),
            (Problem::Room, room),
            (Problem::Replay, self.standby.replay.problem(now)),
        ] {
            self.problems.set(kind, what);
        }
        Ok(())
    }

    fn lost_writes(&self) -> Option<String> {
        // A superseded replica is about to be set aside, and needs no operator.
        if self.replica.positions.is_ahead && !matches!(self.link(), Link::Outdated(_)) {
            return Some(IS_AHEAD.to_owned());
        }
        let folder = std::fs::read_to_string(self.server.config.join(LOST_WRITES_MARKER)).ok()?;
        Path::new(&folder).exists().then(|| {
            format!(
                "its old replica in {folder} has acknowledged writes that the primary lacks. Save them if you need them, and then remove that folder"
            )
        })
    }

    /// Whether the running standby follows the primary.
    fn tell_stream(&mut self, stream: &Stream) {
        let link = self.link();
        let Some(name) = link.primary().map(|host| self.name(host)) else {
            return "waits for a primary".clone_into(&mut self.details.activity);
        };
        let hold = stream.replay.hold.filter(|_| stream.idle > Duration::ZERO);
        self.details.activity = match (link, &self.standby.compared, hold) {
            (Link::Outdated(_), Some(Ok(Lineage::Outdated(why))), _) => {
                let does = format!("has to be rebuilt from {name}, because {why}");
                if stream.lineage.is_some() {
                    eprintln!("the replica {does}");
                }
                does
            }
            (Link::Outdated(_), Some(Ok(Lineage::Superseded)), _) => {
                format!("has to be set aside and rebuilt, because the data on {name} was replaced")
            }
            (_, _, Some(Hold::Paused)) => "its replay is paused".to_owned(),
            (_, _, Some(Hold::Queries)) => "its replay waits for a query".to_owned(),
            _ if self.replica.positions.is_ahead => format!("keeps writes that {name} has lost"),
            _ if stream.replay.is_receiving => format!("follows {name}"),
            _ if stream.idle <= LASTS => format!("waits for {name}"),
            (Link::OnTrial(_), Some(Err(why)), None) => {
                format!("waits for {name}, to compare their WAL: {why}")
            }
            (_, _, None) => self.server.with_last_error(&format!("waits for {name}")),
        };
    }
}

/// After an upgrade of the operating system, a replica can sort text in another way than its indexes.
pub(super) fn other_collation(server: &Server, session: &mut Session) -> Result<Option<String>, String> {
    let accepted = server.config.join(ACCEPT_COLLATIONS_FILE);
    Ok(session.other_collation()?.filter(|_| !accepted.exists()).map(|other| {
        format!(
            "the C library of this host may sort text in another way ({other}), so PostgreSQL could miss rows here. Upgrade both hosts, \
             or accept it with `touch {}`, and run `reindexdb --all` after the failover",
            accepted.display()
        )
    }))
}
