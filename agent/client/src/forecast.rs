//! Asks the agent's forecast: what happens if hosts go? The agent asks the other members, and its engine answers.

use std::path::Path;

use crate::routes::{self, AgentError};
use crate::status::{DepartureKind, Forecast};

/// The HTTP status with which an agent of version 0.3 rejects the question.
const BAD_QUERY: u16 = 400;

/// The hosts that go.
#[derive(Clone, Copy, Debug)]
pub enum HostsToLose<'a> {
    /// The host of this name.
    Host(&'a str),
    /// All hosts of the site of this name.
    Site(&'a str),
}

/// What happens if these hosts go now.
///
/// # Errors
/// Why there is no forecast, as a sentence. That is never a "yes".
pub fn request_forecast(
    socket: &Path,
    going: HostsToLose<'_>,
    departure: DepartureKind,
) -> Result<Forecast, String> {
    routes::forecast(going, departure).send(socket).map_err(|error| {
        if error.is_unknown_route() || matches!(error, AgentError::Refused { status: BAD_QUERY, .. }) {
            return "the agent on this host is of an earlier release, and gives no forecast. Run `systemctl restart palisade`".to_owned();
        }
        error.to_string()
    })
}
