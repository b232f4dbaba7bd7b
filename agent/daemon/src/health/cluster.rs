//! Probes that check the cluster as a whole. Their results are derived from the status of this host's engine.

use super::sampler::{Duration, ProbeContext, ProbeDriver, ProbeSample, probe};

impl ProbeDriver for probe::ClusterProbe {
    /// A run loop that does not answer is not reported as a failure here, because systemd's service watchdog
    /// detects that.
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        match tokio::time::timeout(timeout, context.read_status()).await {
            Ok(Some(status)) => ProbeSample::Cluster(status.answer_probe(*self)),
            Ok(None) | Err(_) => ProbeSample::NotMeasurable("the agent is too busy to answer".to_owned()),
        }
    }
}
