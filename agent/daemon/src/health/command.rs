//! The `command` and `exec` probes, which run a program that the operator has configured.

use super::sampler::{Duration, ProbeContext, ProbeDriver, ProbeSample, probe};

impl ProbeDriver for probe::Command {
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        context.sample_program(&self.command, timeout).await
    }
}

impl ProbeDriver for probe::Exec {
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        self.0.sample(context, timeout).await
    }
}
