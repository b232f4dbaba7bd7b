//! The `guest_agent` probe, which pings the QEMU guest agent to check that the operating system of a VM is
//! alive.
//!
//! A failure of this probe restarts the VM, so only one case counts as a failure: the channel to the guest
//! agent is open, but the guest agent does not answer. A closed channel means that the VM is booting or
//! shutting down, or that the guest agent is stopped. If libvirt itself does not answer, nothing is known
//! about the VM.

use palisade_libvirt::{DomainRef, LIST_ALL_ARGS, SYSTEM_URI, VirshRefusal};

use super::libvirt::virsh_command;
use super::sampler::{Duration, ProbeContext, ProbeDriver, ProbeSample, probe};

/// The extra time that `virsh` is given. libvirt first waits up to 5 s for the guest agent to synchronise,
/// regardless of the command's timeout.
const AGENT_SYNC_ALLOWANCE: Duration = Duration::from_secs(6);

impl ProbeDriver for probe::GuestAgent {
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        let Some(name) = context.guest.as_deref().map(palisade_client::guest_identity::libvirt_name) else {
            return ProbeSample::NotMeasurable(
                "`guest_agent` can only be the `check` of a workload".to_owned(),
            );
        };
        let mut domain = DomainRef::by_plain_name(&name);
        if domain.is_none() {
            let listing = context.run_program(&virsh_command(SYSTEM_URI, &LIST_ALL_ARGS), timeout).await.ok();
            domain = listing.and_then(|(listing, _)| DomainRef::find_in_list(&listing.output, &name));
        }
        let Some(domain) = domain else {
            return ProbeSample::NotMeasurable("libvirt does not list the VM".to_owned());
        };
        let seconds = timeout.as_secs().max(1).to_string();
        let ping = ["qemu-agent-command", "--timeout", &seconds, "--cmd", r#"{"execute":"guest-ping"}"#];
        let ping = virsh_command(SYSTEM_URI, &domain.command_args(&ping));
        match context.run_program(&ping, timeout + AGENT_SYNC_ALLOWANCE).await {
            Ok((exit, took_us)) if exit.status.success() => ProbeSample::Answered { took_us },
            Ok((exit, _)) if VirshRefusal::GuestAgentSilent.is_reported_in(&exit.output) => {
                ProbeSample::Refused("the guest agent is not responding".to_owned())
            }
            Ok((exit, _)) => ProbeSample::NotMeasurable(format!(
                "{}. The VM needs the package qemu-guest-agent, and the channel org.qemu.guest_agent.0",
                palisade_libvirt::extract_errors(&exit.output)
            )),
            Err(_) => ProbeSample::NotMeasurable("libvirt is not responding".to_owned()),
        }
    }
}
