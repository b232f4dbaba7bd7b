//! Keeps a page up to date in the browser.
//!
//! The URL of a live page also serves a stream of server-sent events. The server renders the page again at a
//! fixed interval, splits the HTML into fragments, and sends the fragments that have changed.
//! `assets/page.js` puts them together and updates the document.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::{Duration, Instant, SystemTime};

use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use palisade_os::sync::lock;
use serde_json::json;

use super::{Page, PageRequest, Refresh, document};
use crate::request_error::RequestError;

/// The refresh interval of pages that show the current state of one cluster.
pub(super) const CLUSTER_REFRESH_INTERVAL: Duration = Duration::from_millis(200);
/// The refresh interval of the list of all clusters, and of other long lists.
pub(super) const LIST_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// An event is sent after this time even if nothing has changed. The script considers the connection lost
/// after three such intervals without an event.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(800);
/// How long a browser waits before it reconnects.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);

/// Responds with the page that `render` builds, or with a stream of its updates if the request asks for one.
pub(super) fn respond<F>(
    request: PageRequest,
    interval: Duration,
    render: F,
) -> Result<Response, RequestError>
where
    F: Fn(&PageRequest) -> Result<Page, RequestError> + Send + 'static,
{
    let page = render(&request)?;
    if !request.wants_updates {
        return Ok(document(
            &request.address,
            &page.title,
            &request.body(&page, Refresh::Live),
            Refresh::Live,
        ));
    }
    let stream = UpdateStream {
        request,
        interval,
        render,
        initial_page: Some(page),
        sent_fragments: Vec::new(),
        last_sent_at: Instant::now(),
    };
    let events = futures_util::stream::unfold(stream, |mut stream| async move {
        let event = stream.next_event().await?;
        Some((Ok::<_, Infallible>(event), stream))
    });
    Ok(Sse::new(events).into_response())
}

struct UpdateStream<F> {
    request: PageRequest,
    interval: Duration,
    render: F,
    /// The page for the first event, which is sent without delay.
    initial_page: Option<Page>,
    /// The fragments that the browser currently has.
    sent_fragments: Vec<String>,
    last_sent_at: Instant,
}

impl<F: Fn(&PageRequest) -> Result<Page, RequestError>> UpdateStream<F> {
    /// Waits for the next event. Returns `None` if the session has ended or the page can no longer be
    /// rendered.
    async fn next_event(&mut self) -> Option<Event> {
        loop {
            let page = self.next_page().await?;
            let fragments = split_into_fragments(&self.request.body(&page, Refresh::Live).into_string());
            if fragments == self.sent_fragments && self.last_sent_at.elapsed() < KEEP_ALIVE_INTERVAL {
                continue;
            }

            let changed: BTreeMap<usize, &String> = fragments
                .iter()
                .enumerate()
                .filter(|(index, fragment)| self.sent_fragments.get(*index) != Some(*fragment))
                .collect();
            let update = json!({ "title": page.title, "count": fragments.len(), "changed": changed });
            self.sent_fragments = fragments;
            self.last_sent_at = Instant::now();
            return Some(Event::default().retry(RECONNECT_DELAY).data(update.to_string()));
        }
    }

    async fn next_page(&mut self) -> Option<Page> {
        if let Some(page) = self.initial_page.take() {
            return Some(page);
        }
        tokio::time::sleep(self.interval).await;
        // Check the session every time, so that a logout or a revoked token also ends an open stream.
        lock(&self.request.app.authenticator)
            .authenticate_session(&self.request.user.session_cookie, SystemTime::now())
            .ok()?;
        self.request.app.pacer.await_fresh_data().await;
        (self.render)(&self.request).ok()
    }
}

/// Splits HTML before each section, card, table row and collapsible block.
fn split_into_fragments(html: &str) -> Vec<String> {
    const FRAGMENT_STARTS: [&str; 4] = ["<section", "<article", "<tr ", "<details"];
    let starts_fragment = |offset: &usize| {
        html.get(*offset..).is_some_and(|rest| FRAGMENT_STARTS.iter().any(|tag| rest.starts_with(tag)))
    };
    let boundaries = html.match_indices('<').map(|(offset, _)| offset).filter(starts_fragment);

    let mut fragments = Vec::new();
    let mut start = 0;
    for end in boundaries.chain([html.len()]) {
        fragments.push(html.get(start..end).unwrap_or_default().to_owned());
        start = end;
    }
    fragments
}
