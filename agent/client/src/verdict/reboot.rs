//! Whether a host can be taken away now, for a reboot or for work on it: the forecast in the form of `status --before-reboot`.

use serde::{Deserialize, Serialize};

use crate::status::Forecast;

/// The answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reboot {
    /// Which host.
    pub host: String,
    /// What speaks against it, a sentence each. Empty: it is safe.
    pub against: Vec<String>,
    /// What an operator should know all the same.
    pub notes: Vec<String>,
}

impl Reboot {
    /// Of the forecast that `host` leaves, or of the reason why there is none.
    #[must_use]
    pub fn of(host: &str, prediction: Result<Forecast, String>) -> Self {
        let (against, notes) = match prediction {
            Ok(prediction) => (prediction.objections(), prediction.notes()),
            Err(why) => (vec![why], Vec::new()),
        };
        Self { host: host.to_owned(), against, notes }
    }
}
