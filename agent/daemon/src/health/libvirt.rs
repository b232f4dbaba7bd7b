//! A hypervisor, by its own tool: a look takes no connection that another program needs.

use super::sampler::{Duration, Look, ProbeContext, ProbeSample, probe};

impl Look for probe::Libvirt {
    async fn look(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        context.program(&virsh(&self.uri, &["list", "--name"]), timeout).await
    }
}

/// The command line of a probe that asks libvirt.
pub(super) fn virsh(uri: &str, words: &[&str]) -> Vec<String> {
    [&["/usr/bin/virsh"][..], &palisade_libvirt::connect_args(uri), words]
        .concat()
        .into_iter()
        .map(str::to_owned)
        .collect()
}
