//! Reads a device once for `palisade check hardware`, and keeps what a BMC says about itself. No order is sent.
//!
//! A transcript has only answers that name no machine. [`SurveyTranscript::replay`] reads them with the driver's own functions, so a transcript in
//! `tests/transcripts` keeps the driver right for a BMC that we do not have.

use std::pin::Pin;
use std::time::Duration;

use palisade_config::{Device as Configured, DeviceKind};
use palisade_ladder::{DeviceError, DeviceReading, DeviceResponse};
use serde::{Deserialize, Serialize};
use tokio::time::{self, Instant};

use crate::access::DeviceSettings as _;
use crate::{DeviceAccess, DriverContext, FenceDriver, ipmi, redfish};

/// For all questions after the proof, and again for the end of the session.
const QUESTIONS: Duration = Duration::from_secs(15);

/// The result of reading one device.
#[derive(Debug)]
pub struct DeviceSurvey {
    /// Its answer to a proof.
    pub answer: Result<DeviceResponse, DeviceError>,
    /// How long that took, with the login.
    pub duration: Duration,
    /// Only a BMC has one, and only after a login.
    pub transcript: Option<SurveyTranscript>,
}

/// The answers of a BMC, and what they mean.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SurveyTranscript {
    /// What the driver has made of the answers.
    #[serde(rename = "findings")]
    pub description: BmcDescription,
    /// The answers.
    pub answers: SurveyAnswers,
}

/// The answers by protocol.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SurveyAnswers {
    /// Of a device of kind `ipmi`.
    Ipmi(ipmi::IpmiAnswers),
    /// Of a device of kind `redfish`.
    Redfish(Box<redfish::RedfishAnswers>),
}

/// What a BMC says about itself. A text that it does not tell is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BmcDescription {
    /// A name, or with IPMI a private enterprise number of IANA.
    pub maker: String,
    /// The model of the server or of the BMC.
    pub product: String,
    /// The version of the BMC's firmware.
    pub firmware: String,
    /// The protocol with its version.
    pub protocol: String,
    /// The power of its host. `None`: the driver cannot read the answer.
    #[serde(rename = "reads")]
    pub power_reading: Option<DeviceReading>,
    /// What an administrator should know.
    pub notes: Vec<String>,
}

impl SurveyTranscript {
    fn of(answers: SurveyAnswers) -> Self {
        let unread = Self { description: BmcDescription::default(), answers };
        Self { description: unread.replay(), ..unread }
    }

    /// What the present driver makes of the answers.
    #[must_use]
    pub fn replay(&self) -> BmcDescription {
        match &self.answers {
            SurveyAnswers::Ipmi(answers) => answers.describe_bmc(),
            SurveyAnswers::Redfish(answers) => answers.describe_bmc(),
        }
    }
}

/// A driver that can ask its BMC about itself.
pub(crate) trait BmcSurveyor: FenceDriver {
    /// Leaves out the questions that have no answer by `deadline`.
    async fn collect_answers(&mut self, deadline: Instant) -> SurveyAnswers;
}

/// Reads the secrets of a device. The result reads the device.
///
/// # Errors
/// Those of [`DeviceAccess::new`].
pub fn survey_device(
    device: &Configured,
    around: &DriverContext<'_>,
) -> Result<Pin<Box<dyn Future<Output = DeviceSurvey>>>, String> {
    let within = Duration::from_millis(device.answer_timeout.0);
    if let DeviceKind::Ipmi(settings) = &device.kind {
        return Ok(Box::pin(of_bmc(ipmi::IpmiDriver::new(settings.driver_config(around)?), within)));
    }
    if let DeviceKind::Redfish(settings) = &device.kind {
        return Ok(Box::pin(of_bmc(redfish::RedfishDriver::new(settings.driver_config(around)?), within)));
    }
    let access = DeviceAccess::new(device, around)?;
    Ok(Box::pin(async move {
        let begun = Instant::now();
        DeviceSurvey { answer: access.check_path(within).await, duration: begun.elapsed(), transcript: None }
    }))
}

async fn of_bmc(mut bmc: impl BmcSurveyor, within: Duration) -> DeviceSurvey {
    let begun = Instant::now();
    let answer = bmc.check_path(within).await;
    let took = begun.elapsed();
    // A BMC locks an account after some wrong logins. An answer that the driver cannot read is what a transcript is for.
    let has_login = matches!(answer, Ok(_) | Err(DeviceError::MalformedResponse { .. }));
    let transcript = if has_login {
        Some(SurveyTranscript::of(bmc.collect_answers(Instant::now() + QUESTIONS).await))
    } else {
        None
    };
    drop(time::timeout(QUESTIONS, bmc.close(Instant::now() + QUESTIONS)).await);
    DeviceSurvey { answer, duration: took, transcript }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a failure fails the test")]
    fn the_drivers_understand_each_recorded_bmc() {
        let files: Vec<_> = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/transcripts"))
            .unwrap()
            .flatten()
            .collect();
        assert!(files.len() >= 2);
        for file in files {
            let transcript: SurveyTranscript =
                serde_json::from_slice(&std::fs::read(file.path()).unwrap()).unwrap();
            assert!(transcript.description.power_reading.is_some(), "{file:?}");
            assert_eq!(transcript.replay(), transcript.description, "{file:?}");
        }
    }
}
