//! One host: its state, its orders, what it has, and its history.

use axum::extract::Path;
use axum::response::Response;
use maud::html;
use palisade_client::status::HostState;

use super::tables::Tables;
use super::{Tab, Visit, cluster, incident, live, order};
use crate::actions;
use crate::refusal::Refusal;
use crate::view::{Part, State};

pub(super) async fn one(visit: Visit, Path(name): Path<String>) -> Result<Response, Refusal> {
    live::respond(visit, live::QUICK, move |visit| {
        visit.page(Tab::Part, |view, _| {
            let ((report, host), part) = (view.host(&name)?, Part::Host(&name));
            let (state, words) = match host.state == HostState::Member {
                true if host.drained => (State::Planned, "is drained".to_owned()),
                true => (State::Well, "is a member".to_owned()),
                false if host.state == HostState::Maintenance => (State::Planned, "is in maintenance".to_owned()),
                false => (if host.is_out() { State::Planned } else { State::Down }, format!("is not a member: {}", host.state_in_words())),
            };
            let title = format!("Host {name} {words}");
            let (title, verdict) = cluster::of_part(visit, view, part, (state, title), &actions::of_host(host));
            let tables = Tables::new(visit, view, report, part);
            let main = html! {
                (verdict)
                div.grid {
                    (cluster::alarms(view.findings.iter().filter(|finding| part.has_finding(finding))))
                    (tables.hosts()) (tables.workloads()) (tables.copies()) (tables.backups()) (tables.paths())
                    (incident::section(visit, view, part, cluster::LISTED_OF_PART))
                    (order::earlier(view, part, cluster::LISTED_OF_PART))
                }
            };
            Ok((title, main))
        })
    })
}
