//! `exec`: a program succeeds.

use super::{
    CheckContext, Command, ConfigError, ProbeDefinition, ProbeFinding, ProbeSample, Setting, digest,
};

/// A program ends with status 0. Any other status is a failure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exec(pub Command);

impl ProbeDefinition for Exec {
    const NAME: &'static str = "exec";
    const CHECK_SETTING: Option<&'static str> = Some("command");
    const SETTINGS: &'static [Setting] =
        &[Setting::required("command", "list", "[\"/usr/bin/pg_isready\", \"-q\"]")
            .with_description("the program to run: exit status 0 is healthy, and any other failed")];

    fn from_raw(at: &CheckContext<'_>) -> Result<Self, ConfigError> {
        Command::from_raw(at).map(Self)
    }

    fn grade(&self, sample: &ProbeSample) -> ProbeFinding {
        let found = sample.grade();
        if matches!(sample, ProbeSample::Exit { code: Some(1..), .. }) {
            ProbeFinding::failed(found.reason)
        } else {
            found
        }
    }

    fn digest_text(&self) -> String {
        digest::format_struct("Exec", &[("command", self.0.digest_text())])
    }
}
