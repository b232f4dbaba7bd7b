//! Probes that check the cluster as a whole. Their results are derived from the status of this host's engine
//! (the agent's decision logic).

use super::sampler::{Duration, ProbeContext, ProbeDriver, ProbeSample, probe};

impl ProbeDriver for probe::ClusterProbe {
    /// Derives the sample from the current status. If the agent's main loop does not answer, the probe does
    /// not fail, because systemd's service watchdog already detects a stuck loop.
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        match tokio::time::timeout(timeout, context.read_status()).await {
            Ok(Some(status)) => ProbeSample::Cluster(status.answer_probe(*self)),
            Ok(None) | Err(_) => ProbeSample::NotMeasurable("the agent is too busy to answer".to_owned()),
        }
    }
}
