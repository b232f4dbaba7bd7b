//! Drives a promotion until the server accepts writes.
//!
//! This module takes the reading that the current phase needs, passes it to the state machine in `role`, and
//! runs the resulting steps. The keeper (the process that manages this host's replica) does nothing else in
//! the meantime.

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
        let local_state = self.read_local_state()?;
        let steps = self.state_machine.promote(
            local_state,
            write_probe::check_free_space(&self.server).err(),
            Instant::now(),
        );
        self.run_steps(steps, agent)?;

        while let Some(phase) = self.promotion_phase() {
            let step_result = self.read_phase(&phase, agent).and_then(|reading| {
                let steps = self.state_machine.handle_promotion_reading(reading, Instant::now());
                self.run_steps(steps, agent)
            });
            // If the error came from a lost session, the next reading shows how to continue. Any other error
            // ends the promotion.
            if let Err(error) = step_result
                && (self.promotion_phase().is_none() || !self.drop_session_if_lost())
            {
                self.state_machine.abort_promotion(Instant::now());
                return Err(error);
            }
            if self.promotion_phase().as_ref() == Some(&phase) {
                pause(poll_interval(&phase));
            }
        }
        Ok(())
    }

    /// Drops the session if it no longer answers. Returns whether it was dropped.
    fn drop_session_if_lost(&mut self) -> bool {
        self.standby.session.take_if(|session| session.query_rows("select").is_err()).is_some()
    }

    fn promotion_phase(&self) -> Option<PromotionPhase> {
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

        // Reuse the existing session, because the server may not accept another connection.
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
                let collation_mismatch = standby_fitness::collation_mismatch(&self.server, session)?;
                PromotionReading::Responding { is_in_recovery, collation_mismatch }
            }
        })
    }

    /// Opens a session. If that fails, the error is the reading that describes the server's state.
    fn log_in(&self) -> Result<LocalSession, PromotionReading> {
        let Some(running) = self.server.running_server() else {
            let now_ms = now_ms();
            return Err(PromotionReading::Stopped { data: self.server.stopped_data(), now_ms });
        };
        if running.is_stopping && self.server.is_only_archiving() {
            return Err(PromotionReading::OnlyArchiving);
        }
        LocalSession::log_in(&self.server, "palisade").map_err(|error| match error {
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

/// Returns the pause between two readings in a phase. Clients are waiting, so it is as short as the cost of
/// the reading allows.
fn poll_interval(phase: &PromotionPhase) -> Duration {
    Duration::from_millis(match phase {
        PromotionPhase::Configuring => 2,
        PromotionPhase::Promoting => 5,
        PromotionPhase::QueryingPeers { .. } | PromotionPhase::Starting => 30,
        PromotionPhase::ReplayingToExpected { .. }
        | PromotionPhase::Recovering
        | PromotionPhase::PromotingWithoutLogin => 50,
    })
}
