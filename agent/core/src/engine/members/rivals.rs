//! Two clusters that hear each other (PROTOCOL, "Split brain"). Only a device or a person outside the assumptions can cause that.
//!
//! Decides: which of the two ends. Never: which of them has the right data.

use std::cmp::Reverse;

use palisade_proto::Heartbeat;
use palisade_proto::message::Presence;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::wire::OFFS_VERSION;

use crate::engine::Engine;
use crate::engine::workloads::echoes;

impl Engine {
    /// Looks at an accepted heartbeat, before anything follows from it.
    pub(super) fn look_for_rival(&mut self, said: &Heartbeat) {
        // By the echo, both hosts have been members at the same time.
        let are_members = self.is_admitted()
            && said.presence == Presence::Admitted
            && echoes(said, self.me, self.membership.found_from);
        let is_of_our_founding = said.found == self.membership.found;
        let counts_us =
            is_of_our_founding && said.electorate.contains(self.me) && !said.dead.contains(self.me);
        if !are_members || counts_us || self.is_ending() || mutant::on(Mutant::RivalsGoOn) {
            return;
        }
        let (here, there) = (self.name(self.me.host).to_owned(), self.name(said.from.host).to_owned());
        let is_rival = !(is_of_our_founding && self.electorate.is_living(said.from));
        // An older agent does not know this rule.
        let gives_way = !is_rival || said.speaks < OFFS_VERSION || !self.outranks(said);
        let ends = if gives_way { &here } else { &there };
        let reported =
            self.peers.known.get_mut(&said.from.host).and_then(|peer| peer.rival.replace(said.from));
        if reported != Some(said.from) {
            let twice = self.tell_what_runs_twice(said, ends);
            if is_rival && !twice {
                let what = format!(
                    "{here} and {there} were members of two separate clusters. {ends} kills its workloads and joins the other one"
                );
                self.tell_split_brain(None, &what);
            }
        }
        if gives_way {
            self.dispute_copies(said, is_rival);
            self.end_this_life(&match is_rival {
                true => format!("{there} is a member of another cluster, which this host must join"),
                false => {
                    format!("{there} has recorded this host as off, so this host must join the cluster again")
                }
            });
        }
    }

    /// The larger view goes on, then the lower founding, then the view with the lowest host.
    fn outranks(&self, said: &Heartbeat) -> bool {
        let view = self.quorum.view();
        let ours = (Reverse(view.len()), self.membership.found, view.first().copied());
        ours < (Reverse(said.view.len()), said.found, said.view.iter().next())
    }
}
