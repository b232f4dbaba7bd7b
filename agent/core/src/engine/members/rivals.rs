//! Two clusters that hear each other (PROTOCOL, "Split brain"). Only a device or a person outside the assumptions can cause that.
//!
//! Decides: which of the two ends. Never: which of them has the right data.

use std::cmp::Reverse;

use palisade_proto::Heartbeat;
use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::wire::{POWER_DEBT_VERSION, POWER_OFFS_VERSION};

use crate::engine::Engine;
use crate::engine::workloads::echoes_seq;

impl Engine {
    /// Looks at an accepted heartbeat, before anything follows from it.
    pub(super) fn check_for_rival_cluster(&mut self, said: &Heartbeat) {
        // By the echo, both hosts have been members at the same time.
        let are_members = self.is_admitted()
            && said.presence == MemberPresence::Admitted
            && echoes_seq(said, self.me, self.membership.cold_start_seq);
        let is_of_our_founding = said.lineage == self.membership.cold_start_id;
        let counts_us =
            is_of_our_founding && said.electorate.contains(self.me) && !said.dead.contains(self.me);
        if !are_members || counts_us || self.is_incarnation_ending() || mutant::is_active(Mutant::RivalsGoOn)
        {
            return;
        }
        if is_of_our_founding && self.electorate.is_living_voter(said.from) {
            return self.end_as_declared_dead(said);
        }
        let Some(gives_way) = self.gives_way_to(said) else { return };
        let (here, there) =
            (self.host_name(self.me.host).to_owned(), self.host_name(said.from.host).to_owned());
        let ends = if gives_way { &here } else { &there };
        let reported = self
            .peers
            .by_host
            .get_mut(&said.from.host)
            .and_then(|peer| peer.rival_incarnation.replace(said.from));
        if reported != Some(said.from) && !self.report_double_runs_with(said, ends) {
            let what = format!(
                "{here} and {there} were members of two separate clusters. {ends} kills its workloads and joins the other one"
            );
            self.report_split_brain(None, &what);
        }
        if gives_way {
            self.mark_replicas_disputed(said, true);
            self.end_incarnation(&format!(
                "{there} is a member of another cluster, which this host must join"
            ));
        }
    }

    /// A member counts this host as dead. The sender may not have started its workloads yet, or may have heard this host only long after that.
    pub(super) fn end_as_declared_dead(&mut self, said: &Heartbeat) {
        if self.is_incarnation_ending() {
            return;
        }
        let (here, there) =
            (self.host_name(self.me.host).to_owned(), self.host_name(said.from.host).to_owned());
        let had_workloads = !self.workloads.local_phases().is_empty() || self.quorum.has_killed_writers();
        if !self.report_double_runs_with(said, &here)
            && had_workloads
            && !mutant::is_active(Mutant::DeadRunsUntold)
        {
            let names: Vec<String> =
                self.workloads.local_phases().keys().map(|id| self.named_workload(*id).name).collect();
            let which = if names.is_empty() { String::new() } else { format!(" ({})", names.join(", ")) };
            let what = format!(
                "{there} has counted {here} as off while {here} still ran workloads{which}, so they may have run twice. {here} kills them. Check their data"
            );
            self.report_split_brain(None, &what);
        }
        self.mark_replicas_disputed(said, false);
        self.end_incarnation(&format!(
            "{there} has recorded this host as off, so this host must join the cluster again"
        ));
    }

    /// `None`: this host has lost its quorum only just now, as in each change of its view.
    fn gives_way_to(&self, said: &Heartbeat) -> Option<bool> {
        // An older agent does not know these rules, or the one about the quorum.
        let asks_quorum =
            said.max_wire_version >= POWER_DEBT_VERSION && !mutant::is_active(Mutant::RivalWithoutQuorumWins);
        match (self.is_quorate(self.now), said.quorate) {
            _ if said.max_wire_version < POWER_OFFS_VERSION => Some(true),
            (true, false) if asks_quorum => Some(false),
            (false, true) if asks_quorum => self.is_in_quorum_gap().then_some(true),
            _ => Some(!self.outranks(said)),
        }
    }

    /// The larger view goes on, then the lower founding, then the view with the lowest host.
    fn outranks(&self, said: &Heartbeat) -> bool {
        let view = self.quorum.view();
        let ours = (Reverse(view.len()), self.membership.cold_start_id, view.first().copied());
        ours < (Reverse(said.view.len()), said.lineage, said.view.iter().next())
    }
}
