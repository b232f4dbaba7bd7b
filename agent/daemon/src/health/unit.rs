//! The state of a systemd unit, by D-Bus.

use super::sampler::{Duration, ProbeContext, ProbeDriver, ProbeSample, probe};
use crate::bus::{BusError, SystemdManager};

impl ProbeDriver for probe::Unit {
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        // One that has failed is not used again.
        let bus = context.bus.take();
        let looked = tokio::time::timeout(timeout, async {
            let bus = match bus {
                Some(bus) => bus,
                None => SystemdManager::connect().await?,
            };
            let (state, _) = bus.state(&self.unit).await?;
            Ok::<_, BusError>((bus, state))
        });
        match looked.await {
            Ok(Ok((bus, state))) => {
                context.bus = Some(bus);
                ProbeSample::UnitState { state: state.to_string() }
            }
            // The unit may well run: it is systemd, or the bus, that does not say.
            Ok(Err(error)) => ProbeSample::NotMeasurable(error.to_string()),
            Err(_) => ProbeSample::NotMeasurable(format!(
                "systemd has not answered within {} ms",
                timeout.as_millis()
            )),
        }
    }
}
