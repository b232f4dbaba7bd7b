//! The routes of the web UI, and the layout that all pages share. `DESIGN.md` describes the visual design.
//!
//! Pages are rendered on the server. The templates escape every value, so a name or a device's error message
//! cannot inject HTML. An *order* is an operator's command to the cluster, which the pages call an action.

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
mod problems;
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
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use maud::{DOCTYPE, Html, html};
use palisade_config::OrderKind;
use palisade_os::sync::lock;
use palisade_os::time::duration_ms;

use crate::access::AuthenticatedUser;
use crate::api::ClusterQuery;
use crate::offered_orders::OfferedOrder;
use crate::request_error::{RequestError, RequestErrorKind};
use crate::view::ClusterView;
use crate::{App, middleware};
pub(crate) use address::PageAddress;
use address::url_encode;
pub(crate) use time::rfc3339;
use time::time_of_day_ago;
use widgets::prose_with_commands;

/// The paths that need no login. None of them reveals anything about a cluster.
pub(crate) const PUBLIC_PATHS: [&str; 5] = ["/login", "/login.js", "/page.css", "/page.js", "/time.js"];

pub(crate) fn routes() -> Router<Arc<App>> {
    let asset =
        |content_type: &'static str, text: &'static str| get(([(header::CONTENT_TYPE, content_type)], text));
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
        .route("/page.css", asset("text/css; charset=utf-8", include_str!("../assets/page.css")))
        .route("/login.js", asset("text/javascript; charset=utf-8", include_str!("../assets/login.js")))
        .route("/page.js", asset("text/javascript; charset=utf-8", include_str!("../assets/page.js")))
        .route("/time.js", asset("text/javascript; charset=utf-8", include_str!("../assets/time.js")))
}

/// A request from a browser whose user is logged in.
struct PageRequest {
    app: Arc<App>,
    user: AuthenticatedUser,
    address: PageAddress,
    /// The cluster that the URL's query selects.
    cluster: Option<String>,
    /// Whether the page's script is requesting a stream of live updates instead of the page itself.
    wants_updates: bool,
}

impl FromRequestParts<Arc<App>> for PageRequest {
    type Rejection = RequestError;

    async fn from_request_parts(head: &mut Parts, app: &Arc<App>) -> Result<Self, RequestError> {
        let user = head
            .extensions
            .get::<AuthenticatedUser>()
            .ok_or_else(|| RequestErrorKind::NoToken.with_detail("log in"))?;
        let Query(query) = Query::<ClusterQuery>::try_from_uri(&head.uri)
            .map_err(|error| RequestErrorKind::NotValid.with_detail(error.body_text()))?;
        Ok(Self {
            app: Arc::clone(app),
            user: user.clone(),
            address: PageAddress::from_request(&head.method, &head.uri),
            cluster: query.cluster,
            wants_updates: middleware::header_str(&head.headers, "accept") == Some("text/event-stream"),
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Tab {
    Overview,
    /// A page that has no entry in the navigation bar.
    Unlisted,
    Incidents,
    Backups,
    Drills,
    Plans,
    AuditLog,
}

struct Page {
    /// The title for the browser tab. On status pages it starts with the state, which stays visible in a
    /// narrow tab.
    title: String,
    /// The bar at the top, with the navigation and the source of the data.
    header: Html,
    main: Html,
}

/// Shows the overview of one cluster. If the server monitors many clusters and the URL selects none, shows
/// the list of all clusters instead.
async fn home(
    request: PageRequest,
    Query(filter): Query<fleet::FleetFilter>,
) -> Result<Response, RequestError> {
    if request.app.source.is_fleet() && request.cluster.is_none() {
        live_updates::respond(request, live_updates::LIST_REFRESH_INTERVAL, move |request| {
            Ok(fleet::page(request, &filter))
        })
    } else {
        live_updates::respond(request, live_updates::CLUSTER_REFRESH_INTERVAL, cluster::page)
    }
}

impl PageRequest {
    /// Builds a page about one cluster.
    ///
    /// `content` receives the cluster's view and the reason why the report source is unreachable, if it is.
    /// It returns the start of the title and the main part of the page.
    fn page(
        &self,
        tab: Tab,
        content: impl FnOnce(&ClusterView<'_>, Option<&str>) -> Result<(String, Html), RequestError>,
    ) -> Result<Page, RequestError> {
        let clusters = lock(&self.app.clusters);
        let view = clusters.view(self.cluster.as_deref(), Instant::now())?;
        let (title, main) = content(&view, clusters.source_error.as_deref())?;
        let mut tabs = vec![
            (Tab::Overview, "/", "Overview"),
            (Tab::Incidents, "/incidents", "Incidents"),
            (Tab::Backups, "/backups", "Backups"),
            (Tab::Drills, "/drills", "Drills"),
            (Tab::Plans, "/plans", "Plans"),
            (Tab::AuditLog, "/orders", "Audit log"),
        ];
        // The broker provides no plans, only summaries of their runs. Without any, the page would be empty.
        if self.app.source.is_fleet() && view.note_heads().iter().all(|note| note.plan_name().is_none()) {
            tabs.retain(|(tab, ..)| *tab != Tab::Plans);
        }
        let header = html! {
            @if self.app.source.is_fleet() {
                a href=(self.address.link_to("/")) { "All clusters" } " " span.quiet { "/" } " "
            }
            strong { @if !self.app.source.is_fleet() { "Palisade · " } (view.name) }
            nav aria-label=(view.name) {
                @for (linked_tab, path, label) in tabs {
                    a href=(self.link(path)) aria-current=[(linked_tab == tab).then_some("page")] { (label) }
                }
            }
            span.quiet {
                @if let Some(report) = view.deciding_report {
                    @if !view.is_fresh() { "last report from host " (report.host) }
                    @else { "reported by host " (report.host) @if !report.is_quorate { ", which has no quorum" } }
                    " · " (time_of_day_ago(report.age_ms(view.now)))
                }
            }
        };
        Ok(Page { title: format!("{title} · {}", view.name), header, main })
    }

    /// Returns the relative URL of `path`, keeping the selected cluster in the query.
    fn link(&self, path: &str) -> String {
        let url = self.address.link_to(path);
        let Some(cluster) = &self.cluster else { return url };
        let separator = if path.contains('?') { '&' } else { '?' };
        format!("{url}{separator}cluster={}", url_encode(cluster))
    }

    fn host_link(&self, name: &str) -> Html {
        html! { a href=(self.link(&format!("/hosts/{}", url_encode(name)))) { (name) } }
    }

    fn workload_link(&self, name: &str) -> Html {
        html! { a href=(self.link(&format!("/workloads/{}", url_encode(name)))) { (name) } }
    }

    /// Whether the user's role permits this kind of order, and this server can submit it.
    fn may_give(&self, kind: OrderKind) -> bool {
        self.user.role.can_give(kind) && self.app.source.can_give(kind)
    }

    /// Renders a link to the confirmation page of an order, or nothing if the user may not give the order.
    ///
    /// `arguments` is the order's URL-encoded subject, optionally followed by more query parameters.
    fn order_link(&self, kind: OrderKind, arguments: &str, label: &str) -> Html {
        let is_dangerous = [OrderKind::Confirm, OrderKind::Fence].contains(&kind);
        html! {
            @if self.may_give(kind) {
                a.danger[is_dangerous] href=(self.link(&format!("/orders/new?order={}+{arguments}", kind.name))) { (label) }
            }
        }
    }

    /// Renders a row of buttons, or nothing if the user may give none of the orders.
    fn order_button_row(&self, offers: &[OfferedOrder]) -> Html {
        widgets::button_row(&self.order_buttons(offers))
    }

    fn order_buttons(&self, offers: &[OfferedOrder]) -> Html {
        let arguments = |offer: &OfferedOrder| {
            if offer.target_host.is_empty() {
                url_encode(&offer.subject)
            } else {
                format!("{}&to={}", url_encode(&offer.subject), url_encode(&offer.target_host))
            }
        };
        html! { @for offer in offers { (self.order_link(offer.kind, &arguments(offer), &offer.label)) } }
    }

    fn body(&self, page: &Page, refresh: Refresh) -> Html {
        html! {
            header.top { a.skip href="#main" { "Skip to content" } (page.header) }
            main #main { (page.main) }
            footer.foot {
                form method="post" action=(self.address.link_to("/logout")) {
                    "Logged in as " (self.user.name) " (role: " (self.user.role) ")" button { "Log out" }
                }
            }
            // The stylesheet hides this notice until the page stops receiving updates.
            @if refresh == Refresh::Live {
                div.beat role="alert" { p { "No update for 30 s. This page may be out of date." } }
            }
        }
    }

    /// Responds with a page that gets no live updates.
    fn static_response(&self, page: &Page) -> Response {
        document(&self.address, &page.title, &self.body(page, Refresh::Never), Refresh::Never)
    }
}

/// Whether a page keeps itself up to date in the browser.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Refresh {
    Live,
    Never,
}

/// Wraps `body` in a complete HTML document.
fn document(address: &PageAddress, title: &str, body: &Html, refresh: Refresh) -> Response {
    let markup = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width";
                title { (title) }
                link rel="icon" href="data:,";
                link rel="stylesheet" href=(address.link_to("/page.css"));
                script src=(address.link_to("/time.js")) defer {}
                @if refresh == Refresh::Live {
                    script src=(address.link_to("/page.js")) defer {}
                    noscript { meta http-equiv="refresh" content="10"; }
                }
            }
            body { (body) }
        }
    };
    axum::response::Html(markup.into_string()).into_response()
}

/// Renders an error, or the login form for an authentication error. The user may not be logged in, so this
/// page shows nothing but the error itself.
pub(crate) fn error_page(error: &RequestError, address: &PageAddress) -> Response {
    let RequestError { kind, detail } = error;
    if *kind == RequestErrorKind::NoToken {
        return login::form(address, None);
    }
    if matches!(
        kind,
        RequestErrorKind::WrongToken | RequestErrorKind::Expired | RequestErrorKind::TooManyLogins
    ) {
        return login::form(address, Some(detail));
    }
    let title = kind.status().canonical_reason().unwrap_or("Refused");
    let body = html! {
        header.top { a href=(address.link_to("/")) { "Back to the overview" } }
        main { section.verdict { h1 { (title) } p { (prose_with_commands(detail)) } } }
    };
    document(address, title, &body, Refresh::Never)
}

/// Returns the milliseconds since `time`. Returns 0 for a future time, which another host's clock can
/// produce.
fn ms_since(time: SystemTime) -> u64 {
    time.elapsed().map_or(0, duration_ms)
}
