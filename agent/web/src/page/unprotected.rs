//! The VMs that run outside of any workload. The broker does not tell them.

use maud::{Markup, html};
use palisade_client::status::{HostUnprotectedGuests, UnprotectedGuestsReading};
use palisade_core::config::OrderKind;

use super::Visit;
use super::parts::{label, names, prose, table, value};
use crate::actions::Action;
use crate::view::{State, View};

/// The shipped plan that runs `palisade guest add --all`.
const PLAN: &str = "protect-guests";

pub(super) fn section(visit: &Visit, view: &View<'_>, hosts: &[HostUnprotectedGuests]) -> Markup {
    let row = |on: &HostUnprotectedGuests, state: Markup, guests: String| {
        vec![visit.host_link(&on.host), value(view.fresh(&on.host).is_some(), &state), html! { (guests) }]
    };
    let mut rows = Vec::new();
    for on in hosts {
        if let Some(UnprotectedGuestsReading::Unreadable(why)) = &on.guests {
            rows.push(row(on, label(State::Unknown, "unknown"), why.clone()));
        }
        for (is_ignored, state, words) in
            [(false, State::Alarm, "not protected"), (true, State::Planned, "ignored")]
        {
            let guests = on.names(is_ignored);
            if !guests.is_empty() {
                rows.push(row(on, label(state, words), names(&guests, "")));
            }
        }
    }
    html! {
        @if !rows.is_empty() {
            section #unprotected {
                h2 { "Unprotected VMs " small { "stop with their host" } }
                (table("Unprotected VMs", "fold", &[("Host", ""), ("State", ""), ("VMs", "")], &rows))
                @if hosts.iter().any(|on| !on.names(false).is_empty()) {
                    p { (prose("To protect them, run `palisade guest add --all`. If a VM is meant to be unprotected, run `palisade guest ignore NAME`.")) }
                    (visit.actions(&[Action::new(OrderKind::PlanRun, PLAN, "Protect all VMs")]))
                }
            }
        }
    }
}
