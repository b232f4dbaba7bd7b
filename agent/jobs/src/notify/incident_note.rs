//! Decides in which note a host records incidents, and what it may do there. This module does no I/O.
//!
//! After a network partition, the note of the side with quorum replaces that of the other side. An alert that only the
//! replaced note knew about would never be resolved, and the next incident would reuse its id. So a host without quorum
//! uses its own note and its own ids, and hands these incidents over to the cluster when it rejoins.

use palisade_client::notices::{NOTICES_NOTE, Notices, host_note_name};

/// The number of members that watch for outages. Each waits one poll longer than the one before it, because the first,
/// which is the coordinator, knows most about the cause.
const MAX_WATCHING_HOSTS: usize = 3;

/// This host's role in reporting incidents.
pub(super) struct NotifierHost {
    pub(super) name: String,
    pub(super) id: u8,
    pub(super) is_quorate: bool,
    /// The hosts that send, in the order in which they take turns. Without quorum, this is just this host, or nobody if
    /// it can reach a host that has quorum.
    pub(super) sender_ids: Vec<u8>,
}

impl NotifierHost {
    pub(super) fn note_name(&self) -> String {
        if self.is_quorate { NOTICES_NOTE.to_owned() } else { host_note_name(self.id) }
    }

    /// Returns this host's position among those that add problems, if it is one of them. Rank 0 sees all problems.
    pub(super) fn sender_rank(&self) -> Option<usize> {
        self.sender_ids.iter().position(|id| *id == self.id).filter(|rank| *rank < MAX_WATCHING_HOSTS)
    }

    /// Whether this host resolves problems. Without quorum, it cannot know what has become of them.
    pub(super) fn can_resolve(&self) -> bool {
        self.is_quorate && self.sender_rank() == Some(0)
    }

    /// If this host has no quorum, labels the incidents with its name, so that their ids differ from the cluster's.
    pub(super) fn label_incidents(&self, notices: &mut Notices) {
        if self.is_quorate {
            return;
        }
        for notice in &mut notices.all {
            notice.host_without_quorum = Some(self.name.clone());
        }
    }
}
