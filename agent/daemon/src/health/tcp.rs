//! The `tcp` probe, which checks that an address accepts TCP connections.

use super::sampler::{Duration, Instant, ProbeContext, ProbeDriver, ProbeSample, micros, probe};

impl ProbeDriver for probe::Tcp {
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        let address = self.address;
        let started_at = Instant::now();
        match tokio::time::timeout(timeout, context.connect(address)).await {
            Ok(Ok(_)) => ProbeSample::Answered { took_us: micros(started_at.elapsed()) },
            Ok(Err(error)) => ProbeSample::Refused(format!("{address}: {error}")),
            Err(_) => ProbeSample::Refused(format!("{address}: no answer within {} ms", timeout.as_millis())),
        }
    }
}
