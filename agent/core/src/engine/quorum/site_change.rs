//! Keeps the quorum safe while a new configuration assigns hosts to different sites
//! (`witness/proto/PROTOCOL.md`, "Sites", rule 3).
//!
//! The number of votes that make a quorum depends on the *site layout*: which host is at which site. The
//! hosts reload their configurations one after the other, and two separate groups that use different layouts
//! could each conclude that they have a quorum. So after a change, a host requires enough votes under the new
//! layout and under the former ones, until all members are known to use the new layout.

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Incarnation, QuorumThreshold, Seq, Time};
use serde::{Deserialize, Serialize};

use crate::engine::Engine;
use crate::engine::workloads::echoes_seq;
use crate::persisted::PersistedState;
use palisade_config::{Cluster, SiteLayout};

/// The maximum number of former layouts that a host remembers. Rule SAFE-12 in `agent/ARCHITECTURE.md`
/// requires a bound on everything that is held in memory.
const MAX_FORMER_LAYOUTS: usize = 8;

/// A change of the site layout that some members may not have made yet.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct SiteChange {
    /// The layouts that another member may still be using to count votes. The list is empty if no change is
    /// in progress.
    #[serde(rename = "former")]
    former_layouts: Vec<SiteLayout>,
    /// The sequence number of the first message that this host has sent under its current layout.
    #[serde(rename = "from")]
    first_seq: Seq,
    /// Since when all living members have reported the same configuration as this host.
    agreed_since: Option<Time>,
}

impl SiteChange {
    /// Restores the change that the previous process has saved. If the layout differs from the one that the
    /// previous process used, that is a further change.
    pub(crate) fn restore(cluster: &Cluster, saved: &PersistedState, first_seq: Seq) -> Self {
        let former_layouts = if mutant::is_active(Mutant::ForgetFormerSitesOnRestart) {
            Vec::new()
        } else {
            saved.former_sites.clone()
        };
        let mut change = Self { former_layouts, first_seq, agreed_since: None };
        if let Some(saved_layout) = saved.sites {
            change.note_layout(saved_layout, cluster.site_layout(), first_seq);
        }
        change
    }

    pub(crate) fn former_site_layouts(&self) -> &[SiteLayout] {
        &self.former_layouts
    }

    fn note_layout(&mut self, old: SiteLayout, new: SiteLayout, next_seq: Seq) {
        if old.differs_from(new) && !mutant::is_active(Mutant::ApplySiteChangeImmediately) {
            self.former_layouts.retain(|layout| *layout != old);
            self.former_layouts.push(old);
            self.first_seq = next_seq;
            self.agreed_since = None;
        }
    }
}

impl Engine {
    /// Returns the number of votes that make a quorum under every layout that a member may be using.
    pub(in crate::engine) fn quorum_threshold(&self) -> QuorumThreshold {
        let voters = || self.electorate.voters().iter().map(|voter| voter.host);
        let former_layouts = &self.quorum.site_change.former_layouts;
        former_layouts
            .iter()
            .map(|layout| layout.votes_needed(voters()))
            .fold(self.cluster.votes_needed(voters()), QuorumThreshold::combine)
    }

    /// Begins a change if the configuration `new` has a different site layout. The caller must switch to
    /// `new` if this succeeds.
    pub(in crate::engine) fn apply_site_change(&mut self, new: &Cluster) -> Result<(), String> {
        let old_layout = self.cluster.site_layout();
        let new_layout = new.site_layout();
        let change = &mut self.quorum.site_change;
        if change.former_layouts.len() >= MAX_FORMER_LAYOUTS && old_layout.differs_from(new_layout) {
            return Err("the sites were changed too often while not all members had the same configuration: first push the current configuration to all hosts".to_owned());
        }
        change.note_layout(old_layout, new_layout, self.next_seq);
        Ok(())
    }

    /// Forgets the former layouts once no member can be relying on them any more.
    pub(in crate::engine) fn run_site_change(&mut self) {
        if self.quorum.site_change.former_layouts.is_empty() {
            return;
        }
        let all_agree = self.is_admitted()
            && self
                .electorate
                .living_voters()
                .all(|voter| voter == self.me || self.has_adopted_site_change(voter));
        if !all_agree {
            self.quorum.site_change.agreed_since = None;
            return;
        }

        // A quorum that a member has counted under a former layout stays valid until its votes expire, which
        // takes up to `voter_lease`.
        let agreed_since = *self.quorum.site_change.agreed_since.get_or_insert(self.now);
        if self.now >= agreed_since.after(self.timing().voter_lease()) {
            self.quorum.site_change = SiteChange::default();
            self.has_unsent_changes = true;
        }
    }

    /// Whether `peer` has reported this host's configuration in a heartbeat that acknowledges (echoes) a
    /// message from after the change. An older heartbeat is no evidence, because the peer may have returned
    /// to a former layout since.
    fn has_adopted_site_change(&self, peer: Incarnation) -> bool {
        let Some(heartbeat) = self.heartbeat_of(peer) else { return false };
        let is_fresh = echoes_seq(heartbeat, self.me, self.quorum.site_change.first_seq);
        heartbeat.config_digest == self.config_digest
            && (is_fresh || mutant::is_active(Mutant::ConfirmSiteChangeByOldHeartbeat))
    }
}
