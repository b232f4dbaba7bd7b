//! Asks the agent for a forecast: what would happen if a host or a whole site went away now?
//!
//! The agent collects the state of the other members, and computes the answer.

use std::path::Path;

use crate::routes::{self, AgentError};
use crate::status::{DepartureKind, Forecast};

/// The HTTP status with which an agent of version 0.3 rejects the request.
const BAD_REQUEST_STATUS: u16 = 400;

/// The hosts whose loss is to be forecast.
#[derive(Clone, Copy, Debug)]
pub enum HostsToLose<'a> {
    /// The host with this name.
    Host(&'a str),
    /// All hosts of the site with this name.
    Site(&'a str),
}

/// Requests a forecast of what would happen if `hosts` went away now.
///
/// # Errors
/// Returns a sentence that explains why there is no forecast. The caller must not take that to mean that the
/// loss is safe.
pub fn request_forecast(
    socket: &Path,
    hosts: HostsToLose<'_>,
    departure: DepartureKind,
) -> Result<Forecast, String> {
    routes::forecast(hosts, departure).send(socket).map_err(|error| {
        if error.is_unknown_route() || matches!(error, AgentError::Refused { status: BAD_REQUEST_STATUS, .. }) {
            return "the agent on this host is from an earlier release, and cannot make a forecast. Run `systemctl restart palisade`".to_owned();
        }
        error.to_string()
    })
}
