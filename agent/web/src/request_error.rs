//! The errors with which the server refuses a request, their HTTP status codes, and their metrics and
//! logging.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use palisade_client::sanitize_line;

use crate::server::ClientAddress;

/// The number of errors of each kind that are logged per [`LOG_PERIOD`], so that an unauthenticated client
/// cannot fill the disk. The metrics still count every error.
const MAX_LOGGED_PER_PERIOD: u64 = 10;
const LOG_PERIOD: Duration = Duration::from_secs(60);
/// Logged details are truncated to this length, because they may quote the request.
const MAX_LOGGED_CHARS: usize = 300;

macro_rules! define_error_kinds {
    ($( $kind:ident $code:literal $status:ident, )+) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum RequestErrorKind {
            $( $kind, )+
        }

        impl RequestErrorKind {
            const ALL: &[Self] = &[$( Self::$kind, )+];

/// Returns the identifier that API responses and metrics use for this kind of error.
            pub(crate) fn code(self) -> &'static str {
                match self { $( Self::$kind => $code, )+ }
            }

            pub(crate) fn status(self) -> StatusCode {
                match self { $( Self::$kind => StatusCode::$status, )+ }
            }
        }
    };
}

define_error_kinds! {
    NoToken "no_token" UNAUTHORIZED,
    WrongToken "wrong_token" UNAUTHORIZED,
    Expired "expired" UNAUTHORIZED,
    WrongRole "wrong_role" FORBIDDEN,
    CrossSite "cross_site" FORBIDDEN,
    Replayed "replayed" CONFLICT,
    Rejected "rejected" CONFLICT,
    NotValid "not_valid" BAD_REQUEST,
    NotFound "not_found" NOT_FOUND,
    WrongMethod "wrong_method" METHOD_NOT_ALLOWED,
    TooLarge "too_large" PAYLOAD_TOO_LARGE,
    TooSlow "too_slow" REQUEST_TIMEOUT,
    TooManyLogins "too_many_logins" TOO_MANY_REQUESTS,
    TooManyOrders "too_many_orders" TOO_MANY_REQUESTS,
    TooManyConnections "too_many_connections" SERVICE_UNAVAILABLE,
    Unavailable "unavailable" SERVICE_UNAVAILABLE,
}

impl RequestErrorKind {
    pub(crate) fn with_detail(self, detail: impl Into<String>) -> RequestError {
        RequestError { kind: self, detail: detail.into() }
    }
}

/// The reason why a request was refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RequestError {
    pub(crate) kind: RequestErrorKind,
    /// Tells the user what is wrong and how to fix it.
    pub(crate) detail: String,
}

/// The response has no body yet. The middleware finds the error among the response's extensions, and renders
/// it as HTML or JSON.
impl IntoResponse for RequestError {
    fn into_response(self) -> Response {
        let mut response = self.kind.status().into_response();
        response.extensions_mut().insert(self);
        response
    }
}

/// The number of errors of each kind since the server started.
#[derive(Default)]
pub(crate) struct RequestErrorCounts(BTreeMap<RequestErrorKind, ErrorCount>);

struct ErrorCount {
    total: u64,
    period_started_at: Instant,
    in_period: u64,
}

impl RequestErrorCounts {
    /// Counts an error, and logs it unless too many of its kind have been logged recently.
    pub(crate) fn record(&mut self, client: ClientAddress, error: &RequestError) {
        let now = Instant::now();
        let count =
            self.0.entry(error.kind).or_insert(ErrorCount { total: 0, period_started_at: now, in_period: 0 });
        if now.duration_since(count.period_started_at) >= LOG_PERIOD {
            count.period_started_at = now;
            count.in_period = 0;
        }
        count.total += 1;
        count.in_period += 1;
        if count.in_period <= MAX_LOGGED_PER_PERIOD {
            let detail: String = sanitize_line(&error.detail).chars().take(MAX_LOGGED_CHARS).collect();
            tracing::warn!(
                "refused {} ({}, {} since the start): {detail}",
                client.0,
                error.kind.code(),
                count.total
            );
        }
    }

    pub(crate) fn to_prometheus(&self) -> String {
        const NAME: &str = "palisade_web_refused_total";
        let mut text =
            format!("# HELP {NAME} Requests and connections that were refused.\n# TYPE {NAME} counter\n");
        for kind in RequestErrorKind::ALL {
            let total = self.0.get(kind).map_or(0, |count| count.total);
            let _ = writeln!(text, "{NAME}{{reason=\"{}\"}} {total}", kind.code());
        }
        text
    }
}
