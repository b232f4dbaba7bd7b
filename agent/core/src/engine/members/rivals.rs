//! Two clusters that hear each other (PROTOCOL, "Split brain"). Only a device or a person outside the assumptions can cause that.
//!
//! Decides: which of the two ends. Never: which of them has the right data.

use std::cmp::Reverse;

use palisade_proto::Heartbeat;
use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::wire::{POWER_DEBT_VERSION, POWER_OFFS_VERSION};

use crate::engine::Engine;
use crate::engine::workloads::echoes;

impl Engine {
    /// Looks at an accepted heartbeat, before anything follows from it.
    pub(super) fn look_for_rival(&mut self, said: &Heartbeat) {
        // By the echo, both hosts have been members at the same time.
        let are_members = self.is_admitted()
            && said.presence == MemberPresence::Admitted
            && echoes(said, self.me, self.membership.found_from);
        let is_of_our_founding = said.lineage == self.membership.found;
        let counts_us =
            is_of_our_founding && said.electorate.contains(self.me) && !said.dead.contains(self.me);
        if !are_members || counts_us || self.is_ending() || mutant::is_active(Mutant::RivalsGoOn) {
            return;
        }
        if is_of_our_founding && self.electorate.is_living(said.from) {
            return self.end_as_dead(said);
        }
        let Some(gives_way) = self.gives_way_to(said) else { return };
        let (here, there) = (self.name(self.me.host).to_owned(), self.name(said.from.host).to_owned());
        let ends = if gives_way { &here } else { &there };
        let reported =
            self.peers.known.get_mut(&said.from.host).and_then(|peer| peer.rival.replace(said.from));
        if reported != Some(said.from) && !self.tell_what_runs_twice(said, ends) {
            let what = format!(
                "{here} and {there} were members of two separate clusters. {ends} kills its workloads and joins the other one"
            );
            self.tell_split_brain(None, &what);
        }
        if gives_way {
            self.dispute_copies(said, true);
            self.end_this_life(&format!("{there} is a member of another cluster, which this host must join"));
        }
    }

    /// A member counts this host as dead. The sender may not have started its workloads yet, or may have heard this host only long after that.
    pub(super) fn end_as_dead(&mut self, said: &Heartbeat) {
        if self.is_ending() {
            return;
        }
        let (here, there) = (self.name(self.me.host).to_owned(), self.name(said.from.host).to_owned());
        let had_workloads = !self.workloads.here().is_empty() || self.quorum.has_killed_writers();
        if !self.tell_what_runs_twice(said, &here)
            && had_workloads
            && !mutant::is_active(Mutant::DeadRunsUntold)
        {
            let names: Vec<String> =
                self.workloads.here().keys().map(|id| self.named_workload(*id).name).collect();
            let which = if names.is_empty() { String::new() } else { format!(" ({})", names.join(", ")) };
            let what = format!(
                "{there} has counted {here} as off while {here} still ran workloads{which}, so they may have run twice. {here} kills them. Check their data"
            );
            self.tell_split_brain(None, &what);
        }
        self.dispute_copies(said, false);
        self.end_this_life(&format!(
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
            (false, true) if asks_quorum => self.is_in_gap().then_some(true),
            _ => Some(!self.outranks(said)),
        }
    }

    /// The larger view goes on, then the lower founding, then the view with the lowest host.
    fn outranks(&self, said: &Heartbeat) -> bool {
        let view = self.quorum.view();
        let ours = (Reverse(view.len()), self.membership.found, view.first().copied());
        ours < (Reverse(said.view.len()), said.lineage, said.view.iter().next())
    }
}
