//! Processes by their names, from `/proc`.

use palisade_os::file::ReadError;
use palisade_os::host::{self, read_process_file};

use super::sampler::{Duration, ProbeContext, ProbeDriver, ProbeSample, probe};

impl ProbeDriver for probe::Process {
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        let name = self.name.clone();
        context
            .guard
            .sample(timeout, move || {
                count(&name)
                    .map_or_else(|error| ProbeSample::NotMeasurable(error.into()), ProbeSample::ProcessCount)
            })
            .await
    }
}

fn count(name: &str) -> Result<u32, ReadError> {
    let mut count = 0;
    for pid in host::process_ids()? {
        count += u32::from(
            read_process_file(pid, "comm")?.trim_end_matches('\n') == name
                && !is_zombie(&read_process_file(pid, "stat")?),
        );
    }
    Ok(count)
}

/// It has ended and is not reaped: proc(5), `stat`, the state after the name in parentheses.
fn is_zombie(stat: &str) -> bool {
    stat.rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with(['Z', 'X']))
}
