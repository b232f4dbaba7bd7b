//! Checks that the primary has every acknowledged write, unless an operator or the configuration has given it up.

use palisade_proto::replication::ReplicaState;

use crate::sim::world::SimWorld;
use crate::sim::{HOST_NAMES, ms};

impl SimWorld {
    /// Checks D1 and D2.
    pub(in crate::sim) fn check_replicas(&mut self) {
        let Some(database) = &self.database else { return };
        let primaries: Vec<usize> =
            (0..database.replicas.len()).filter(|host| self.is_primary(*host)).collect();
        if let [one, other, ..] = primaries[..] {
            return self.fail(format!("D2: {} and {} are primary", HOST_NAMES[one], HOST_NAMES[other]));
        }
        let Some(primary) = primaries.first().copied() else { return };
        self.tolerate_lone_start(primary);
        self.take_accepted_losses(primary);
        let Some(database) = &self.database else { return };
        let (copy, name) = (&database.replicas[primary], HOST_NAMES[primary]);
        if copy.state != ReplicaState::Usable && !copy.runs_without_disk() {
            return self.fail(format!("D1: {name} is primary with a copy that is not usable"));
        }
        if !copy.writes.starts_with(&database.acknowledged_writes) {
            let lacks =
                database.acknowledged_writes.iter().filter(|write| !copy.writes.contains(write)).count();
            let all = database.acknowledged_writes.len();
            self.fail(format!("D1: {name} is primary and lacks {lacks} of {all} acknowledged writes"));
        }
    }

    /// Clients know that these writes are lost.
    fn take_accepted_losses(&mut self, primary: usize) {
        let max_loss = ms(self.setup.max_loss_ms);
        let is_wild = self.setup.exceeds_drift_bound;
        let Some(database) = &mut self.database else { return };
        let copy = &database.replicas[primary];
        let new: Vec<u64> = copy
            .sync_set
            .generations
            .iter()
            .copied()
            .filter(|loss| !database.used_loss_acceptances.contains(loss))
            .collect();
        if new.is_empty() {
            return;
        }
        let pairs = copy.writes.iter().zip(&database.acknowledged_writes);
        let common = pairs.take_while(|(one, other)| one == other).count();
        let oldest = database
            .acknowledged_writes
            .get(common)
            .and_then(|write| database.write_times.get(write))
            .copied();
        let by_operator = new.iter().any(|loss| database.loss_acceptances.contains(&(*loss as u32)))
            || std::mem::take(&mut database.generations.is_replacing);
        database.used_loss_acceptances.extend(new);
        database.stats.operator_accepted_losses += 1;
        database.acknowledged_writes.truncate(common);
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
        // Clocks differ a little.
        let bound = max_loss + max_loss / 50 + ms(5);
        if let Some(oldest) = oldest.filter(|oldest| !is_wild && oldest + bound < database.last_writable_at) {
            let lost = (database.last_writable_at - oldest) / 1000;
            self.fail(format!(
                "D1: writes of {lost} ms are lost, and the configuration accepts {}",
                max_loss / 1000
            ));
        }
    }
}
