//! The `process` probe, which counts the running processes with a given name in `/proc`.

use palisade_os::file::ReadError;
use palisade_os::host::{self, read_process_file};

use super::sampler::{Duration, ProbeContext, ProbeDriver, ProbeSample, probe};

impl ProbeDriver for probe::Process {
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        let name = self.name.clone();
        let count_processes = move || match count_running(&name) {
            Ok(count) => ProbeSample::ProcessCount(count),
            Err(error) => ProbeSample::NotMeasurable(error.into()),
        };
        context.guard.sample(timeout, count_processes).await
    }
}

fn count_running(name: &str) -> Result<u32, ReadError> {
    let mut count = 0;
    for pid in host::process_ids()? {
        let has_name = read_process_file(pid, "comm")?.trim_end_matches('\n') == name;
        if has_name && !is_zombie(&read_process_file(pid, "stat")?) {
            count += 1;
        }
    }
    Ok(count)
}

/// Whether `/proc/PID/stat` shows a process that has exited. The state follows the name, which is in
/// parentheses (see proc(5)).
fn is_zombie(stat: &str) -> bool {
    stat.rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with(['Z', 'X']))
}
