//! Requests that are refused: why, with which status, and how they are counted and logged.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use palisade_client::sanitize_line;

use crate::server::ClientAddress;

/// Refusals of one kind that are logged in one [`LOG_PERIOD`]. A stranger must not fill the disk. All are counted.
const LOGGED_MAX: u64 = 10;
const LOG_PERIOD: Duration = Duration::from_secs(60);
/// The most characters of a refusal that are logged. Its text may quote the request.
const LOGGED_CHARS: usize = 300;

macro_rules! reasons {
    ($( $reason:ident $code:literal $status:ident, )+) => {
        /// The kind of a refusal.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum RequestErrorKind {
            $( $reason, )+
        }

        impl RequestErrorKind {
            const ALL: &[Self] = &[$( Self::$reason, )+];

            /// Its name in problem details and in metrics.
            pub(crate) fn code(self) -> &'static str {
                match self { $( Self::$reason => $code, )+ }
            }

            pub(crate) fn status(self) -> StatusCode {
                match self { $( Self::$reason => StatusCode::$status, )+ }
            }
        }
    };
}

reasons! {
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

/// A request that is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RequestError {
    pub(crate) kind: RequestErrorKind,
    /// What is wrong, and the way out.
    pub(crate) detail: String,
}

/// The gate gives the response its body, as a page or as problem details.
impl IntoResponse for RequestError {
    fn into_response(self) -> Response {
        let mut response = self.kind.status().into_response();
        response.extensions_mut().insert(self);
        response
    }
}

/// All refusals since the start.
#[derive(Default)]
pub(crate) struct RequestErrorCounts(BTreeMap<RequestErrorKind, Count>);

struct Count {
    total: u64,
    period_began: Instant,
    in_period: u64,
}

impl RequestErrorCounts {
    pub(crate) fn record(&mut self, client: ClientAddress, refusal: &RequestError) {
        let now = Instant::now();
        let count = self.0.entry(refusal.kind).or_insert(Count { total: 0, period_began: now, in_period: 0 });
        if now.duration_since(count.period_began) >= LOG_PERIOD {
            (count.period_began, count.in_period) = (now, 0);
        }
        count.total += 1;
        count.in_period += 1;
        if count.in_period <= LOGGED_MAX {
            let detail: String = sanitize_line(&refusal.detail).chars().take(LOGGED_CHARS).collect();
            let (code, total) = (refusal.kind.code(), count.total);
            tracing::warn!("refused {} ({code}, {total} since the start): {detail}", client.0);
        }
    }

    pub(crate) fn to_prometheus(&self) -> String {
        const NAME: &str = "palisade_web_refused_total";
        let mut text =
            format!("# HELP {NAME} Requests and connections that were refused.\n# TYPE {NAME} counter\n");
        for reason in RequestErrorKind::ALL {
            let total = self.0.get(reason).map_or(0, |count| count.total);
            let _ = writeln!(text, "{NAME}{{reason=\"{}\"}} {total}", reason.code());
        }
        text
    }
}
