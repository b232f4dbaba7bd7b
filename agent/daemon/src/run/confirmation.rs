//! Checks an operator's confirmation that a host is off (`palisade confirm`).
//!
//! A confirmation makes the cluster start the host's workloads elsewhere. If the host is merely cut off from
//! the network, they would then run twice. So a confirmation is refused while a power device, such as a BMC,
//! reports `on`, unless the operator overrides that. The result is passed to the *engine*, the agent's
//! decision logic, which records the refusal or the override.

use std::time::SystemTime;

use palisade_client::host_off_statement::{
    HostOffStatement, STATEMENT_NAMESPACE, StatementError, UNKNOWN_INCARNATION, verify_signer,
};
use palisade_client::order::UnresolvedOrder;
use palisade_config::FencingMode;
use palisade_core::action::{OrderRequest, VerifiedStatement};
use palisade_core::status::HostState;
use palisade_proto::{HostId, Time};

use super::Agent;
use crate::api::{OperatorOrder, PowerReading, UnverifiedStatement};

/// How the operator can power a host off, in the present state of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PowerOffMethod<'a> {
    /// With `palisade fence`, because this host has a quorum, or can forward the command to a host that has
    /// one.
    Fence,
    /// With `palisade fence --direct`, because no reachable host has a quorum. `run_on` names the host on
    /// which to run the command, if this one cannot reach the devices.
    DirectFence { run_on: Option<&'a str> },
    /// By hand, because `palisade fence` would be refused for the given reason.
    ByHand { reason: &'static str },
}

impl Agent {
    /// Checks the command `order`, which confirms that `host` is off. Returns the operator's written
    /// statement after verifying it, if one is attached, or the reason for refusing the confirmation.
    pub(super) fn check_confirmation(
        &self,
        host: HostId,
        order: &OperatorOrder,
        now: Time,
    ) -> Result<Option<VerifiedStatement>, String> {
        // Without a network, all other hosts look dead from here.
        if let Some(outage) = self.network_outage() {
            return Err(format!(
                "{outage}. The other hosts may still be running, so you cannot confirm here that a host is off. Repair the network first. For two hosts connected by a cable without a switch, set `direct_cable = true` under [cluster]"
            ));
        }
        // Skip the power check if any member still receives heartbeats from the host. The engine then refuses
        // the confirmation even with `--even-if-on`, so suggesting that option would be misleading.
        if let Some(reading) = order.power_check.blocking_reading()
            && self.engine.host_that_hears(host, now).is_none()
        {
            // If another agent has forwarded the command, tell the operator to run it with `--even-if-on` on
            // this host. Agents of version 0.5.0 do not forward that option.
            let status = self.engine.status(now);
            let override_host = order.caller.forwarded_by.as_ref().map(|_| status.host.as_str());
            let method = self.power_off_method(reading, now);
            return Err(refusal_message(
                &reading.host,
                &order.power_check.describe(&reading.host),
                method,
                override_host,
            ));
        }
        self.verify_statement(order, now).map_err(|error| error.to_string())
    }

    /// Checks that the order's written statement matches this cluster, host and reason, and finds out which
    /// of the configured operators has signed it.
    fn verify_statement(
        &self,
        order: &OperatorOrder,
        now: Time,
    ) -> Result<Option<VerifiedStatement>, StatementError> {
        let Some(UnverifiedStatement { text, signature }) = &order.statement else { return Ok(None) };
        let status = self.engine.status(now);
        let UnresolvedOrder { subject: host_name, reason, .. } = &order.action;
        let host = status.hosts.iter().find(|host| host.name == *host_name);
        let incarnation = host.and_then(|host| host.incarnation.as_deref()).unwrap_or(UNKNOWN_INCARNATION);
        let statement = HostOffStatement::parse(text)?;
        statement.check_matches([&self.cluster.name, host_name, incarnation, reason], SystemTime::now())?;

        let operators = &self.cluster.operators;
        let signature = signature.as_deref().unwrap_or_default();
        // If no operators are configured, a signature cannot be verified, but it is still recorded.
        let mut signer = None;
        if !signature.is_empty() && !operators.is_empty() {
            signer = Some(verify_signer(STATEMENT_NAMESPACE, operators, text, signature)?.name.clone());
        }
        Ok(Some(VerifiedStatement {
            text: format!("{text}{signature}"),
            evidence: statement.evidence,
            signer,
        }))
    }

    fn power_off_method<'a>(&self, reading: &'a PowerReading, now: Time) -> PowerOffMethod<'a> {
        if self.cluster.fencing.mode == FencingMode::Shadow {
            return PowerOffMethod::ByHand { reason: "fencing is in shadow mode" };
        }
        let status = self.engine.status(now);
        if status.host_named(&reading.host).is_some_and(|host| host.state == HostState::Maintenance) {
            return PowerOffMethod::ByHand { reason: "it is in maintenance" };
        }
        let can_be_forwarded = self.cluster.host_named(&reading.host).is_some_and(|host| {
            let fence =
                OrderRequest::Fence { host: host.id, reason: String::new(), ordered_by: String::new() };
            self.engine.executing_host(&fence, now).is_some()
        });
        if status.quorate || can_be_forwarded {
            PowerOffMethod::Fence
        } else {
            PowerOffMethod::DirectFence { run_on: reading.read_by.as_deref() }
        }
    }
}

/// Builds the message that refuses a confirmation. If `override_host` is set, the message tells the operator
/// to use `--even-if-on` on that host.
fn refusal_message(
    host: &str,
    readings: &str,
    method: PowerOffMethod<'_>,
    override_host: Option<&str>,
) -> String {
    let on_host = |name: Option<&str>| name.map(|name| format!(" on {name}")).unwrap_or_default();
    let advice = match method {
        PowerOffMethod::Fence => format!("To power it off, run `palisade fence {host}`"),
        PowerOffMethod::DirectFence { run_on } => format!(
            "To power it off, run `palisade fence {host} --direct --without-quorum`{}, and then confirm it again",
            on_host(run_on)
        ),
        PowerOffMethod::ByHand { reason } => format!(
            "`palisade fence` cannot power it off, because {reason}. Power it off yourself, and then confirm it again"
        ),
    };
    format!(
        "{host} may still be running its workloads: {readings}. {advice}. A PDU also reports `on` for a host that is shut down or unplugged. \
         If you are sure that {host} has no power, run `palisade confirm`{} with --even-if-on",
        on_host(override_host)
    )
}

#[cfg(test)]
mod tests {
    use palisade_ladder::DeviceReading;

    use super::*;
    use crate::api::PowerCheck;

    fn power_check(power_states: &[DeviceReading], even_if_on: bool) -> PowerCheck {
        let reading = |(device, power): (&str, &DeviceReading)| PowerReading {
            host: "a".to_owned(),
            device: device.to_owned(),
            read_by: None,
            power: *power,
        };
        PowerCheck {
            readings: ["bmc", "left", "right"].into_iter().zip(power_states).map(reading).collect(),
            even_if_on,
        }
    }

    #[test]
    fn only_a_reading_of_on_blocks_the_confirmation() {
        use DeviceReading::{Off, On, Unknown};
        for (power_states, blocking_device) in [
            (&[][..], None),
            (&[Unknown], None),
            (&[Off, Unknown, Off], None),
            (&[On], Some("bmc")),
            (&[Unknown, Off, On], Some("right")),
            (&[Off, On, On], Some("left")),
        ] {
            let without_override = power_check(power_states, false);
            assert_eq!(
                without_override.blocking_reading().map(|reading| reading.device.as_str()),
                blocking_device,
                "{power_states:?}"
            );
            assert_eq!(without_override.describe_override(), None);
            let overridden = power_check(power_states, true);
            assert_eq!(overridden.blocking_reading(), None);
            assert_eq!(
                overridden.describe_override().is_some(),
                blocking_device.is_some(),
                "{power_states:?}"
            );
        }
    }

    #[test]
    fn a_refusal_lists_the_readings_and_explains_how_to_power_the_host_off() {
        let readings = power_check(&[DeviceReading::Off, DeviceReading::On, DeviceReading::Unknown], false)
            .describe("a");
        assert_eq!(readings, "bmc reports `off`, left reports `on`, right could not be read");
        for (method, advice) in [
            (PowerOffMethod::Fence, "run `palisade fence a`."),
            (
                PowerOffMethod::DirectFence { run_on: None },
                "`palisade fence a --direct --without-quorum`, and",
            ),
            (PowerOffMethod::DirectFence { run_on: Some("c") }, "--without-quorum` on c, and"),
            (PowerOffMethod::ByHand { reason: "fencing is in shadow mode" }, "Power it off yourself"),
        ] {
            let message = refusal_message("a", &readings, method, None);
            assert!(message.contains(&readings) && message.contains(advice), "{message}");
        }
        let forwarded = refusal_message("a", &readings, PowerOffMethod::Fence, Some("b"));
        assert!(forwarded.ends_with("run `palisade confirm` on b with --even-if-on"), "{forwarded}");
    }
}
