//! Queries a fence device once for `palisade check hardware`, without switching anything.
//!
//! If the device is a server's management controller (BMC), the survey also records a *transcript*: the BMC's
//! responses about its model and capabilities, without anything that identifies the machine. Transcripts from
//! real hardware go into `tests/transcripts`, where [`SurveyTranscript::replay`] tests the drivers against
//! BMCs that the developers do not own.

use std::pin::Pin;
use std::time::Duration;

use palisade_config::{Device, DeviceKind};
use palisade_ladder::{DeviceError, DeviceReading, DeviceResponse};
use serde::{Deserialize, Serialize};
use tokio::time::{self, Instant};

use crate::access::DeviceSettings as _;
use crate::{DeviceAccess, DriverContext, FenceDriver, ipmi, redfish};

/// The time limit for collecting a transcript. The logout afterwards has the same limit.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(15);

/// The result of surveying one device.
#[derive(Debug)]
pub struct DeviceSurvey {
    /// The result of checking the login and the device's identity.
    pub answer: Result<DeviceResponse, DeviceError>,
    /// The duration of that check, including the login.
    pub duration: Duration,
    /// The transcript, if the device is a BMC and the login has succeeded.
    pub transcript: Option<SurveyTranscript>,
}

/// The recorded responses of a BMC, and the driver's interpretation of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SurveyTranscript {
    /// The driver's interpretation at the time of the recording.
    #[serde(rename = "findings")]
    pub description: BmcDescription,
    /// The raw responses.
    pub answers: SurveyAnswers,
}

/// The raw responses of a BMC.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SurveyAnswers {
    /// The responses over IPMI.
    Ipmi(ipmi::IpmiAnswers),
    /// The responses over Redfish.
    Redfish(Box<redfish::RedfishAnswers>),
}

/// What a BMC reports about itself. A string is empty if the BMC does not report that value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BmcDescription {
    /// The manufacturer's name or, for IPMI, its IANA private enterprise number.
    pub maker: String,
    /// The model of the server or of the BMC.
    pub product: String,
    /// The version of the BMC's firmware.
    pub firmware: String,
    /// The protocol with its version.
    pub protocol: String,
    /// The power state of the host, or `None` if the driver cannot parse the response.
    #[serde(rename = "reads")]
    pub power_reading: Option<DeviceReading>,
    /// Warnings and hints for the administrator.
    pub notes: Vec<String>,
}

impl SurveyTranscript {
    fn from_answers(answers: SurveyAnswers) -> Self {
        let transcript = Self { description: BmcDescription::default(), answers };
        Self { description: transcript.replay(), ..transcript }
    }

    /// Interprets the recorded responses with the current version of the driver.
    #[must_use]
    pub fn replay(&self) -> BmcDescription {
        match &self.answers {
            SurveyAnswers::Ipmi(answers) => answers.describe_bmc(),
            SurveyAnswers::Redfish(answers) => answers.describe_bmc(),
        }
    }
}

/// A driver that can query a BMC's model and capabilities.
pub(crate) trait BmcSurveyor: FenceDriver {
    /// Queries the BMC, and omits the responses that have not arrived by `deadline`.
    async fn collect_answers(&mut self, deadline: Instant) -> SurveyAnswers;
}

/// Loads the secrets of `device`, and returns a future that surveys the device.
///
/// # Errors
/// Fails in the same cases as [`DeviceAccess::new`].
pub fn survey_device(
    device: &Device,
    context: &DriverContext<'_>,
) -> Result<Pin<Box<dyn Future<Output = DeviceSurvey>>>, String> {
    let timeout = Duration::from_millis(device.answer_timeout.0);
    if let DeviceKind::Ipmi(settings) = &device.kind {
        return Ok(Box::pin(survey_bmc(ipmi::IpmiDriver::new(settings.driver_config(context)?), timeout)));
    }
    if let DeviceKind::Redfish(settings) = &device.kind {
        return Ok(Box::pin(survey_bmc(
            redfish::RedfishDriver::new(settings.driver_config(context)?),
            timeout,
        )));
    }
    let access = DeviceAccess::new(device, context)?;
    Ok(Box::pin(async move {
        let started = Instant::now();
        let answer = access.check_path(timeout).await;
        DeviceSurvey { answer, duration: started.elapsed(), transcript: None }
    }))
}

async fn survey_bmc(mut bmc: impl BmcSurveyor, timeout: Duration) -> DeviceSurvey {
    let started = Instant::now();
    let answer = bmc.check_path(timeout).await;
    let duration = started.elapsed();
    // Do not continue after a failed login, because a BMC locks an account after a few attempts. Do continue
    // after a malformed response, because a transcript is most useful in that case.
    let is_logged_in = matches!(answer, Ok(_) | Err(DeviceError::MalformedResponse { .. }));
    let transcript = if is_logged_in {
        Some(SurveyTranscript::from_answers(bmc.collect_answers(Instant::now() + SURVEY_TIMEOUT).await))
    } else {
        None
    };
    drop(time::timeout(SURVEY_TIMEOUT, bmc.close(Instant::now() + SURVEY_TIMEOUT)).await);
    DeviceSurvey { answer, duration, transcript }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the test panics if the listing fails")]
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
