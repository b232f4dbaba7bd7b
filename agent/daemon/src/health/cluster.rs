//! Probes of the cluster, which this host's engine answers.

use super::sampler::{Duration, ProbeContext, ProbeDriver, ProbeSample, probe};

impl ProbeDriver for probe::ClusterProbe {
    /// The engine's own word. A run loop that does not give it is the service watchdog's concern, not this probe's.
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        match tokio::time::timeout(timeout, context.read_status()).await {
            Ok(Some(status)) => ProbeSample::Cluster(status.answer_probe(*self)),
            Ok(None) | Err(_) => ProbeSample::NotMeasurable("the agent is too busy to answer".to_owned()),
        }
    }
}
