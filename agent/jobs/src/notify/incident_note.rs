//! In which note a host keeps incidents, and what it does there. Nothing here reads a clock or sends.
//!
//! After a split, the note of the side with the quorum replaces that of the other side. An alert that only the replaced note knew would never
//! be resolved, and the next incident would get its id. So a host without a quorum has a note and ids of its own, and hands these incidents
//! to the cluster when it is back.

use palisade_client::notices::{NOTICES_NOTE, Notices, host_note_name};

/// So many members look for outages. Each gives the one before it a look's time, because the coordinator knows more about the cause.
const LOOKOUTS: usize = 3;

/// The place of this host in the cluster.
pub(super) struct NotifierHost {
    pub(super) name: String,
    pub(super) id: u8,
    pub(super) is_quorate: bool,
    /// The ids of the hosts that send, in the order of their turns. Without a quorum, that is this host, unless it reaches a host with one.
    pub(super) sender_ids: Vec<u8>,
}

impl NotifierHost {
    /// The name of the note in which this host keeps incidents now.
    pub(super) fn note_name(&self) -> String {
        if self.is_quorate { NOTICES_NOTE.to_owned() } else { host_note_name(self.id) }
    }

    /// Its place among the hosts that add problems. The first one sees all of them.
    pub(super) fn sender_rank(&self) -> Option<usize> {
        self.sender_ids.iter().position(|id| *id == self.id).filter(|rank| *rank < LOOKOUTS)
    }

    /// Whether it says that problems are over. Without a quorum, it does not know what has become of them.
    pub(super) fn can_resolve(&self) -> bool {
        self.is_quorate && self.sender_rank() == Some(0)
    }

    /// Gives the incidents of a host without a quorum its name.
    pub(super) fn label_incidents(&self, notices: &mut Notices) {
        for notice in notices.all.iter_mut().filter(|_| !self.is_quorate) {
            notice.host_without_quorum = Some(self.name.clone());
        }
    }
}
