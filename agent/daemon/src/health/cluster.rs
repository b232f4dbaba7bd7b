//! Probes of the cluster, which this host's engine answers.

use super::sampler::{Duration, Look, ProbeContext, ProbeSample, probe};

impl Look for probe::ClusterProbe {
    /// The engine's own word. A run loop that does not give it is the service watchdog's concern, not this probe's.
    async fn look(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        match tokio::time::timeout(timeout, context.status()).await {
            Ok(Some(status)) => ProbeSample::Cluster(status.answer_probe(*self)),
            Ok(None) | Err(_) => ProbeSample::NotMeasurable("the agent is too busy to answer".to_owned()),
        }
    }
}
