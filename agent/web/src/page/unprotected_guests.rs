//! Renders the VMs (*guests*) that belong to no workload, and so would not be restarted if their host failed.
//! This information is only available from a local agent, not through the telemetry broker.

use maud::{Html, html};
use palisade_client::status::{HostUnprotectedGuests, UnprotectedGuestsReading};
use palisade_config::OrderKind;

use super::PageRequest;
use super::widgets::{join_names, prose_with_commands, state_label, table, value_with_freshness};
use crate::offered_orders::OfferedOrder;
use crate::view::{ClusterView, HealthState};

/// The built-in plan (runbook) that runs `palisade guest add --all`.
const PROTECT_GUESTS_PLAN: &str = "protect-guests";

pub(super) fn section(
    request: &PageRequest,
    view: &ClusterView<'_>,
    hosts: &[HostUnprotectedGuests],
) -> Html {
    let row = |host: &HostUnprotectedGuests, state: Html, guests: String| {
        vec![
            request.host_link(&host.host),
            value_with_freshness(view.fresh_report(&host.host).is_some(), &state),
            html! { (guests) },
        ]
    };
    let mut rows = Vec::new();
    for host in hosts {
        if let Some(UnprotectedGuestsReading::Unreadable(error)) = &host.guests {
            rows.push(row(host, state_label(HealthState::Unknown, "unknown"), error.clone()));
        }
        for (is_ignored, state, label) in
            [(false, HealthState::Alarm, "not protected"), (true, HealthState::Planned, "ignored")]
        {
            let guests = host.names(is_ignored);
            if !guests.is_empty() {
                rows.push(row(host, state_label(state, label), join_names(&guests, "")));
            }
        }
    }
    let has_unignored_guests = hosts.iter().any(|host| !host.names(false).is_empty());
    html! {
        @if !rows.is_empty() {
            section #unprotected {
                h2 { "Unprotected VMs " small { "are not restarted if their host fails" } }
                (table("Unprotected VMs", &["Host", "State", "VMs"], &rows))
                @if has_unignored_guests {
                    p { (prose_with_commands("To protect them, run `palisade guest add --all`. If a VM is meant to be unprotected, run `palisade guest ignore NAME`.")) }
                    (request.order_button_row(&[OfferedOrder::new(OrderKind::PlanRun, PROTECT_GUESTS_PLAN, "Protect all VMs")]))
                }
            }
        }
    }
}
