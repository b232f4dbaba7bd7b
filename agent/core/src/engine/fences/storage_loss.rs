//! Fences a member whose guests hang on a storage that another host can read (PROTOCOL, "Lost storage").
//!
//! The kernel of such a host keeps the last writes of its guests, and would send them when the storage returns. So the guests may start
//! elsewhere only after a fence. The host *requests* that fence, and every other member *consents* if the cluster can afford it. The host
//! then *withdraws*: it sends no more heartbeats, and the coordinator fences it like any other lost member.
//!
//! Each member checks its own connection to the witness and its own count of the budget, so the consent of one host would not be enough.

use std::collections::BTreeSet;

use palisade_proto::message::{MemberPresence, StorageLossNotice};
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::wire::STORAGE_LOSS_VERSION;
use palisade_proto::{Incarnation, Seq};
use serde::{Deserialize, Serialize};

use crate::admin::host_bit;
use crate::engine::Engine;
use crate::engine::workloads::echoes_seq;
use crate::record::{self, FenceReason};
use palisade_config::FencingMode;

/// This host's part in the protocol.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct StorageFence {
    own: OwnRequest,
    /// The member whose fence this host agrees to.
    consent: Option<Incarnation>,
    /// The members that have fallen silent during their request, and are not proven dead yet.
    withdrawn: BTreeSet<Incarnation>,
    /// The hosts that this host tells to reboot.
    reboot_orders: BTreeSet<Incarnation>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
enum OwnRequest {
    #[default]
    None,
    /// Every heartbeat from this one on has the request.
    Since(Seq),
    Withdrawn,
    Rebooting,
}

impl Engine {
    pub(in crate::engine) fn advertised_storage_loss(&self) -> StorageLossNotice {
        if self.knows_older_agent(STORAGE_LOSS_VERSION) {
            return StorageLossNotice::default();
        }
        let state = &self.lost_hosts.storage_fence;
        StorageLossNotice {
            has_stranded_guests: self.has_stranded_guests(),
            requests_fence: matches!(state.own, OwnRequest::Since(_)),
            consent_mask: state.consent.map_or(0, |who| host_bit(who.host)),
            reboot_order_mask: state.reboot_orders.iter().fold(0, |mask, who| mask | host_bit(who.host)),
        }
    }

    /// Whether this incarnation requests its fence. For a lost host, its last heartbeat counts.
    pub(in crate::engine) fn requests_storage_fence(&self, who: Incarnation) -> bool {
        if who == self.me {
            return matches!(self.lost_hosts.storage_fence.own, OwnRequest::Since(_));
        }
        self.heartbeat_of(who).is_some_and(|heartbeat| heartbeat.storage_loss.requests_fence)
    }

    /// Begins, keeps up or drops the request for this host's own fence.
    pub(in crate::engine) fn set_storage_fence_request(&mut self, is_needed: bool) {
        let request = match (self.lost_hosts.storage_fence.own, is_needed) {
            (OwnRequest::None, true) => OwnRequest::Since(self.next_seq),
            (OwnRequest::Since(_), false) => OwnRequest::None,
            (unchanged, _) => unchanged,
        };
        self.has_unsent_changes |= request != self.lost_hosts.storage_fence.own;
        self.lost_hosts.storage_fence.own = request;
    }

    /// Why this host may not withdraw yet. `None`: every other member has agreed to its present request.
    pub(in crate::engine) fn withdrawal_obstacle(&mut self) -> Option<String> {
        if self.knows_older_agent(STORAGE_LOSS_VERSION) {
            return Some("a host still runs an earlier release".to_owned());
        }
        if let Some(first) = self.next_storage_victim().filter(|first| *first != self.me) {
            return Some(format!("{} has lost its storage too, and comes first", self.host_name(first.host)));
        }
        if let Some(obstacle) = self.membership_obstacle() {
            return Some(obstacle.to_owned());
        }
        let mut others = self.quorum.view().iter().filter(|who| **who != self.me);
        let missing = others.find(|who| !self.has_consent_of(**who))?.host;
        // This host applies the same rules as the others, so it can usually name their reason.
        Some(match self.storage_fence_obstacle(self.me) {
            Some(obstacle) => obstacle.to_owned(),
            None => format!("{} has not agreed to the fence", self.host_name(missing)),
        })
    }

    fn has_consent_of(&self, member: Incarnation) -> bool {
        let OwnRequest::Since(seq) = self.lost_hosts.storage_fence.own else { return false };
        if mutant::is_active(Mutant::StorageFenceUnagreed) {
            return true;
        }
        self.fresh_heartbeat_of(member).is_some_and(|heartbeat| {
            heartbeat.storage_loss.consent_mask & host_bit(self.me.host) != 0
                && echoes_seq(heartbeat, self.me, seq)
        })
    }

    /// Ends this incarnation. If its guests die after all, it says `left`, and no fence is needed.
    pub(in crate::engine) fn withdraw_for_storage_fence(&mut self, why: &str) {
        self.lost_hosts.storage_fence.own = OwnRequest::Withdrawn;
        self.end_incarnation(why);
    }

    /// Gives or takes back this host's consent and its orders to reboot, and obeys such an order.
    pub(in crate::engine) fn run_storage_fences(&mut self) {
        self.track_withdrawn_hosts();
        let victim = self.next_storage_victim().filter(|who| *who != self.me);
        let consent = victim.filter(|who| self.storage_fence_obstacle(*who).is_none());
        self.has_unsent_changes |= consent != self.lost_hosts.storage_fence.consent;
        self.lost_hosts.storage_fence.consent = consent;

        self.order_reboots();
        if self.lost_hosts.storage_fence.own == OwnRequest::Withdrawn && self.is_told_to_reboot() {
            self.lost_hosts.storage_fence.own = OwnRequest::Rebooting;
            self.reboot_now(
                "its storage hangs, and the coordinator has no fence device that can power it off".to_owned(),
            );
        }
    }

    /// All members choose the same host, so two hosts never withdraw together.
    fn next_storage_victim(&self) -> Option<Incarnation> {
        self.quorum.view().iter().copied().find(|who| self.requests_storage_fence(*who))
    }

    fn membership_obstacle(&self) -> Option<&'static str> {
        let is_present = |who: Incarnation| {
            let is_admitted = who == self.me
                || self
                    .recent_heartbeat_of(who)
                    .is_some_and(|heartbeat| heartbeat.presence == MemberPresence::Admitted);
            is_admitted && self.quorum.view().contains(&who)
        };
        if !self.is_quorate(self.now) {
            Some("this host has no quorum")
        } else if self.is_disarmed() {
            Some("fencing is disarmed")
        } else if self.exit_state.has_begun()
            || self.exit_state.is_restart_pending()
            || !self.electorate.living_voters().all(is_present)
        {
            Some("a host is unreachable, or is just joining or leaving")
        } else if self.quorum.view().len() < 2 {
            Some("no other host is a member")
        } else {
            None
        }
    }

    /// SAFE-8: why the cluster cannot afford to fence this member now, as far as this host knows.
    fn storage_fence_obstacle(&mut self, victim: Incarnation) -> Option<&'static str> {
        let next_coordinator = self.quorum.view().iter().copied().find(|who| *who != victim);
        if let Some(obstacle) = self.membership_obstacle() {
            Some(obstacle)
        } else if self.cluster.fencing.mode == FencingMode::Shadow {
            Some("fencing is in shadow mode")
        } else if !self.quorum_survives_crash_of(victim.host) {
            Some("the other hosts would lose their quorum")
        } else if !self.has_fence_budget(victim) {
            Some("the fence budget is spent")
        } else if next_coordinator == Some(self.me) && self.health.journal_error().is_some() {
            Some("the audit log cannot be written")
        } else {
            None
        }
    }

    /// SAFE-8: a withdrawal counts in the budget whether a device, a reboot or the watchdog ends it.
    fn track_withdrawn_hosts(&mut self) {
        let is_withdrawn = |who: &Incarnation| self.requests_storage_fence(*who) && self.needs_fencing(*who);
        let withdrawn = self.electorate.living_voters().filter(is_withdrawn).collect();
        for who in std::mem::replace(&mut self.lost_hosts.storage_fence.withdrawn, withdrawn) {
            let has_left = self.heartbeat_of(who).is_some_and(|last| last.presence == MemberPresence::Left);
            if self.electorate.is_dead(who) && !has_left {
                self.spend_budget(who);
            }
        }
    }

    fn order_reboots(&mut self) {
        let mut victims = self.lost_hosts.storage_fence.withdrawn.clone();
        victims.retain(|who| self.lacks_power_fence(*who));
        let before = std::mem::replace(&mut self.lost_hosts.storage_fence.reboot_orders, victims.clone());
        self.has_unsent_changes |= before != victims;
        for who in victims.difference(&before) {
            self.record(record::FenceDecided {
                victim: self.named_incarnation(*who),
                reason_text: "the host has lost its storage, and no fence device can power it off, so it is told to reboot itself".to_owned(),
                reason: Some(FenceReason::LostStorageWithoutDevice),
            });
        }
    }

    /// Whether it is up to this host to power a lost member off, and no fence device can do that.
    fn lacks_power_fence(&mut self, who: Incarnation) -> bool {
        if self.power_switcher_of(who.host).is_none() {
            return self.is_coordinator(self.now) && !self.is_disarmed() && self.has_fence_budget(who);
        }
        let has_failed =
            self.fences.running.get(&who).is_some_and(|fence| fence.failed_power_level == Some(u8::MAX));
        has_failed && self.is_power_switcher_of(who.host) && !self.has_read_only_fence(who)
    }

    fn is_told_to_reboot(&self) -> bool {
        self.membership.presence() != MemberPresence::Left
            && self.heard_peers().any(|peer| {
                peer.heartbeat.storage_loss.reboot_order_mask & host_bit(self.me.host) != 0
                    && peer.heartbeat.electorate.contains(self.me)
            })
    }
}
