//! The result of `palisade status --before-reboot`: whether a host can safely be taken out of service now.

use serde::{Deserialize, Serialize};

use crate::status::Forecast;

/// Whether it is safe to reboot a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebootVerdict {
    /// The name of the host.
    pub host: String,
    /// One sentence for each reason against the reboot. The reboot is safe if there are none.
    #[serde(rename = "against")]
    pub objections: Vec<String>,
    /// Other things that the operator should know.
    pub notes: Vec<String>,
}

impl RebootVerdict {
    /// Creates the verdict from the forecast for the departure of `host`. If there is no forecast, the reason
    /// for that is an objection.
    #[must_use]
    pub fn from_forecast(host: &str, forecast: Result<Forecast, String>) -> Self {
        let (objections, notes) = match forecast {
            Ok(forecast) => (forecast.objections(), forecast.notes()),
            Err(reason) => (vec![reason], Vec::new()),
        };
        Self { host: host.to_owned(), objections, notes }
    }
}
