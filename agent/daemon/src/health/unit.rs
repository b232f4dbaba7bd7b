//! The `unit` probe, which reads the state of a systemd unit over D-Bus.

use super::sampler::{Duration, ProbeContext, ProbeDriver, ProbeSample, probe};
use crate::bus::{BusError, SystemdManager};

impl ProbeDriver for probe::Unit {
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        // The connection is put back only after a successful query, so a broken one is never reused.
        let bus = context.bus.take();
        let query = tokio::time::timeout(timeout, async {
            let bus = match bus {
                Some(bus) => bus,
                None => SystemdManager::connect().await?,
            };
            let (state, _) = bus.state(&self.unit).await?;
            Ok::<_, BusError>((bus, state))
        });
        match query.await {
            Ok(Ok((bus, state))) => {
                context.bus = Some(bus);
                ProbeSample::UnitState { state: state.to_string() }
            }
            // A failure of systemd or D-Bus says nothing about the unit, which may still be running.
            Ok(Err(error)) => ProbeSample::NotMeasurable(error.to_string()),
            Err(_) => ProbeSample::NotMeasurable(format!(
                "systemd did not respond within {} ms",
                timeout.as_millis()
            )),
        }
    }
}
