//! Detects and resolves a split brain: two separate clusters of the same hosts that come to hear each other.
//!
//! The protocol rules this out, but a fence device that wrongly reports a host as off, or an operator who
//! wrongly confirms that, can still cause it. Both sides then apply the same ranking, and the hosts of the
//! losing side kill their workloads and join the other side (`witness/proto/PROTOCOL.md`, "Split brain").
//!
//! The ranking does not decide which side has the right data. The losing side marks its replicas as
//! *disputed*, so that they are not overwritten before an operator has chosen. A cluster's *lineage* is the
//! id of the cold start in which it was formed.

use std::cmp::Reverse;

use palisade_proto::Heartbeat;
use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::wire::{POWER_DEBT_VERSION, POWER_OFFS_VERSION};

use crate::engine::Engine;
use crate::engine::workloads::echoes_seq;

/// The side of a split brain that must kill its workloads.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LosingSide {
    Local,
    Remote,
}

impl Engine {
    /// Checks whether an accepted heartbeat reveals a split brain. Call this before the sender's lists of
    /// voters and deaths are merged.
    pub(super) fn check_for_rival_cluster(&mut self, heartbeat: &Heartbeat) {
        // If the heartbeat echoes (acknowledges) a message that this host sent after its admission, it is not
        // an old one, and both hosts have been members at the same time.
        let are_both_members = self.is_admitted()
            && heartbeat.presence == MemberPresence::Admitted
            && echoes_seq(heartbeat, self.me, self.membership.cold_start_seq);
        let has_same_lineage = heartbeat.lineage == self.membership.cold_start_id;
        let sender_counts_this_host =
            has_same_lineage && heartbeat.electorate.contains(self.me) && !heartbeat.dead.contains(self.me);
        if !are_both_members
            || sender_counts_this_host
            || self.is_incarnation_ending()
            || mutant::is_active(Mutant::IgnoreRivalCluster)
        {
            return;
        }
        if has_same_lineage && self.electorate.is_living_voter(heartbeat.from) {
            self.rejoin_after_being_declared_dead(heartbeat);
            return;
        }

        let Some(losing_side) = self.losing_side_against(heartbeat) else { return };
        let local_name = self.host_name(self.me.host).to_owned();
        let rival_name = self.host_name(heartbeat.from.host).to_owned();
        let loser_name = match losing_side {
            LosingSide::Local => &local_name,
            LosingSide::Remote => &rival_name,
        };

        let peer = self.peers.by_host.get_mut(&heartbeat.from.host);
        let last_reported_rival = peer.and_then(|peer| peer.rival_incarnation.replace(heartbeat.from));
        if last_reported_rival != Some(heartbeat.from) {
            let has_reported_double_run = self.report_double_runs_with(heartbeat, loser_name);
            if !has_reported_double_run {
                let message = format!(
                    "{local_name} and {rival_name} were members of two separate clusters. {loser_name} kills its workloads and joins the other one"
                );
                self.report_split_brain(None, &message);
            }
        }

        if losing_side == LosingSide::Local {
            self.mark_replicas_disputed(heartbeat, true);
            self.end_incarnation(&format!(
                "{rival_name} is a member of another cluster, which this host must join"
            ));
        }
    }

    /// Kills the workloads and rejoins the cluster, because the member that has sent `heartbeat` considers
    /// this host dead.
    pub(super) fn rejoin_after_being_declared_dead(&mut self, heartbeat: &Heartbeat) {
        if self.is_incarnation_ending() {
            return;
        }
        let local_name = self.host_name(self.me.host).to_owned();
        let sender_name = self.host_name(heartbeat.from.host).to_owned();

        // A workload may have run twice even if the heartbeat does not list it, because a heartbeat lists
        // only what the sender runs right now.
        let had_workloads =
            !self.workloads.local_phases().is_empty() || self.quorum.has_unflushed_killed_workloads();
        let has_reported_double_run = self.report_double_runs_with(heartbeat, &local_name);
        if !has_reported_double_run && had_workloads && !mutant::is_active(Mutant::SkipAlarmWhenPresumedDead)
        {
            let names: Vec<String> =
                self.workloads.local_phases().keys().map(|id| self.named_workload(*id).name).collect();
            let name_list = if names.is_empty() { String::new() } else { format!(" ({})", names.join(", ")) };
            let message = format!(
                "{local_name} was still running workloads{name_list} after {sender_name} considered it off, so they may have run twice. The instances on {local_name} are killed. Check their data, and restore it if it is damaged"
            );
            self.report_split_brain(None, &message);
        }

        self.mark_replicas_disputed(heartbeat, false);
        self.end_incarnation(&format!(
            "{sender_name} has recorded this host as off, so this host must join the cluster again"
        ));
    }

    /// Decides which side loses, or returns `None` if it is too early to tell. A side with a quorum beats a
    /// side without one.
    fn losing_side_against(&self, rival: &Heartbeat) -> Option<LosingSide> {
        // An agent older than this version does not detect a split brain and would never give way, so this
        // side must.
        if rival.max_wire_version < POWER_OFFS_VERSION {
            return Some(LosingSide::Local);
        }

        // Both sides must apply the same rules. Older agents do not compare quorums, so that rule is skipped
        // if the rival is one of them.
        let rival_compares_quorums = rival.max_wire_version >= POWER_DEBT_VERSION
            && !mutant::is_active(Mutant::IgnoreQuorumWhenRankingRivals);
        let is_quorate = self.is_quorate(self.now);
        if rival_compares_quorums && is_quorate && !rival.quorate {
            return Some(LosingSide::Remote);
        }
        if rival_compares_quorums && !is_quorate && rival.quorate {
            // A host loses its quorum for a moment whenever a peer drops out, so only a longer gap counts.
            return if self.is_in_quorum_gap() { Some(LosingSide::Local) } else { None };
        }

        Some(if self.outranks_rival(rival) { LosingSide::Remote } else { LosingSide::Local })
    }

    /// Whether this side has more connected hosts. Ties go to the lower lineage, and then to the side with
    /// the lowest host id.
    fn outranks_rival(&self, rival: &Heartbeat) -> bool {
        let view = self.quorum.view();
        let local_rank = (Reverse(view.len()), self.membership.cold_start_id, view.first().copied());
        let rival_rank = (Reverse(rival.view.len()), rival.lineage, rival.view.iter().next());
        local_rank < rival_rank
    }
}
