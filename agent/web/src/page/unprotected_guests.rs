//! The VMs that run outside of any workload. The broker does not tell them.

use maud::{Markup, html};
use palisade_client::status::{HostUnprotectedGuests, UnprotectedGuestsReading};
use palisade_config::OrderKind;

use super::PageRequest;
use super::widgets::{join_names, prose_with_commands, state_label, table, value_with_freshness};
use crate::offered_orders::OfferedOrder;
use crate::view::{ClusterView, HealthState};

/// The shipped plan that runs `palisade guest add --all`.
const PLAN: &str = "protect-guests";

pub(super) fn section(
    visit: &PageRequest,
    view: &ClusterView<'_>,
    hosts: &[HostUnprotectedGuests],
) -> Markup {
    let row = |on: &HostUnprotectedGuests, state: Markup, guests: String| {
        vec![
            visit.host_link(&on.host),
            value_with_freshness(view.fresh_report(&on.host).is_some(), &state),
            html! { (guests) },
        ]
    };
    let mut rows = Vec::new();
    for on in hosts {
        if let Some(UnprotectedGuestsReading::Unreadable(why)) = &on.guests {
            rows.push(row(on, state_label(HealthState::Unknown, "unknown"), why.clone()));
        }
        for (is_ignored, state, words) in
            [(false, HealthState::Alarm, "not protected"), (true, HealthState::Planned, "ignored")]
        {
            let guests = on.names(is_ignored);
            if !guests.is_empty() {
                rows.push(row(on, state_label(state, words), join_names(&guests, "")));
            }
        }
    }
    html! {
        @if !rows.is_empty() {
            section #unprotected {
                h2 { "Unprotected VMs " small { "stop with their host" } }
                (table("Unprotected VMs", "fold", &[("Host", ""), ("State", ""), ("VMs", "")], &rows))
                @if hosts.iter().any(|on| !on.names(false).is_empty()) {
                    p { (prose_with_commands("To protect them, run `palisade guest add --all`. If a VM is meant to be unprotected, run `palisade guest ignore NAME`.")) }
                    (visit.action_links(&[OfferedOrder::new(OrderKind::PlanRun, PLAN, "Protect all VMs")]))
                }
            }
        }
    }
}
