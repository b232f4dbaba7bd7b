//! Whether the system in a guest still runs, by the QEMU guest agent.
//!
//! A system that hangs keeps the agent's channel open, and does not answer. A closed channel means a boot, a shutdown or a stopped service,
//! and a silent libvirt says nothing about the guest. Neither counts as a failure, because a failure restarts the guest.

use palisade_libvirt::{DomainRef, LIST_ALL_ARGS, SYSTEM_URI};

use super::libvirt::virsh_command;
use super::sampler::{Duration, ProbeContext, ProbeDriver, ProbeSample, probe};

/// libvirt first waits up to 5 s for the guest agent to synchronise, whatever the time-out of the command is.
const LIBVIRT_NEEDS: Duration = Duration::from_secs(6);
/// libvirt's messages if the channel is open and the agent is silent (`qemuAgentSend`, `qemuDomainAgentAvailable`).
const SILENT: [&str; 2] = ["Guest agent not available for now", "Guest agent didn't respond"];

impl ProbeDriver for probe::GuestAgent {
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        let Some(name) = context.guest.as_deref().map(palisade_client::guest_identity::libvirt_name) else {
            return ProbeSample::NotMeasurable(
                "`guest_agent` can only be the `check` of a workload".to_owned(),
            );
        };
        let mut domain = DomainRef::by_plain_name(&name);
        if domain.is_none() {
            let all = context.run_program(&virsh_command(SYSTEM_URI, &LIST_ALL_ARGS), timeout).await.ok();
            domain = all.and_then(|(all, _)| DomainRef::find_in_list(&all.output, &name));
        }
        let Some(domain) = domain else {
            return ProbeSample::NotMeasurable("libvirt does not list the guest".to_owned());
        };
        let seconds = timeout.as_secs().max(1).to_string();
        let ping = ["qemu-agent-command", "--timeout", &seconds, "--cmd", r#"{"execute":"guest-ping"}"#];
        let ping = virsh_command(SYSTEM_URI, &domain.command_args(&ping));
        match context.run_program(&ping, timeout + LIBVIRT_NEEDS).await {
            Ok((ended, took_us)) if ended.status.success() => ProbeSample::Answered { took_us },
            Ok((ended, _)) if SILENT.iter().any(|words| ended.output.contains(words)) => {
                ProbeSample::Refused("the guest agent does not answer".to_owned())
            }
            Ok((ended, _)) => ProbeSample::NotMeasurable(format!(
                "{}. The guest needs the package qemu-guest-agent, and the channel org.qemu.guest_agent.0",
                palisade_libvirt::extract_errors(&ended.output)
            )),
            Err(_) => ProbeSample::NotMeasurable("libvirt does not answer".to_owned()),
        }
    }
}
