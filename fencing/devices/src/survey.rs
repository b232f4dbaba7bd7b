//! Reads a device once for `palisade check hardware`, and keeps what a BMC says about itself. No order is sent.
//!
//! A transcript has only answers that name no machine. [`Transcript::replay`] reads them with the driver's own functions, so a transcript in
//! `tests/transcripts` keeps the driver right for a BMC that we do not have.

use std::pin::Pin;
use std::time::Duration;

use palisade_config::{Device as Configured, DeviceKind};
use palisade_ladder::{DeviceError, DeviceReading, DeviceResponse};
use serde::{Deserialize, Serialize};
use tokio::time::{self, Instant};

use crate::access::Connect as _;
use crate::{Access, Device, Surroundings, ipmi, redfish};

/// For all questions after the proof, and again for the end of the session.
const QUESTIONS: Duration = Duration::from_secs(15);

/// The result of reading one device.
#[derive(Debug)]
pub struct Survey {
    /// Its answer to a proof.
    pub answer: Result<DeviceResponse, DeviceError>,
    /// How long that took, with the login.
    pub took: Duration,
    /// Only a BMC has one, and only after a login.
    pub transcript: Option<Transcript>,
}

/// The answers of a BMC, and what they mean.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transcript {
    /// What the driver has made of the answers.
    pub findings: Findings,
    /// The answers.
    pub answers: Answers,
}

/// The answers by protocol.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answers {
    /// Of a device of kind `ipmi`.
    Ipmi(ipmi::Answers),
    /// Of a device of kind `redfish`.
    Redfish(Box<redfish::Answers>),
}

/// What a BMC says about itself. A text that it does not tell is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Findings {
    /// A name, or with IPMI a private enterprise number of IANA.
    pub maker: String,
    /// The model of the server or of the BMC.
    pub product: String,
    /// The version of the BMC's firmware.
    pub firmware: String,
    /// The protocol with its version.
    pub protocol: String,
    /// The power of its host. `None`: the driver cannot read the answer.
    pub reads: Option<DeviceReading>,
    /// What an administrator should know.
    pub notes: Vec<String>,
}

impl Transcript {
    fn of(answers: Answers) -> Self {
        let unread = Self { findings: Findings::default(), answers };
        Self { findings: unread.replay(), ..unread }
    }

    /// What the present driver makes of the answers.
    #[must_use]
    pub fn replay(&self) -> Findings {
        match &self.answers {
            Answers::Ipmi(answers) => answers.findings(),
            Answers::Redfish(answers) => answers.findings(),
        }
    }
}

/// A driver that can ask its BMC about itself.
pub(crate) trait Describes: Device {
    /// Leaves out the questions that have no answer by `deadline`.
    async fn answers(&mut self, deadline: Instant) -> Answers;
}

/// Reads the secrets of a device. The result reads the device.
///
/// # Errors
/// Those of [`Access::to`].
pub fn survey(
    device: &Configured,
    around: &Surroundings<'_>,
) -> Result<Pin<Box<dyn Future<Output = Survey>>>, String> {
    let within = Duration::from_millis(device.answer_timeout.0);
    if let DeviceKind::Ipmi(settings) = &device.kind {
        return Ok(Box::pin(of_bmc(ipmi::Ipmi::new(settings.config(around)?), within)));
    }
    if let DeviceKind::Redfish(settings) = &device.kind {
        return Ok(Box::pin(of_bmc(redfish::Redfish::new(settings.config(around)?), within)));
    }
    let access = Access::to(device, around)?;
    Ok(Box::pin(async move {
        let begun = Instant::now();
        Survey { answer: access.prove(within).await, took: begun.elapsed(), transcript: None }
    }))
}

async fn of_bmc(mut bmc: impl Describes, within: Duration) -> Survey {
    let begun = Instant::now();
    let answer = bmc.prove_within(within).await;
    let took = begun.elapsed();
    // A BMC locks an account after some wrong logins. An answer that the driver cannot read is what a transcript is for.
    let has_login = matches!(answer, Ok(_) | Err(DeviceError::MalformedResponse { .. }));
    let transcript =
        if has_login { Some(Transcript::of(bmc.answers(Instant::now() + QUESTIONS).await)) } else { None };
    drop(time::timeout(QUESTIONS, bmc.close(Instant::now() + QUESTIONS)).await);
    Survey { answer, took, transcript }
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
            let transcript: Transcript =
                serde_json::from_slice(&std::fs::read(file.path()).unwrap()).unwrap();
            assert!(transcript.findings.reads.is_some(), "{file:?}");
            assert_eq!(transcript.replay(), transcript.findings, "{file:?}");
        }
    }
}
