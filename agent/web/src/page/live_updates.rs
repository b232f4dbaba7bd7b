//! A page that stays up to date: its own address also serves server-sent events, with the parts of its HTML that have changed.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::{Duration, Instant, SystemTime};

use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use palisade_os::sync::lock;
use serde_json::json;

use super::{Page, PageRequest, document};
use crate::request_error::RequestError;

/// How often a page about one cluster is made anew.
pub(super) const CLUSTER_REFRESH_INTERVAL: Duration = Duration::from_millis(200);
/// How often the list of all clusters is made anew.
pub(super) const FLEET_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// After this time, an event is sent although nothing has changed. The script counts three of these as a lost connection.
const BEAT: Duration = Duration::from_millis(800);
/// How soon a browser connects again.
const RETRY: Duration = Duration::from_millis(500);

pub(super) fn respond<F>(visit: PageRequest, every: Duration, make: F) -> Result<Response, RequestError>
where
    F: Fn(&PageRequest) -> Result<Page, RequestError> + Send + 'static,
{
    let page = make(&visit)?;
    if !visit.wants_updates {
        return Ok(document(&visit.address, &page.title, &visit.body(&page, true), true));
    }
    let updates =
        Updates { visit, every, make, first: Some(page), sent: Vec::new(), sent_at: Instant::now() };
    let events = futures_util::stream::unfold(updates, |mut updates| async move {
        let event = updates.next().await?;
        Some((Ok::<_, Infallible>(event), updates))
    });
    Ok(Sse::new(events).into_response())
}

struct Updates<F> {
    visit: PageRequest,
    every: Duration,
    make: F,
    first: Option<Page>,
    /// The parts that the browser has.
    sent: Vec<String>,
    sent_at: Instant,
}

impl<F: Fn(&PageRequest) -> Result<Page, RequestError>> Updates<F> {
    /// `None`: the session has ended, or the page no longer exists.
    async fn next(&mut self) -> Option<Event> {
        loop {
            let page = match self.first.take() {
                Some(page) => page,
                None => {
                    tokio::time::sleep(self.every).await;
                    lock(&self.visit.app.authenticator)
                        .authenticate_session(&self.visit.user.session_cookie, SystemTime::now())
                        .ok()?;
                    self.visit.app.pacer.await_fresh_data().await;
                    (self.make)(&self.visit).ok()?
                }
            };
            let parts = parts(&self.visit.body(&page, true).into_string());
            let changed = parts.iter().enumerate().filter(|(at, part)| self.sent.get(*at) != Some(*part));
            let changed: BTreeMap<usize, &String> = changed.collect();
            if parts != self.sent || self.sent_at.elapsed() >= BEAT {
                let update = json!({ "title": page.title, "count": parts.len(), "changed": changed });
                (self.sent, self.sent_at) = (parts, Instant::now());
                return Some(Event::default().retry(RETRY).data(update.to_string()));
            }
        }
    }
}

/// Cuts the HTML before each section, card and row of a table.
fn parts(html: &str) -> Vec<String> {
    let cuts = html.match_indices('<').map(|(at, _)| at).filter(|at| {
        html.get(*at..).is_some_and(|rest| {
            ["<section", "<article", "<tr ", "<details"].iter().any(|tag| rest.starts_with(tag))
        })
    });
    let mut from = 0;
    let part = |to: usize| html.get(std::mem::replace(&mut from, to)..to).unwrap_or_default().to_owned();
    cuts.chain([html.len()]).map(part).collect()
}
