//! The page: its addresses, and the frame around each of them. `DESIGN.md` has the rules of its look.
//!
//! The templates escape every value, so names and the texts of devices stay text.

mod address;
mod ask;
mod backups;
mod cards;
mod chart;
mod cluster;
pub(crate) mod drill;
mod failover;
mod fleet;
mod host;
mod incident;
mod live;
mod login;
mod order;
mod parts;
pub(crate) mod plan;
mod protection;
mod restore_point;
mod time;
mod unprotected;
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
use palisade_core::config::OrderKind;
use palisade_os::sync::lock;
use palisade_os::time::duration_ms;

use crate::access::Visitor;
use crate::actions::Action;
use crate::api::Which;
use crate::refusal::{Reason, Refusal};
use crate::view::{State, View};
use crate::{App, gate};
pub(crate) use address::Address;
use address::escaped;
use parts::prose;
use time::clock;
pub(crate) use time::rfc3339;

/// The addresses that need no login. None of them tells anything about a cluster.
pub(crate) const PUBLIC: [&str; 5] = ["/login", "/login.js", "/page.css", "/page.js", "/time.js"];

pub(crate) fn routes() -> Router<Arc<App>> {
    let file = |kind: &'static str, text: &'static str| get(([(header::CONTENT_TYPE, kind)], text));
    Router::new()
        .route("/", get(home))
        .route("/hosts/{name}", get(host::one))
        .route("/workloads/{name}", get(workload::one))
        .route("/incidents", get(incident::list))
        .route("/incidents/{id}", get(incident::one))
        .route("/backups", get(backups::list))
        .route("/drills", get(drill::list))
        .route("/drills/{number}", get(drill::one))
        .route("/plans", get(plan::list))
        .route("/plans/{name}", get(plan::one))
        .route("/orders", get(order::list).post(ask::give))
        .route("/orders/new", get(ask::ask))
        .route("/orders/{id}", get(order::one).post(order::approve))
        .route("/orders/{id}/withdrawal", post(order::withdraw))
        .route("/login", get(login::ask).post(login::log_in))
        .route("/logout", post(login::log_out))
        .route("/page.css", file("text/css; charset=utf-8", include_str!("../assets/page.css")))
        .route("/login.js", file("text/javascript; charset=utf-8", include_str!("../assets/login.js")))
        .route("/page.js", file("text/javascript; charset=utf-8", include_str!("../assets/page.js")))
        .route("/time.js", file("text/javascript; charset=utf-8", include_str!("../assets/time.js")))
}

/// One request of a browser that has logged in.
struct Visit {
    app: Arc<App>,
    visitor: Visitor,
    address: Address,
    /// The cluster that the address names.
    cluster: Option<String>,
    /// The script of a page asks for its updates.
    wants_updates: bool,
}

impl FromRequestParts<Arc<App>> for Visit {
    type Rejection = Refusal;

    async fn from_request_parts(head: &mut Parts, app: &Arc<App>) -> Result<Self, Refusal> {
        let visitor = head.extensions.get::<Visitor>().ok_or_else(|| Reason::NoToken.because("log in"))?;
        let which = Query::<Which>::try_from_uri(&head.uri);
        Ok(Self {
            app: Arc::clone(app),
            visitor: visitor.clone(),
            address: Address::of(&head.method, &head.uri),
            cluster: which.map_err(|error| Reason::NotValid.because(error.body_text()))?.0.cluster,
            wants_updates: gate::text(&head.headers, "accept") == Some("text/event-stream"),
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Tab {
    Overview,
    /// A host or a workload.
    Part,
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
    top: Markup,
    main: Markup,
}

async fn home(visit: Visit, Query(filter): Query<fleet::Filter>) -> Result<Response, Refusal> {
    if visit.app.source.is_fleet() && visit.cluster.is_none() {
        live::respond(visit, live::SLOW, move |visit| Ok(fleet::page(visit, &filter)))
    } else {
        live::respond(visit, live::QUICK, cluster::page)
    }
}

impl Visit {
    /// A page about one cluster. `content` gives the beginning of its title, and its main part.
    fn page(
        &self,
        tab: Tab,
        content: impl FnOnce(&View<'_>, Option<&str>) -> Result<(String, Markup), Refusal>,
    ) -> Result<Page, Refusal> {
        let clusters = lock(&self.app.clusters);
        let view = clusters.view(self.cluster.as_deref(), Instant::now())?;
        let (title, main) = content(&view, clusters.trouble.as_deref())?;
        let tabs = [
            (Tab::Overview, "/", "Overview"),
            (Tab::Incidents, "/incidents", "Incidents"),
            (Tab::Backups, "/backups", "Backups"),
            (Tab::Drills, "/drills", "Drills"),
            (Tab::Plans, "/plans", "Plans"),
            (Tab::Orders, "/orders", "Actions"),
        ];
        let top = html! {
            @if self.app.source.is_fleet() { a href=(self.address.to("/")) { "All clusters" } " " span.quiet { "/" } " " }
            strong { @if !self.app.source.is_fleet() { "Palisade · " } (view.name) }
            nav aria-label=(view.name) {
                @for (each, path, name) in tabs { a href=(self.link(path)) aria-current=[(each == tab).then_some("page")] { (name) } }
            }
            span.quiet {
                @if let Some(report) = view.report {
                    @if view.state == State::Unknown { "last seen by host " (report.host) }
                    @else { "seen by host " (report.host) @if !report.is_quorate { ", which has no quorum" } }
                    " · " (clock(report.age_ms(view.now)))
                }
            }
        };
        Ok(Page { title: format!("{title} · {}", view.name), top, main })
    }

    /// A link to a page of this cluster.
    fn link(&self, path: &str) -> String {
        let (link, joint) = (self.address.to(path), if path.contains('?') { '&' } else { '?' });
        self.cluster
            .as_ref()
            .map_or_else(|| link.clone(), |name| format!("{link}{joint}cluster={}", escaped(name)))
    }

    fn host_link(&self, name: &str) -> Markup {
        html! { a href=(self.link(&format!("/hosts/{}", escaped(name)))) { (name) } }
    }

    fn workload_link(&self, name: &str) -> Markup {
        html! { a href=(self.link(&format!("/workloads/{}", escaped(name)))) { (name) } }
    }

    fn may_give(&self, verb: OrderKind) -> bool {
        self.visitor.role.can_give(verb) && self.app.source.can_give(verb)
    }

    /// A link to the page that asks before an order, if the visitor may give it. `about` is a name, and may go on with the query.
    fn order_link(&self, verb: OrderKind, about: &str, words: &str) -> Markup {
        html! { @if self.may_give(verb) { a.danger[[OrderKind::Confirm, OrderKind::Fence].contains(&verb)] href=(self.link(&format!("/orders/new?order={}+{about}", verb.name))) { (words) } } }
    }

    fn actions(&self, all: &[Action]) -> Markup {
        html! { p.act.offers { (self.buttons(all)) } }
    }

    fn buttons(&self, all: &[Action]) -> Markup {
        let about = |Action { about, to, .. }: &Action| match to.is_empty() {
            true => escaped(about),
            false => format!("{}&to={}", escaped(about), escaped(to)),
        };
        html! { @for action in all { (self.order_link(action.verb, &about(action), &action.words)) } }
    }

    fn body(&self, page: &Page, is_live: bool) -> Markup {
        html! {
            header.top { a.skip href="#main" { "Skip to the content" } (page.top) }
            main #main { (page.main) }
            footer.foot {
                form method="post" action=(self.address.to("/logout")) {
                    "Logged in as " (self.visitor.name) ", with the role " (self.visitor.role) "." button { "Log out" }
                }
            }
            @if is_live { div.beat role="alert" { p { "No update for 30 s. All that this page shows is unknown now." } } }
        }
    }

    /// A page that does not change while it is read.
    fn still(&self, page: &Page) -> Response {
        document(&self.address, &page.title, &self.body(page, false), false)
    }
}

fn document(address: &Address, title: &str, body: &Markup, is_live: bool) -> Response {
    let whole = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width";
                title { (title) }
                link rel="icon" href="data:,";
                link rel="stylesheet" href=(address.to("/page.css"));
                script src=(address.to("/time.js")) defer {}
                @if is_live {
                    script src=(address.to("/page.js")) defer {}
                    noscript { meta http-equiv="refresh" content="10"; }
                }
            }
            body { (body) }
        }
    };
    Html(whole.into_string()).into_response()
}

/// The page for a refusal. Its reader may be a stranger.
pub(crate) fn refused(refusal: &Refusal, address: &Address) -> Response {
    let Refusal { reason, detail } = refusal;
    if *reason == Reason::NoToken {
        return login::form(address, None);
    }
    if [Reason::WrongToken, Reason::Expired, Reason::TooManyLogins].contains(reason) {
        return login::form(address, Some(detail));
    }
    let title = reason.status().canonical_reason().unwrap_or("Refused");
    let body = html! {
        header.top { a href=(address.to("/")) { "To the start page" } }
        main { section.verdict { h1 { (title) } p { (prose(detail)) } } }
    };
    document(address, title, &body, false)
}

/// The time since a moment by another host's clock.
fn ms_since(time: SystemTime) -> u64 {
    time.elapsed().map_or(0, duration_ms)
}
