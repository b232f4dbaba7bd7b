//! Proves that lost members are off when no fence can do so.
//!
//! After a power dip, the hosts that are still running may be too few for a quorum. They can then neither
//! fence the others nor admit a host that has rebooted. If every silent member reads `off`, they use the
//! procedure in `confirm_off`, which needs no quorum because it switches off no running host. A cluster with
//! quorum uses that procedure too, if a lost host's power devices can be switched only from a site that has
//! no members left.
//!
//! The work is done by the host with the lowest id in the *view*, the set of fully connected members. The
//! full rules are in `witness/proto/PROTOCOL.md`, "Cold start", rule 6.

use palisade_config::FencingMode;
use palisade_ladder::{DeviceId, FenceProof};
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{HostId, Incarnation, Time};
use serde::{Deserialize, Serialize};

use super::PRELIMINARY_READINGS;
use crate::engine::Engine;
use crate::record;

/// The members that this host is trying to confirm off.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct LostMembers {
    members: Vec<Incarnation>,
    /// Only readings from this time on count, because an earlier one may date from before the member booted.
    since: Time,
    /// Whether the decision to continue without these members has been written to the journal.
    is_recorded: bool,
}

impl LostMembers {
    /// Returns the time from which readings of `host` count, if it is one of the lost members.
    pub(super) fn readings_count_since(&self, host: HostId) -> Option<Time> {
        if self.members.iter().any(|member| member.host == host) { Some(self.since) } else { None }
    }
}

impl Engine {
    /// Takes the next step towards proving the lost members off, and marks them as dead when the proof is
    /// complete.
    pub(super) fn confirm_lost_members_off(&mut self) {
        let members = self.members_to_confirm_off();
        if members.is_empty() {
            self.stop_confirming_lost_members();
            return;
        }

        // Start over whenever the set of lost members changes.
        self.cold_start.lost_members.take_if(|attempt| attempt.members != members);
        let new_attempt = LostMembers { members: members.clone(), since: self.now, is_recorded: false };
        let since = self.cold_start.lost_members.get_or_insert(new_attempt).since;
        let hosts: Vec<HostId> = members.iter().map(|member| member.host).collect();

        // Stop at the first host that is not off. Otherwise, the failure of a network switch would make every
        // host poll every BMC.
        if !hosts.iter().all(|host| self.poll_power_off(*host, since, PRELIMINARY_READINGS)) {
            self.cold_start.asking_witness_since = None;
            return;
        }

        let are_confirmed_off = self.try_confirm_hosts_off(&hosts, since);
        if self.cold_start.asking_witness_since.is_some() && !self.is_quorate(self.now) {
            self.cold_start.request_consent(self.quorum.view().clone());
        }
        if are_confirmed_off {
            self.continue_without_members(&members);
        }
    }

    fn stop_confirming_lost_members(&mut self) {
        self.cold_start.lost_members = None;
        self.cold_start.asking_witness_since = None;
    }

    fn members_to_confirm_off(&mut self) -> Vec<Incarnation> {
        let is_enabled = self.cluster.fencing.mode == FencingMode::Enforce
            && !self.is_disarmed()
            && self.health.journal_error().is_none()
            && !mutant::is_active(Mutant::RequireQuorumToConfirmMemberOff);
        let is_lowest_in_view = self.quorum.view().first() == Some(&self.me);
        if !is_enabled || !is_lowest_in_view || self.exit_state.has_begun() {
            return Vec::new();
        }

        let mut silent_members: Vec<Incarnation> = self
            .electorate
            .living_voters()
            .filter(|member| *member != self.me && self.current_heartbeat(member.host).is_none())
            .collect();
        if self.is_quorate(self.now) {
            // With quorum, an ordinary fence handles every host whose power some member can switch.
            silent_members.retain(|member| self.power_switcher_of(member.host).is_none());
        } else if !self.is_in_quorum_gap() {
            // Quorum was lost only a moment ago, and may be about to return.
            return Vec::new();
        }
        if mutant::is_active(Mutant::CheckOnlyOneSilentMember) {
            silent_members.truncate(1);
        }

        // If a fence has already sent its power-off order, let that fence produce the proof. Also wait until
        // each host has been silent for `boot_wait`.
        let must_wait = silent_members
            .iter()
            .any(|member| self.is_switching_off(*member) || self.boot_wait_ended_at(member.host).is_none());
        if must_wait { Vec::new() } else { silent_members }
    }

    /// Returns an alarm message if `host` reads `off`, and only the consent of the witness is missing.
    pub(super) fn describe_wait_for_witness(&self, host: HostId) -> Option<String> {
        let is_lost_member = self.cold_start.lost_members.as_ref()?.readings_count_since(host).is_some();
        // A witness that has no objection consents within one lease.
        let is_consent_overdue = self.now >= self.cold_start.asking_witness_since?.after(self.timing().lease);
        if !is_lost_member || !is_consent_overdue || !self.witness_blocks_cold_start() {
            return None;
        }
        Some(format!(
            "the fence device of {} reports `off`. This host continues without it as soon as the witness agrees, or has not answered for 20 s",
            self.host_name(host)
        ))
    }

    /// Records in the journal that this host has decided to continue without the lost members. The record is
    /// written once, before a power-off order is sent or a member is marked as dead.
    pub(super) fn record_lost_members(&mut self) {
        let Some(attempt) = &mut self.cold_start.lost_members else { return };
        if attempt.is_recorded {
            return;
        }
        attempt.is_recorded = true;
        for member in attempt.members.clone() {
            let (reason_text, reason) = self.fence_reason(member);
            self.record(record::FenceDecided {
                victim: self.named_incarnation(member),
                reason_text,
                reason: Some(reason),
            });
        }
    }

    fn continue_without_members(&mut self, members: &[Incarnation]) {
        if !self.is_quorate(self.now)
            && self.may_have_been_isolated()
            && !mutant::is_active(Mutant::KeepWorkloadsDespitePossibleIsolation)
        {
            // The lost members may have cut this host off from its storage or network, and access is restored
            // only when a host rejoins. So this host leaves the cluster. When it then forms a new one, it
            // will confirm again that the members are off.
            self.end_incarnation("the other members are off, and may have isolated this host before that");
            return;
        }

        for &member in members {
            let devices: Vec<DeviceId> =
                self.first_level_devices(member.host).iter().map(|device| device.id).collect();
            for &device in &devices {
                self.record_off_reading(member, device);
            }
            if let Some(proof) = FenceProof::from_cold_start(member, devices, self.now) {
                self.apply_power_proof(proof);
            }
        }
        self.stop_confirming_lost_members();
    }

    /// Whether the lost members could have cut a host of our view off from its storage or network, and taken
    /// over its workloads, before they went off.
    fn may_have_been_isolated(&self) -> bool {
        self.quorum.view().iter().any(|member| self.isolation_effect(member.host).is_some())
            && self.others_may_have_had_quorum()
    }
}
