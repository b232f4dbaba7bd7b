//! Checks that the primary has every acknowledged write, unless an operator or the configuration has given it up.

use palisade_proto::replication::ReplicaState;

use crate::sim::world::World;
use crate::sim::{NAMES, ms};

impl World {
    /// Checks D1 and D2.
    pub(in crate::sim) fn check_copies(&mut self) {
        let Some(database) = &self.database else { return };
        let primaries: Vec<usize> =
            (0..database.copies.len()).filter(|host| self.is_primary(*host)).collect();
        if let [one, other, ..] = primaries[..] {
            return self.fail(format!("D2: {} and {} are primary", NAMES[one], NAMES[other]));
        }
        let Some(primary) = primaries.first().copied() else { return };
        self.excuse_lone_start(primary);
        self.take_accepted_losses(primary);
        let Some(database) = &self.database else { return };
        let (copy, name) = (&database.copies[primary], NAMES[primary]);
        if copy.state != ReplicaState::Usable && !copy.runs_without_disk() {
            return self.fail(format!("D1: {name} is primary with a copy that is not usable"));
        }
        if !copy.writes.starts_with(&database.acknowledged) {
            let lacks = database.acknowledged.iter().filter(|write| !copy.writes.contains(write)).count();
            let all = database.acknowledged.len();
            self.fail(format!("D1: {name} is primary and lacks {lacks} of {all} acknowledged writes"));
        }
    }

    /// Clients know that these writes are lost.
    fn take_accepted_losses(&mut self, primary: usize) {
        let max_loss = ms(self.setup.max_loss);
        let is_wild = self.setup.wild;
        let Some(database) = &mut self.database else { return };
        let copy = &database.copies[primary];
        let new: Vec<u64> = copy
            .sync_set
            .generations
            .iter()
            .copied()
            .filter(|loss| !database.losses.contains(loss))
            .collect();
        if new.is_empty() {
            return;
        }
        let pairs = copy.writes.iter().zip(&database.acknowledged);
        let common = pairs.take_while(|(one, other)| one == other).count();
        let oldest = database.acknowledged.get(common).and_then(|write| database.written.get(write)).copied();
        let by_operator = new.iter().any(|loss| database.accepted.contains(&(*loss as u32)))
            || std::mem::take(&mut database.generations.is_replacing);
        database.losses.extend(new);
        database.events.losses += 1;
        database.acknowledged.truncate(common);
        if by_operator {
            return self.complete_generation(primary, None);
        }
        if database.generations.has_lost_replacement(&database.acknowledged) {
            return self
                .fail(format!("D5: {} takes over within `max_loss`, and undoes a restore", NAMES[primary]));
        }
        database.events.allowed_losses += 1;
        // Clocks differ a little.
        let bound = max_loss + max_loss / 50 + ms(5);
        if let Some(oldest) = oldest.filter(|oldest| !is_wild && oldest + bound < database.primary_at) {
            let lost = (database.primary_at - oldest) / 1000;
            self.fail(format!(
                "D1: writes of {lost} ms are lost, and the configuration accepts {}",
                max_loss / 1000
            ));
        }
    }
}
