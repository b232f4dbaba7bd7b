//! The sites of the hosts change while the cluster runs (PROTOCOL, "Sites", rule 3).
//!
//! Hosts with other sites count a quorum in another way. So a host needs the votes of both ways, until all members have its configuration.

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Incarnation, QuorumThreshold, Seq, Time};
use serde::{Deserialize, Serialize};

use crate::engine::Engine;
use crate::engine::workloads::echoes_seq;
use crate::persisted::PersistedState;
use palisade_config::{Cluster, SiteLayout};

/// The most changes of the sites that may follow each other before the members agree (SAFE-12).
const CHANGES_MAX: usize = 8;

/// A change that not all members are known to have.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct SiteChange {
    /// The layouts by which another member may still count. Empty: the sites do not change.
    former: Vec<SiteLayout>,
    /// The first message that this host has sent with its present layout.
    from: Seq,
    agreed_since: Option<Time>,
}

impl SiteChange {
    /// A new process may have read another configuration than the one before it.
    pub(crate) fn restore(cluster: &Cluster, saved: &PersistedState, first_seq: Seq) -> Self {
        let former = if mutant::is_active(Mutant::SiteChangeUnwritten) {
            Vec::new()
        } else {
            saved.former_sites.clone()
        };
        let mut change = Self { former, from: first_seq, agreed_since: None };
        saved.sites.into_iter().for_each(|before| change.note(before, cluster.site_layout(), first_seq));
        change
    }

    pub(crate) fn former_site_layouts(&self) -> &[SiteLayout] {
        &self.former
    }

    fn note(&mut self, before: SiteLayout, now: SiteLayout, next_seq: Seq) {
        if before.differs_from(now) && !mutant::is_active(Mutant::SiteChangesLive) {
            self.former.retain(|other| *other != before);
            self.former.push(before);
            (self.from, self.agreed_since) = (next_seq, None);
        }
    }
}

impl Engine {
    /// How many votes are a quorum now.
    pub(in crate::engine) fn quorum_threshold(&self) -> QuorumThreshold {
        let voters = || self.electorate.voters().iter().map(|who| who.host);
        let former = self.quorum.site_change.former.iter().map(|layout| layout.votes_needed(voters()));
        former.fold(self.cluster.votes_needed(voters()), QuorumThreshold::combine)
    }

    /// The last condition of a reload: it changes the engine if it succeeds.
    pub(in crate::engine) fn apply_site_change(&mut self, new: &Cluster) -> Result<(), String> {
        let (before, now) = (self.cluster.site_layout(), new.site_layout());
        let change = &mut self.quorum.site_change;
        if change.former.len() >= CHANGES_MAX && before.differs_from(now) {
            return Err("the sites were changed too often while not all members had the same configuration: first give the present one to all hosts".to_owned());
        }
        change.note(before, now, self.next_seq);
        Ok(())
    }

    pub(in crate::engine) fn run_site_change(&mut self) {
        if self.quorum.site_change.former.is_empty() {
            return;
        }
        // An older heartbeat may be from before its sender went back to the former sites.
        let agrees = |who: Incarnation| {
            self.heartbeat_of(who).is_some_and(|said| {
                let is_fresh = echoes_seq(said, self.me, self.quorum.site_change.from);
                said.config_digest == self.config_digest
                    && (is_fresh || mutant::is_active(Mutant::SiteChangeOldWord))
            })
        };
        let all_agree =
            self.is_admitted() && self.electorate.living_voters().filter(|who| *who != self.me).all(agrees);
        let (now, lease) = (self.now, self.timing().voter_lease());
        let change = &mut self.quorum.site_change;
        change.agreed_since = all_agree.then(|| change.agreed_since.unwrap_or(now));
        // A member may act for a lease on a quorum that it has counted in the former way.
        if change.agreed_since.is_some_and(|since| now >= since.after(lease)) {
            *change = SiteChange::default();
            self.has_unsent_changes = true;
        }
    }
}
