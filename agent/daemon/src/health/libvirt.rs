//! The `libvirt` probe, which checks that the hypervisor responds.
//!
//! The probe runs `virsh` in a separate process, so a hanging probe cannot block a libvirt connection that
//! other code needs.

use super::sampler::{Duration, ProbeContext, ProbeDriver, ProbeSample, probe};

impl ProbeDriver for probe::Libvirt {
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        context.sample_program(&virsh_command(&self.uri, &["list", "--name"]), timeout).await
    }
}

/// Builds the command line that runs `virsh` with `arguments` against the hypervisor at `uri`.
pub(super) fn virsh_command(uri: &str, arguments: &[&str]) -> Vec<String> {
    [&["/usr/bin/virsh"][..], &palisade_libvirt::connect_args(uri), arguments]
        .concat()
        .into_iter()
        .map(str::to_owned)
        .collect()
}
