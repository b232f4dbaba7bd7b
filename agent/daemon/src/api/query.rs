//! Parses the query string of a request to the local API. All routes share one set of parameters.

use palisade_client::order::is_valid_name;
use palisade_core::status::DepartureKind;
use palisade_journal::NAMES_MAX;

use super::http::ApiError;

/// The parameters of a request. Each route ignores those that it does not use.
#[derive(Default)]
pub(super) struct Query {
    /// `at`: the host that should answer the request.
    pub(super) answering_host: Option<String>,
    /// The host that the request is about.
    pub(super) host: Option<String>,
    /// The site that the request is about.
    pub(super) site: Option<String>,
    /// A list of names, whose meaning depends on the route.
    pub(super) names: Vec<String>,
    /// `how`: the scenario to predict for `host` or `site`, such as a crash or a drain.
    pub(super) departure: Option<DepartureKind>,
    /// An exclusive upper bound for the numbers of the audit log records to return.
    pub(super) before: Option<u64>,
    /// The number of the first record of the audit log to return.
    pub(super) from: u64,
    /// The plan (runbook) that the request is about.
    pub(super) plan: String,
    /// Whether to accept the confirmation that a host is off even if a power device reports `on`.
    pub(super) even_if_on: bool,
}

impl Query {
    pub(super) fn parse(query: Option<&str>) -> Result<Self, ApiError> {
        let mut parsed = Self::default();
        for part in query.unwrap_or_default().split('&').filter(|part| !part.is_empty()) {
            // There is no percent-decoding, because no valid name needs it.
            match part.split_once('=') {
                Some(("at", name)) if is_valid_name(name) => parsed.answering_host = Some(name.to_owned()),
                Some(("host", name)) if is_valid_name(name) => parsed.host = Some(name.to_owned()),
                Some(("site", name)) if is_valid_name(name) => parsed.site = Some(name.to_owned()),
                Some(("how", name))
                    if let Some(kind) = DepartureKind::ALL.into_iter().find(|kind| kind.name() == name) =>
                {
                    parsed.departure = Some(kind);
                }
                Some(("plan", name)) if is_valid_name(name) => name.clone_into(&mut parsed.plan),
                Some(("names", names))
                    if names.split(',').all(is_valid_name) && names.split(',').count() <= NAMES_MAX =>
                {
                    parsed.names = names.split(',').map(str::to_owned).collect();
                }
                Some(("even_if_on", "true")) => parsed.even_if_on = true,
                Some(("before", number)) if let Ok(number) = number.parse() => parsed.before = Some(number),
                Some(("from", number)) if let Ok(number) = number.parse() => parsed.from = number,
                Some(_) | None => {
                    let message = "a query accepts only the parameters host=NAME, site=NAME, how=drain|leave|crash|drill|outage, at=HOST, plan=NAME, names=NAME,NAME, even_if_on=true, before=NUMBER and from=NUMBER";
                    return Err(ApiError::bad_request(message.to_owned()));
                }
            }
        }
        Ok(parsed)
    }
}
