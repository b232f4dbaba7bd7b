//! Whether a host can be taken away now, for a reboot or for work on it: the forecast in the form of `status --before-reboot`.

use serde::{Deserialize, Serialize};

use crate::status::Forecast;

/// The answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebootVerdict {
    /// Which host.
    pub host: String,
    /// What speaks against it, a sentence each. Empty: it is safe.
    #[serde(rename = "against")]
    pub objections: Vec<String>,
    /// What an operator should know all the same.
    pub notes: Vec<String>,
}

impl RebootVerdict {
    /// Of the forecast that `host` leaves, or of the reason why there is none.
    #[must_use]
    pub fn from_forecast(host: &str, prediction: Result<Forecast, String>) -> Self {
        let (against, notes) = match prediction {
            Ok(prediction) => (prediction.objections(), prediction.notes()),
            Err(why) => (vec![why], Vec::new()),
        };
        Self { host: host.to_owned(), objections: against, notes }
    }
}
