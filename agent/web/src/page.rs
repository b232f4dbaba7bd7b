//! The page: its addresses, and the frame around each of them. `DESIGN.md` has the rules of its look.
//!
//! The templates escape every value, so names and the texts of devices stay text.

mod address;
mod backups;
mod cards;
mod chart;
mod cluster;
pub(crate) mod drill;
mod failover;
mod fleet;
mod host;
mod incident;
mod live_updates;
mod login;
mod order;
mod order_form;
pub(crate) mod plan;
mod protection;
mod restore_point;
mod running_restores;
mod time;
mod unprotected_guests;
mod widgets;
mod workload;

use std::sync::Arc;
use std::time::{Instant, SystemTime};

use axum::Router;
use axum::extract::{FromRequestParts, Query};
use axum::http::header;
use axum::http::request::Parts;
use axum::response::{Html, IntoResponse, Response};
use axum::routing::{get, post};
use maud::{DOCTYPE, Markup, html};
use palisade_config::OrderKind;
use palisade_os::sync::lock;
use palisade_os::time::duration_ms;

use crate::access::AuthenticatedUser;
use crate::api::ClusterQuery;
use crate::offered_orders::OfferedOrder;
use crate::request_error::{RequestError, RequestErrorKind};
use crate::view::{ClusterView, HealthState};
use crate::{App, middleware};
pub(crate) use address::PageAddress;
use address::url_encode;
pub(crate) use time::rfc3339;
use time::time_of_day_ago;
use widgets::prose_with_commands;

/// The addresses that need no login. None of them tells anything about a cluster.
pub(crate) const PUBLIC_PATHS: [&str; 5] = ["/login", "/login.js", "/page.css", "/page.js", "/time.js"];

pub(crate) fn routes() -> Router<Arc<App>> {
    let file = |kind: &'static str, text: &'static str| get(([(header::CONTENT_TYPE, kind)], text));
    Router::new()
        .route("/", get(home))
        .route("/hosts/{name}", get(host::show))
        .route("/workloads/{name}", get(workload::show))
        .route("/incidents", get(incident::list))
        .route("/incidents/{id}", get(incident::show))
        .route("/backups", get(backups::list))
        .route("/drills", get(drill::list))
        .route("/drills/{number}", get(drill::show))
        .route("/plans", get(plan::list))
        .route("/plans/{name}", get(plan::show))
        .route("/orders", get(order::list).post(order_form::submit))
        .route("/orders/new", get(order_form::show))
        .route("/orders/{id}", get(order::show).post(order::approve))
        .route("/orders/{id}/withdrawal", post(order::withdraw))
        .route("/login", get(login::show).post(login::log_in))
        .route("/logout", post(login::log_out))
        .route("/page.css", file("text/css; charset=utf-8", include_str!("../assets/page.css")))
        .route("/login.js", file("text/javascript; charset=utf-8", include_str!("../assets/login.js")))
        .route("/page.js", file("text/javascript; charset=utf-8", include_str!("../assets/page.js")))
        .route("/time.js", file("text/javascript; charset=utf-8", include_str!("../assets/time.js")))
}

/// One request of a browser that has logged in.
struct PageRequest {
    app: Arc<App>,
    user: AuthenticatedUser,
    address: PageAddress,
    /// The cluster that the address names.
    cluster: Option<String>,
    /// The script of a page asks for its updates.
    wants_updates: bool,
}

impl FromRequestParts<Arc<App>> for PageRequest {
    type Rejection = RequestError;

    async fn from_request_parts(head: &mut Parts, app: &Arc<App>) -> Result<Self, RequestError> {
        let visitor = head
            .extensions
            .get::<AuthenticatedUser>()
            .ok_or_else(|| RequestErrorKind::NoToken.with_detail("log in"))?;
        let which = Query::<ClusterQuery>::try_from_uri(&head.uri);
        Ok(Self {
            app: Arc::clone(app),
            user: visitor.clone(),
            address: PageAddress::from_request(&head.method, &head.uri),
            cluster: which
                .map_err(|error| RequestErrorKind::NotValid.with_detail(error.body_text()))?
                .0
                .cluster,
            wants_updates: middleware::header_str(&head.headers, "accept") == Some("text/event-stream"),
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Tab {
    Overview,
    /// A host or a workload.
    HostOrWorkload,
    Incidents,
    Backups,
    Drills,
    Plans,
    Orders,
}

struct Page {
    /// It begins with the verdict, for browser tabs.
    title: String,
    /// The line at the top: where the reader is, and whose word this is.
    header: Markup,
    main: Markup,
}

async fn home(
    visit: PageRequest,
    Query(filter): Query<fleet::FleetFilter>,
) -> Result<Response, RequestError> {
    if visit.app.source.is_fleet() && visit.cluster.is_none() {
        live_updates::respond(visit, live_updates::FLEET_REFRESH_INTERVAL, move |visit| {
            Ok(fleet::page(visit, &filter))
        })
    } else {
        live_updates::respond(visit, live_updates::CLUSTER_REFRESH_INTERVAL, cluster::page)
    }
}

impl PageRequest {
    /// A page about one cluster. `content` gives the beginning of its title, and its main part.
    fn page(
        &self,
        tab: Tab,
        content: impl FnOnce(&ClusterView<'_>, Option<&str>) -> Result<(String, Markup), RequestError>,
    ) -> Result<Page, RequestError> {
        let clusters = lock(&self.app.clusters);
        let view = clusters.view(self.cluster.as_deref(), Instant::now())?;
        let (title, main) = content(&view, clusters.source_error.as_deref())?;
        let tabs = [
            (Tab::Overview, "/", "Overview"),
            (Tab::Incidents, "/incidents", "Incidents"),
            (Tab::Backups, "/backups", "Backups"),
            (Tab::Drills, "/drills", "Drills"),
            (Tab::Plans, "/plans", "Plans"),
            (Tab::Orders, "/orders", "Actions"),
        ];
        let top = html! {
            @if self.app.source.is_fleet() { a href=(self.address.link_to("/")) { "All clusters" } " " span.quiet { "/" } " " }
            strong { @if !self.app.source.is_fleet() { "Palisade · " } (view.name) }
            nav aria-label=(view.name) {
                @for (each, path, name) in tabs { a href=(self.link(path)) aria-current=[(each == tab).then_some("page")] { (name) } }
            }
            span.quiet {
                @if let Some(report) = view.deciding_report {
                    @if view.state == HealthState::Unknown { "last seen by host " (report.host) }
                    @else { "seen by host " (report.host) @if !report.is_quorate { ", which has no quorum" } }
                    " · " (time_of_day_ago(report.age_ms(view.now)))
                }
            }
        };
        Ok(Page { title: format!("{title} · {}", view.name), header: top, main })
    }

    /// A link to a page of this cluster.
    fn link(&self, path: &str) -> String {
        let (link, joint) = (self.address.link_to(path), if path.contains('?') { '&' } else { '?' });
        self.cluster
            .as_ref()
            .map_or_else(|| link.clone(), |name| format!("{link}{joint}cluster={}", url_encode(name)))
    }

    fn host_link(&self, name: &str) -> Markup {
        html! { a href=(self.link(&format!("/hosts/{}", url_encode(name)))) { (name) } }
    }

    fn workload_link(&self, name: &str) -> Markup {
        html! { a href=(self.link(&format!("/workloads/{}", url_encode(name)))) { (name) } }
    }

    fn may_give(&self, verb: OrderKind) -> bool {
        self.user.role.can_give(verb) && self.app.source.can_give(verb)
    }

    /// A link to the page that asks before an order, if the visitor may give it. `about` is a name, and may go on with the query.
    fn order_link(&self, verb: OrderKind, about: &str, words: &str) -> Markup {
        html! { @if self.may_give(verb) { a.danger[[OrderKind::Confirm, OrderKind::Fence].contains(&verb)] href=(self.link(&format!("/orders/new?order={}+{about}", verb.name))) { (words) } } }
    }

    fn action_links(&self, all: &[OfferedOrder]) -> Markup {
        html! { p.act.offers { (self.action_buttons(all)) } }
    }

    fn action_buttons(&self, all: &[OfferedOrder]) -> Markup {
        let about = |OfferedOrder { subject: about, target_host: to, .. }: &OfferedOrder| match to.is_empty()
        {
            true => url_encode(about),
            false => format!("{}&to={}", url_encode(about), url_encode(to)),
        };
        html! { @for action in all { (self.order_link(action.kind, &about(action), &action.label)) } }
    }

    fn body(&self, page: &Page, is_live: bool) -> Markup {
        html! {
            header.top { a.skip href="#main" { "Skip to the content" } (page.header) }
            main #main { (page.main) }
            footer.foot {
                form method="post" action=(self.address.link_to("/logout")) {
                    "Logged in as " (self.user.name) ", with the role " (self.user.role) "." button { "Log out" }
                }
            }
            @if is_live { div.beat role="alert" { p { "No update for 30 s. All that this page shows is unknown now." } } }
        }
    }

    /// A page that does not change while it is read.
    fn static_response(&self, page: &Page) -> Response {
        document(&self.address, &page.title, &self.body(page, false), false)
    }
}

fn document(address: &PageAddress, title: &str, body: &Markup, is_live: bool) -> Response {
    let whole = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width";
                title { (title) }
                link rel="icon" href="data:,";
                link rel="stylesheet" href=(address.link_to("/page.css"));
                script src=(address.link_to("/time.js")) defer {}
                @if is_live {
                    script src=(address.link_to("/page.js")) defer {}
                    noscript { meta http-equiv="refresh" content="10"; }
                }
            }
            body { (body) }
        }
    };
    Html(whole.into_string()).into_response()
}

/// The page for a refusal. Its reader may be a stranger.
pub(crate) fn error_page(refusal: &RequestError, address: &PageAddress) -> Response {
    let RequestError { kind: reason, detail } = refusal;
    if *reason == RequestErrorKind::NoToken {
        return login::form(address, None);
    }
    if [RequestErrorKind::WrongToken, RequestErrorKind::Expired, RequestErrorKind::TooManyLogins]
        .contains(reason)
    {
        return login::form(address, Some(detail));
    }
    let title = reason.status().canonical_reason().unwrap_or("Refused");
    let body = html! {
        header.top { a href=(address.link_to("/")) { "To the start page" } }
        main { section.verdict { h1 { (title) } p { (prose_with_commands(detail)) } } }
    };
    document(address, title, &body, false)
}

/// The time since a moment by another host's clock.
fn ms_since(time: SystemTime) -> u64 {
    time.elapsed().map_or(0, duration_ms)
}
