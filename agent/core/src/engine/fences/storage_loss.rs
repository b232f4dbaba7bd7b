//! Fences a member whose guests (virtual machines) hang because it has lost its storage, so that they can
//! start on another host.
//!
//! The kernel of such a host holds on to the last writes of its guests, and would send them when the storage
//! returns. So the guests may start elsewhere only after a fence. The host *requests* that fence, and every
//! other member *consents* if the cluster can afford to lose it. The host then *withdraws*: it stops sending
//! heartbeats, and is fenced like any other lost member. If no device can power it off, it is told to reboot.
//!
//! All members have to consent, because each has its own connection to the witness (the external tie-breaker)
//! and its own count of recent fences. The full rules are in `witness/proto/PROTOCOL.md`, "Lost storage".

use std::collections::BTreeSet;

use palisade_proto::message::{MemberPresence, StorageLossNotice};
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::wire::STORAGE_LOSS_VERSION;
use palisade_proto::{Incarnation, Seq};
use serde::{Deserialize, Serialize};

use super::RunningFence;
use crate::admin::host_bit;
use crate::engine::Engine;
use crate::engine::workloads::echoes_seq;
use crate::record::{self, FenceReason};

/// This host's state in the protocol, both as a requester and as one of the other members.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct StorageFence {
    own: OwnRequest,
    /// The member whose fence this host consents to.
    consent: Option<Incarnation>,
    /// The members that have fallen silent after requesting their fence, and are not proven dead yet.
    withdrawn: BTreeSet<Incarnation>,
    /// The members that this host tells to reboot.
    reboot_orders: BTreeSet<Incarnation>,
}

/// The progress of this host's request to be fenced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
enum OwnRequest {
    #[default]
    None,
    /// The request is in every heartbeat from this sequence number on.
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
            consent_mask: state.consent.map_or(0, |member| host_bit(member.host)),
            reboot_order_mask: state
                .reboot_orders
                .iter()
                .fold(0, |mask, member| mask | host_bit(member.host)),
        }
    }

    /// Whether `member` requests its own fence. For a lost member, its last heartbeat counts.
    pub(in crate::engine) fn requests_storage_fence(&self, member: Incarnation) -> bool {
        if member == self.me {
            return matches!(self.lost_hosts.storage_fence.own, OwnRequest::Since(_));
        }
        self.heartbeat_of(member).is_some_and(|heartbeat| heartbeat.storage_loss.requests_fence)
    }

    /// Makes or retracts the request for this host's own fence. After the withdrawal, this has no effect.
    pub(in crate::engine) fn set_storage_fence_request(&mut self, is_needed: bool) {
        let request = match (self.lost_hosts.storage_fence.own, is_needed) {
            (OwnRequest::None, true) => OwnRequest::Since(self.next_seq),
            (OwnRequest::Since(_), false) => OwnRequest::None,
            (unchanged, _) => unchanged,
        };
        self.has_unsent_changes |= request != self.lost_hosts.storage_fence.own;
        self.lost_hosts.storage_fence.own = request;
    }

    /// Explains why this host may not withdraw yet. Returns `None` once every other member has consented.
    pub(in crate::engine) fn withdrawal_obstacle(&mut self) -> Option<String> {
        if self.knows_older_agent(STORAGE_LOSS_VERSION) {
            return Some("a host still runs an earlier release".to_owned());
        }
        if let Some(first) = self.next_storage_victim()
            && first != self.me
        {
            return Some(format!("{} has lost its storage too, and comes first", self.host_name(first.host)));
        }
        if let Some(obstacle) = self.membership_obstacle() {
            return Some(obstacle.to_owned());
        }

        let mut other_members = self.quorum.view().iter().filter(|member| **member != self.me);
        let undecided_host = other_members.find(|member| !self.has_consent_of(**member))?.host;
        // This host applies the same rules as the others, so it can usually tell why a member has not
        // consented.
        Some(match self.storage_fence_obstacle(self.me) {
            Some(obstacle) => obstacle.to_owned(),
            None => format!("{} has not agreed to the fence", self.host_name(undecided_host)),
        })
    }

    /// Whether `member` consents to our current request, and not just to an earlier one.
    fn has_consent_of(&self, member: Incarnation) -> bool {
        let OwnRequest::Since(request_seq) = self.lost_hosts.storage_fence.own else { return false };
        if mutant::is_active(Mutant::SkipConsentForStorageFence) {
            return true;
        }
        self.fresh_heartbeat_of(member).is_some_and(|heartbeat| {
            heartbeat.storage_loss.consent_mask & host_bit(self.me.host) != 0
                && echoes_seq(heartbeat, self.me, request_seq)
        })
    }

    /// Ends this host's membership and kills its guests. If the guests exit despite the hung storage, the
    /// host announces that it has left, and no fence is needed.
    pub(in crate::engine) fn withdraw_for_storage_fence(&mut self, reason: &str) {
        self.lost_hosts.storage_fence.own = OwnRequest::Withdrawn;
        self.end_incarnation(reason);
    }

    /// Updates this host's consent and its reboot orders, and reboots this host if it is told to.
    pub(in crate::engine) fn run_storage_fences(&mut self) {
        self.track_withdrawn_hosts();

        let consent = self
            .next_storage_victim()
            .filter(|victim| *victim != self.me && self.storage_fence_obstacle(*victim).is_none());
        self.has_unsent_changes |= consent != self.lost_hosts.storage_fence.consent;
        self.lost_hosts.storage_fence.consent = consent;

        self.update_reboot_orders();
        if self.lost_hosts.storage_fence.own == OwnRequest::Withdrawn && self.has_received_reboot_order() {
            self.lost_hosts.storage_fence.own = OwnRequest::Rebooting;
            self.reboot_now(
                "its storage hangs, and the coordinator has no fence device that can power it off".to_owned(),
            );
        }
    }

    /// Returns the requester with the lowest id. All members pick the same one, so two hosts never withdraw
    /// together.
    fn next_storage_victim(&self) -> Option<Incarnation> {
        self.quorum.view().iter().copied().find(|member| self.requests_storage_fence(*member))
    }

    /// Explains why the cluster is not stable enough for any host to withdraw.
    fn membership_obstacle(&self) -> Option<&'static str> {
        let is_present = |member: Incarnation| {
            let is_admitted = member == self.me
                || self
                    .recent_heartbeat_of(member)
                    .is_some_and(|heartbeat| heartbeat.presence == MemberPresence::Admitted);
            is_admitted && self.quorum.view().contains(&member)
        };
        if !self.is_quorate(self.now) {
            Some("this host has no quorum")
        } else if self.is_disarmed() {
            Some("fencing is disarmed")
        } else if self.exit_state.has_begun()
            || self.exit_state.is_restart_pending()
            || !self.electorate.living_voters().all(is_present)
        {
            Some("a host is unreachable, or is joining or leaving")
        } else if self.quorum.view().len() < 2 {
            Some("no other host is a member")
        } else {
            None
        }
    }

    /// Explains why the cluster cannot afford to fence `victim` now, as far as this host knows. This includes
    /// the limit on automatic fences (SAFE-8).
    fn storage_fence_obstacle(&mut self, victim: Incarnation) -> Option<&'static str> {
        let next_coordinator = self.quorum.view().iter().copied().find(|member| *member != victim);
        if let Some(obstacle) = self.membership_obstacle() {
            Some(obstacle)
        } else if self.is_fencing_in_shadow_mode() {
            Some("fencing is in shadow mode")
        } else if !self.quorum_survives_crash_of(victim.host) {
            Some("the other hosts would lose quorum")
        } else if !self.has_fence_budget(victim) {
            Some("the limit on automatic fences has been reached")
        } else if next_coordinator == Some(self.me) && self.health.journal_error().is_some() {
            Some("the audit log cannot be written")
        } else {
            None
        }
    }

    /// Updates the set of withdrawn members, and counts those that have died towards the limit on automatic
    /// fences.
    ///
    /// SAFE-8: such a death counts as a fence, whether a fence device, a reboot or the watchdog caused it.
    /// Only a host that manages to leave cleanly is not counted.
    fn track_withdrawn_hosts(&mut self) {
        let withdrawn = self
            .electorate
            .living_voters()
            .filter(|member| self.requests_storage_fence(*member) && self.needs_fencing(*member))
            .collect();
        let previously_withdrawn = std::mem::replace(&mut self.lost_hosts.storage_fence.withdrawn, withdrawn);
        for member in previously_withdrawn {
            let has_left =
                self.heartbeat_of(member).is_some_and(|last| last.presence == MemberPresence::Left);
            if self.electorate.is_dead(member) && !has_left {
                self.spend_budget(member);
            }
        }
    }

    fn update_reboot_orders(&mut self) {
        let mut victims = self.lost_hosts.storage_fence.withdrawn.clone();
        victims.retain(|victim| self.needs_reboot_order(*victim));
        let previous_victims =
            std::mem::replace(&mut self.lost_hosts.storage_fence.reboot_orders, victims.clone());
        self.has_unsent_changes |= previous_victims != victims;

        for victim in victims.difference(&previous_victims) {
            self.record(record::FenceDecided {
                victim: self.named_incarnation(*victim),
                reason_text: "the host has lost its storage, and no fence device can power it off, so it is asked to reboot itself".to_owned(),
                reason: Some(FenceReason::LostStorageWithoutDevice),
            });
        }
    }

    /// Whether it is up to this host to power `victim` off, and no fence device can do that.
    fn needs_reboot_order(&mut self, victim: Incarnation) -> bool {
        if self.power_switcher_of(victim.host).is_none() {
            return self.is_coordinator(self.now) && !self.is_disarmed() && self.has_fence_budget(victim);
        }
        let has_failed = self.fences.running.get(&victim).is_some_and(RunningFence::has_power_fence_failed);
        has_failed && self.is_power_switcher_of(victim.host) && !self.has_read_only_fence(victim)
    }

    fn has_received_reboot_order(&self) -> bool {
        self.membership.presence() != MemberPresence::Left
            && self.heard_peers().any(|peer| {
                peer.heartbeat.storage_loss.reboot_order_mask & host_bit(self.me.host) != 0
                    && peer.heartbeat.electorate.contains(self.me)
            })
    }
}
