//! Proves that lost members are off where no fence can do that (PROTOCOL, "Cold start", rule 6).
//!
//! After a power dip, the hosts that still run may have no quorum, so they fence nothing and admit no host that has rebooted. If every
//! silent member reads `off`, they use the procedure of the cold start, which takes the power of no host. The same helps a quorum that has
//! no member at the site which can reach a lost host's devices.

use palisade_ladder::FenceProof;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{HostId, Incarnation, Time};
use serde::{Deserialize, Serialize};

use crate::engine::Engine;
use crate::record;
use palisade_config::FencingMode;

/// The members that this host is confirming off.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct LostMembers {
    members: Vec<Incarnation>,
    /// Only readings from this time on count, because an earlier one may be older than the incarnation.
    since: Time,
    is_recorded: bool,
}

impl LostMembers {
    /// From when on readings count for this host, if it is one of the lost members.
    pub(super) fn readings_count_since(&self, host: HostId) -> Option<Time> {
        self.members.iter().any(|who| who.host == host).then_some(self.since)
    }
}

impl Engine {
    pub(super) fn confirm_lost_members_off(&mut self) {
        let members = self.members_to_confirm_off();
        if members.is_empty() {
            self.cold_start.lost_members = None;
            self.cold_start.asking_witness_since = None;
            return;
        }
        self.cold_start.lost_members.take_if(|lost| lost.members != members);
        let new = LostMembers { members: members.clone(), since: self.now, is_recorded: false };
        let since = self.cold_start.lost_members.get_or_insert(new).since;
        let hosts: Vec<HostId> = members.iter().map(|who| who.host).collect();

        // The search stops at the first host that is not off. Otherwise, each host behind a failed switch would occupy every BMC.
        if !hosts.iter().all(|host| self.poll_power_off(*host, since, 1)) {
            self.cold_start.asking_witness_since = None;
            return;
        }
        let are_off = self.try_confirm_hosts_off(&hosts, since);
        if self.cold_start.asking_witness_since.is_some() && !self.is_quorate(self.now) {
            self.set_witness_consent_request(self.quorum.view().clone(), true);
        }
        if are_off {
            self.go_on_without(&members);
        }
    }

    fn members_to_confirm_off(&mut self) -> Vec<Incarnation> {
        let is_enabled = self.cluster.fencing.mode == FencingMode::Enforce
            && !self.is_disarmed()
            && self.health.journal_error().is_none()
            && !mutant::is_active(Mutant::OffNeedsQuorum);
        if !is_enabled || self.exit_state.has_begun() || self.quorum.view().first() != Some(&self.me) {
            return Vec::new();
        }
        let mut members: Vec<Incarnation> = self
            .electorate
            .living_voters()
            .filter(|who| *who != self.me && self.current_heartbeat(who.host).is_none())
            .collect();
        if self.is_quorate(self.now) {
            members.retain(|who| self.power_switcher_of(who.host).is_none());
        } else if !self.is_in_quorum_gap() {
            return Vec::new();
        }
        if mutant::is_active(Mutant::OneOffIsEnough) {
            members.truncate(1);
        }
        // A fence that has sent its order reads the device by itself.
        if members
            .iter()
            .any(|who| self.is_switching_off(*who) || self.boot_wait_ended_at(who.host).is_none())
        {
            return Vec::new();
        }
        members
    }

    /// The alarm about a lost member that reads `off`, while only the consent of the witness is missing.
    pub(super) fn describe_wait_for_witness(&self, host: HostId) -> Option<String> {
        self.cold_start.lost_members.as_ref()?.readings_count_since(host)?;
        // A witness that can consent at once does so within a lease.
        let is_late = self.now >= self.cold_start.asking_witness_since?.after(self.timing().lease);
        (is_late && self.witness_blocks_cold_start()).then(|| {
            format!(
                "the fence device of {} reports `off`. This host goes on without it as soon as the witness agrees, or has not answered for 20 s",
                self.host_name(host)
            )
        })
    }

    /// Records the decision once, before the first order or the proof.
    pub(super) fn record_lost_members(&mut self) {
        let Some(lost) = self.cold_start.lost_members.as_mut().filter(|lost| !lost.is_recorded) else {
            return;
        };
        lost.is_recorded = true;
        for who in lost.members.clone() {
            let (because, reason) = self.fence_reason(who);
            self.record(record::FenceDecided {
                victim: self.named_incarnation(who),
                reason_text: because,
                reason: Some(reason),
            });
        }
    }

    fn go_on_without(&mut self, members: &[Incarnation]) {
        if !self.is_quorate(self.now)
            && self.may_have_been_isolated()
            && !mutant::is_active(Mutant::IsolatedSurvivorGoesOn)
        {
            // Only a new incarnation gets its paths back. It finds the same hosts off in its cold start.
            return self
                .end_incarnation("the other members are off, and may have isolated this host before that");
        }
        for who in members {
            let devices: Vec<_> =
                self.first_level_devices(who.host).into_iter().map(|(device, _)| device).collect();
            for device in &devices {
                self.record_off_reading(*who, *device);
            }
            if let Some(proof) = FenceProof::from_cold_start(*who, devices, self.now) {
                self.apply_power_proof(proof);
            }
        }
        self.cold_start.lost_members = None;
        self.cold_start.asking_witness_since = None;
    }

    /// Whether the lost members could have closed the paths of a host in this view, and run its workloads, before they went off.
    fn may_have_been_isolated(&self) -> bool {
        self.quorum.view().iter().any(|who| self.isolation_effect(who.host).is_some())
            && self.others_may_have_had_quorum()
    }
}
