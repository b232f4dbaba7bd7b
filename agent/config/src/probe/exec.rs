//! The probe kind `exec`, which runs a program and only distinguishes success from failure.

use super::{
    CheckContext, Command, ConfigError, ProbeDefinition, ProbeFinding, ProbeSample, Setting, digest,
};

/// Runs a program. Exit status 0 means healthy, and any other status failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exec(pub Command);

impl ProbeDefinition for Exec {
    const NAME: &'static str = "exec";
    const CHECK_SETTING: Option<&'static str> = Some("command");
    const SETTINGS: &'static [Setting] =
        &[Setting::required("command", "list", "[\"/usr/bin/pg_isready\", \"-q\"]")
            .with_description("exit status 0 is healthy, any other failed")];

    fn from_raw(context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        Command::from_raw(context).map(Self)
    }

    fn grade(&self, sample: &ProbeSample) -> ProbeFinding {
        let finding = sample.grade();
        if matches!(sample, ProbeSample::Exit { code: Some(1..), .. }) {
            ProbeFinding::failed(finding.reason)
        } else {
            finding
        }
    }

    fn digest_text(&self) -> String {
        digest::format_struct("Exec", &[("command", self.0.digest_text())])
    }
}
