//! Takes the readings for each phase of a promotion, until the server accepts writes. The keeper does nothing else meanwhile.

use std::time::{Duration, Instant};

use palisade_core::status::WalPosition;
use palisade_os::time::now_ms;
use palisade_postgres::ControlState;
use palisade_postgres::files::YIELD_RECOVERY_MARKER;

use super::client::PostgresClientError;
use super::role::{KeeperRole, PromotionPhase, PromotionReading};
use super::session::LocalSession;
use super::{PostgresKeeper, lineage, replay, rollback_detection, standby_fitness, write_probe};
use crate::agent_link::AgentLink;
use crate::pause;

impl PostgresKeeper {
    pub(super) fn promote(&mut self, agent: &AgentLink) -> Result<(), String> {
        self.upkeep = None;
        let found = self.read_local_state()?;
        let steps = self.state_machine.promote(
            found,
            write_probe::check_free_space(&self.server).err(),
            Instant::now(),
        );
        self.run_steps(steps, agent)?;
        while let Some(phase) = self.phase() {
            let stepped = self.read_phase(&phase, agent).and_then(|reading| {
                let steps = self.state_machine.handle_promotion_reading(reading, Instant::now());
                self.run_steps(steps, agent)
            });
            // After the end of the server, or only of this connection, the next reading shows how to go on.
            if let Err(why) = stepped
                && (self.phase().is_none()
                    || self.standby.session.take_if(|one| one.query_rows("select").is_err()).is_none())
            {
                self.state_machine.abort_promotion(Instant::now());
                return Err(why);
            }
            if self.phase().as_ref() == Some(&phase) {
                pause(interval(&phase));
            }
        }
        Ok(())
    }

    fn phase(&self) -> Option<PromotionPhase> {
        if let KeeperRole::Promoting(promotion) = &self.state_machine.role {
            Some(promotion.phase.clone())
        } else {
            None
        }
    }

    fn read_phase(&mut self, phase: &PromotionPhase, agent: &AgentLink) -> Result<PromotionReading, String> {
        if let PromotionPhase::QueryingPeers { .. } = phase {
            let generation = self.read_replica_file()?.sync_set.generation();
            return Ok(PromotionReading::PeerStatuses(rollback_detection::query_peer_statuses(
                agent, generation,
            )));
        }
        // The keeper's session may be the only connection that the server allows.
        let session = match &mut self.standby.session {
            Some(session) => session,
            None => match self.log_in() {
                Ok(session) => self.standby.session.insert(session),
                Err(reading) => return Ok(reading),
            },
        };
        if *phase == PromotionPhase::Configuring {
            return Ok(PromotionReading::Settings(
                self.standby.settings_guard.enforce(&self.server, session)?,
            ));
        }
        let is_in_recovery = session.query_bool("select pg_is_in_recovery()")?;
        Ok(match phase {
            PromotionPhase::ReplayingToExpected { .. } if is_in_recovery => {
                let replay = replay::ReplayReading::read(session)?;
                let timeline = lineage::newest_timeline(&self.server.data_folder)?;
                let position = WalPosition {
                    system_identifier: session.system_identifier()?,
                    timeline,
                    lsn: replay.replayed.0,
                };
                PromotionReading::Replaying { replay, position }
            }
            PromotionPhase::Promoting if is_in_recovery => {
                PromotionReading::Responding { is_in_recovery, collation_mismatch: None }
            }
            PromotionPhase::Promoting => session.test_write().map(|()| PromotionReading::AcceptsWrites)?,
            PromotionPhase::QueryingPeers { .. }
            | PromotionPhase::Starting
            | PromotionPhase::Recovering
            | PromotionPhase::ReplayingToExpected { .. }
            | PromotionPhase::Configuring
            | PromotionPhase::PromotingWithoutLogin => {
                let other_collation = standby_fitness::collation_mismatch(&self.server, session)?;
                PromotionReading::Responding { is_in_recovery, collation_mismatch: other_collation }
            }
        })
    }

    /// The error is the reading of a server that gives no session.
    fn log_in(&self) -> Result<LocalSession, PromotionReading> {
        let Some(running) = self.server.running_server() else {
            let now_ms = now_ms();
            return Err(PromotionReading::Stopped { data: self.server.stopped_data(), now_ms });
        };
        if running.is_stopping && self.server.is_only_archiving() {
            return Err(PromotionReading::OnlyArchiving);
        }
        LocalSession::log_in(&self.server, "palisade").map_err(|failure| match failure {
            PostgresClientError::Refused(_) | PostgresClientError::TooManyConnections(_) => {
                PromotionReading::RefusesLogin {
                    accepts_writes: self.server.control_state() == Some(ControlState::Primary),
                }
            }
            PostgresClientError::NotReady(_) | PostgresClientError::Broken(_) => PromotionReading::Starting {
                has_yield_marker: self.server.config_folder.join(YIELD_RECOVERY_MARKER).exists(),
            },
        })
    }
}

/// The pause between two readings in one phase. Clients wait, so it is as short as the cost of the reading allows.
fn interval(phase: &PromotionPhase) -> Duration {
    Duration::from_millis(match phase {
        PromotionPhase::Configuring => 2,
        PromotionPhase::Promoting => 5,
        PromotionPhase::QueryingPeers { .. } | PromotionPhase::Starting => 30,
        PromotionPhase::ReplayingToExpected { .. }
        | PromotionPhase::Recovering
        | PromotionPhase::PromotingWithoutLogin => 50,
    })
}
