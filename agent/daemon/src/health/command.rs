//! A program of the operator's.

use super::sampler::{Duration, Look, ProbeContext, ProbeSample, probe};

impl Look for probe::Command {
    async fn look(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        context.program(&self.command, timeout).await
    }
}

impl Look for probe::Exec {
    async fn look(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        self.0.look(context, timeout).await
    }
}
