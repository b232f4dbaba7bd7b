//! Checks that the primary has every acknowledged write, unless an operator or the `max_loss` setting has
//! accepted the loss. The tags D1, D2 and D5 refer to the invariants in `witness/proto/PROTOCOL.md`.

use palisade_proto::replication::ReplicaState;

use crate::sim::world::SimWorld;
use crate::sim::{HOST_NAMES, ms};

impl SimWorld {
    /// Checks that there is at most one primary (D2), and that it has every acknowledged write (D1).
    pub(in crate::sim) fn check_replicas(&mut self) {
        let Some(database) = &self.database else { return };
        let primaries: Vec<usize> =
            (0..database.replicas.len()).filter(|host| self.is_primary(*host)).collect();
        if let [one, other, ..] = primaries[..] {
            return self.fail(format!("D2: {} and {} are primary", HOST_NAMES[one], HOST_NAMES[other]));
        }
        let Some(primary) = primaries.first().copied() else { return };
        self.tolerate_lone_start(primary);
        self.apply_accepted_losses(primary);
        let Some(database) = &self.database else { return };
        let (replica, name) = (&database.replicas[primary], HOST_NAMES[primary]);
        if replica.state != ReplicaState::Usable && !replica.runs_without_disk() {
            return self.fail(format!("D1: {name} is primary with a copy that is not usable"));
        }
        if !replica.writes.starts_with(&database.acknowledged_writes) {
            let missing_count =
                database.acknowledged_writes.iter().filter(|write| !replica.writes.contains(write)).count();
            let total_count = database.acknowledged_writes.len();
            self.fail(format!(
                "D1: {name} is primary and lacks {missing_count} of {total_count} acknowledged writes"
            ));
        }
    }

    /// If the primary has started with a newly accepted data loss, stops expecting the lost writes. A loss
    /// that no operator has accepted must be within `max_loss`.
    fn apply_accepted_losses(&mut self, primary: usize) {
        let max_loss = ms(self.setup.max_loss_ms);
        let exceeds_drift_bound = self.setup.exceeds_drift_bound;
        let Some(database) = &mut self.database else { return };
        let replica = &database.replicas[primary];
        let new_losses: Vec<u64> = replica
            .sync_set
            .generations
            .iter()
            .copied()
            .filter(|loss| !database.used_loss_acceptances.contains(loss))
            .collect();
        if new_losses.is_empty() {
            return;
        }
        let pairs = replica.writes.iter().zip(&database.acknowledged_writes);
        let common_prefix_len = pairs.take_while(|(one, other)| one == other).count();
        let oldest_lost_write_at = database
            .acknowledged_writes
            .get(common_prefix_len)
            .and_then(|write| database.write_times.get(write))
            .copied();
        let by_operator = new_losses.iter().any(|loss| database.loss_acceptances.contains(&(*loss as u32)))
            || std::mem::take(&mut database.generations.is_replacing);
        database.used_loss_acceptances.extend(new_losses);
        database.stats.operator_accepted_losses += 1;
        database.acknowledged_writes.truncate(common_prefix_len);
        if by_operator {
            return self.complete_generation(primary, None);
        }
        if database.generations.has_lost_replacement(&database.acknowledged_writes) {
            return self.fail(format!(
                "D5: {} takes over within `max_loss`, and undoes a restore",
                HOST_NAMES[primary]
            ));
        }
        database.stats.config_allowed_losses += 1;
        // Allow for clock drift.
        let bound = max_loss + max_loss / 50 + ms(5);
        if let Some(oldest_lost_write_at) = oldest_lost_write_at.filter(|oldest_lost_write_at| {
            !exceeds_drift_bound && oldest_lost_write_at + bound < database.last_writable_at
        }) {
            let lost_ms = (database.last_writable_at - oldest_lost_write_at) / 1000;
            self.fail(format!(
                "D1: writes of {lost_ms} ms are lost, and the configuration accepts {}",
                max_loss / 1000
            ));
        }
    }
}
