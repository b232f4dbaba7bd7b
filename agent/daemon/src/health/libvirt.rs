//! A hypervisor, by its own tool: a look takes no connection that another program needs.

use super::sampler::{Duration, ProbeContext, ProbeDriver, ProbeSample, probe};

impl ProbeDriver for probe::Libvirt {
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        context.sample_program(&virsh_command(&self.uri, &["list", "--name"]), timeout).await
    }
}

/// The command line of a probe that asks libvirt.
pub(super) fn virsh_command(uri: &str, words: &[&str]) -> Vec<String> {
    [&["/usr/bin/virsh"][..], &palisade_libvirt::connect_args(uri), words]
        .concat()
        .into_iter()
        .map(str::to_owned)
        .collect()
}
