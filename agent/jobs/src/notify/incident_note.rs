//! Decides in which note (a small document that the hosts replicate) a host records incidents, and whether it
//! may add or resolve problems. This module does no I/O.
//!
//! After a network partition, the note of the side with quorum replaces that of the other side. An alert that
//! only the replaced note knew about would never be resolved, and the next incident would reuse its id. So a
//! host without quorum uses its own note and its own ids, and hands these incidents over to the cluster when
//! it rejoins.

use palisade_client::notices::{NOTICES_NOTE, Notices, host_note_name};

/// The number of members that watch for outages. The coordinator comes first, because it knows most about the
/// cause. Each further member waits one poll longer before it reports an outage.
const MAX_WATCHING_HOSTS: usize = 3;

/// This host's role in reporting incidents.
pub(super) struct NotifierHost {
    pub(super) name: String,
    pub(super) id: u8,
    pub(super) is_quorate: bool,
    /// The hosts that send, in the order in which they take turns. Without quorum, this is just this host, or
    /// nobody if it can reach a host that has quorum.
    pub(super) sender_ids: Vec<u8>,
}

impl NotifierHost {
    pub(super) fn note_name(&self) -> String {
        if self.is_quorate { NOTICES_NOTE.to_owned() } else { host_note_name(self.id) }
    }

    /// Returns this host's rank among the hosts that watch for problems, or `None` if it does not watch. The
    /// host with rank 0 reports all problems, and the others only outages.
    pub(super) fn sender_rank(&self) -> Option<usize> {
        self.sender_ids.iter().position(|id| *id == self.id).filter(|rank| *rank < MAX_WATCHING_HOSTS)
    }

    /// Whether this host resolves problems. Without quorum, it cannot know what has become of them.
    pub(super) fn can_resolve(&self) -> bool {
        self.is_quorate && self.sender_rank() == Some(0)
    }

    /// If this host has no quorum, labels the incidents with its name, so that their ids differ from the
    /// cluster's.
    pub(super) fn label_incidents(&self, notices: &mut Notices) {
        if self.is_quorate {
            return;
        }
        for notice in &mut notices.all {
            notice.host_without_quorum = Some(self.name.clone());
        }
    }
}
