//! Takes the readings for each phase of a promotion, until the server accepts writes. The keeper does nothing else meanwhile.

use std::time::{Duration, Instant};

use palisade_core::status::WalPosition;
use palisade_os::time::now_ms;
use palisade_postgres::ControlState;
use palisade_postgres::files::YIELD_RECOVERY_MARKER;

use super::client::Failure;
use super::role::{Phase, PromotionReading, Role};
use super::session::Session;
use super::{Keeper, fitness, lineage, probe, replay, rollback};
use crate::link::Agent;
use crate::pause;

impl Keeper {
    pub(super) fn promote(&mut self, agent: &Agent) -> Result<(), String> {
        self.upkeep = None;
        let found = self.found()?;
        let steps = self.replica.promote(found, probe::has_room(&self.server).err(), Instant::now());
        self.run(steps, agent)?;
        while let Some(phase) = self.phase() {
            let stepped = self.read_phase(&phase, agent).and_then(|reading| {
                let steps = self.replica.next_in_promotion(reading, Instant::now());
                self.run(steps, agent)
            });
            // After the end of the server, or only of this connection, the next reading shows how to go on.
            if let Err(why) = stepped
                && (self.phase().is_none()
                    || self.standby.session.take_if(|one| one.rows("select").is_err()).is_none())
            {
                self.replica.end_promotion(Instant::now());
                return Err(why);
            }
            if self.phase().as_ref() == Some(&phase) {
                pause(interval(&phase));
            }
        }
        Ok(())
    }

    fn phase(&self) -> Option<Phase> {
        if let Role::Promoting(promotion) = &self.replica.role { Some(promotion.phase.clone()) } else { None }
    }

    fn read_phase(&mut self, phase: &Phase, agent: &Agent) -> Result<PromotionReading, String> {
        if let Phase::Asking { .. } = phase {
            let generation = self.file()?.sync_set.generation();
            return Ok(PromotionReading::Others(rollback::ask_others(agent, generation)));
        }
        // The keeper's session may be the only connection that the server allows.
        let session = match &mut self.standby.session {
            Some(session) => session,
            None => match self.log_in() {
                Ok(session) => self.standby.session.insert(session),
                Err(reading) => return Ok(reading),
            },
        };
        if *phase == Phase::Configuring {
            return Ok(PromotionReading::Settings(self.standby.guard.look(&self.server, session)?));
        }
        let is_in_recovery = session.is("select pg_is_in_recovery()")?;
        Ok(match phase {
            Phase::Comparing { .. } if is_in_recovery => {
                let replay = replay::Reading::of(session)?;
                let timeline = lineage::newest_timeline(&self.server.data)?;
                let position =
                    WalPosition { system_identifier: session.system()?, timeline, lsn: replay.replayed.0 };
                PromotionReading::Replays { replay, position }
            }
            Phase::Ending if is_in_recovery => {
                PromotionReading::Answers { is_in_recovery, other_collation: None }
            }
            Phase::Ending => session.write().map(|()| PromotionReading::AcceptsWrites)?,
            Phase::Asking { .. }
            | Phase::Starting
            | Phase::Recovering
            | Phase::Comparing { .. }
            | Phase::Configuring
            | Phase::EndingWithoutLogin => {
                let other_collation = fitness::other_collation(&self.server, session)?;
                PromotionReading::Answers { is_in_recovery, other_collation }
            }
        })
    }

    /// The error is the reading of a server that gives no session.
    fn log_in(&self) -> Result<Session, PromotionReading> {
        let Some(running) = self.server.running() else {
            let now_ms = now_ms();
            return Err(PromotionReading::Stopped { data: self.server.stopped_data(), now_ms });
        };
        if running.is_stopping && self.server.only_archives() {
            return Err(PromotionReading::Archives);
        }
        Session::log_in(&self.server, "palisade").map_err(|failure| match failure {
            Failure::Refused(_) | Failure::Crowded(_) => PromotionReading::RefusesLogin {
                accepts_writes: self.server.state() == Some(ControlState::Primary),
            },
            Failure::NotReady(_) | Failure::Broken(_) => PromotionReading::Starts {
                is_marked: self.server.config.join(YIELD_RECOVERY_MARKER).exists(),
            },
        })
    }
}

/// The pause between two readings in one phase. Clients wait, so it is as short as the cost of the reading allows.
fn interval(phase: &Phase) -> Duration {
    Duration::from_millis(match phase {
        Phase::Configuring => 2,
        Phase::Ending => 5,
        Phase::Asking { .. } | Phase::Starting => 30,
        Phase::Comparing { .. } | Phase::Recovering | Phase::EndingWithoutLogin => 50,
    })
}
