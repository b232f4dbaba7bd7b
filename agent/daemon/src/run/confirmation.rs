//! Checks an operator's confirmation that a host is off, before the engine gets it.
//!
//! A host that is cut off keeps its workloads, so confirming it would run them twice. A confirmation is therefore refused while a power
//! device reports `on`, unless the operator overrides that. The engine records the refusal or the override with the order.

use palisade_config::FencingMode;
use palisade_core::action::{OrderRequest, VerifiedStatement};
use palisade_core::status::HostState;
use palisade_proto::{HostId, Time};

use super::Agent;
use crate::api::{OperatorOrder, PowerReading};

/// How the operator can power a host off, in the present state of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PowerOffMethod<'a> {
    /// This host has a quorum, or passes the fence on to a host that has one.
    Fence,
    /// No host in reach has a quorum. `on` names the host to run the command on, if this one cannot reach the devices.
    DirectFence { on: Option<&'a str> },
    /// `palisade fence` would be refused, for this reason.
    ByHand { because: &'static str },
}

impl Agent {
    /// The operator's statement, or the reason why the confirmation of `host` is refused.
    pub(super) fn check_confirmation(
        &self,
        host: HostId,
        order: &OperatorOrder,
        now: Time,
    ) -> Result<Option<VerifiedStatement>, String> {
        // A host that hears nobody would take every other host for dead.
        if let Some(lost) = self.network_outage() {
            return Err(format!(
                "{lost}. The other hosts may still be running, so you cannot confirm here that a host is off. Repair the network first. For two hosts connected by a cable without a switch, set `direct_cable = true` under [cluster]"
            ));
        }
        // The engine refuses to confirm a host that is still heard, and no option overrides that. So its reason is the more useful one.
        if let Some(on) = order.power_check.blocking_reading()
            && self.engine.host_that_hears(host, now).is_none()
        {
            // The order may come from an agent of version 0.5.0, which cannot pass the override on.
            let status = self.engine.status(now);
            let override_on = order.caller.forwarded_by.as_ref().map(|_| status.host.as_str());
            let method = self.power_off_method(on, now);
            return Err(refusal(&on.host, &order.power_check.describe(&on.host), method, override_on));
        }
        self.verify_statement(order, now).map_err(|refusal| refusal.to_string())
    }

    fn power_off_method<'a>(&self, on: &'a PowerReading, now: Time) -> PowerOffMethod<'a> {
        if self.cluster.fencing.mode == FencingMode::Shadow {
            return PowerOffMethod::ByHand { because: "fencing is in shadow mode" };
        }
        let status = self.engine.status(now);
        if status.host_named(&on.host).is_some_and(|host| host.state == HostState::Maintenance) {
            return PowerOffMethod::ByHand { because: "it is in maintenance" };
        }
        let is_passed_on = self.cluster.host_named(&on.host).is_some_and(|host| {
            let fence =
                OrderRequest::Fence { host: host.id, reason: String::new(), ordered_by: String::new() };
            self.engine.executing_host(&fence, now).is_some()
        });
        if status.quorate || is_passed_on {
            PowerOffMethod::Fence
        } else {
            PowerOffMethod::DirectFence { on: on.read_by.as_deref() }
        }
    }
}

/// The message that refuses a confirmation. `override_on` names the host on which the override has to be given.
fn refusal(host: &str, readings: &str, method: PowerOffMethod<'_>, override_on: Option<&str>) -> String {
    let on_host = |name: Option<&str>| name.map(|name| format!(" on {name}")).unwrap_or_default();
    let advice = match method {
        PowerOffMethod::Fence => format!("To power it off, run `palisade fence {host}`"),
        PowerOffMethod::DirectFence { on } => format!(
            "To power it off, run `palisade fence {host} --direct --without-quorum`{}, and then confirm it again",
            on_host(on)
        ),
        PowerOffMethod::ByHand { because } => format!(
            "`palisade fence` cannot power it off, because {because}. Power it off yourself, and then confirm it again"
        ),
    };
    format!(
        "{host} may still be running its workloads: {readings}. {advice}. A PDU also reports `on` for a host that is shut down or unplugged. \
         If you are sure that {host} has no power, run `palisade confirm`{} with --even-if-on",
        on_host(override_on)
    )
}

#[cfg(test)]
mod tests {
    use palisade_ladder::DeviceReading;

    use super::*;
    use crate::api::PowerCheck;

    fn check(powers: &[DeviceReading], even_if_on: bool) -> PowerCheck {
        let reading = |(device, power): (&str, &DeviceReading)| PowerReading {
            host: "a".to_owned(),
            device: device.to_owned(),
            read_by: None,
            power: *power,
        };
        PowerCheck {
            readings: ["bmc", "left", "right"].into_iter().zip(powers).map(reading).collect(),
            even_if_on,
        }
    }

    #[test]
    fn one_device_that_reports_on_refuses_and_a_failed_one_does_not() {
        use DeviceReading::{Off, On, Unknown};
        for (powers, objects) in [
            (&[][..], None),
            (&[Unknown], None),
            (&[Off, Unknown, Off], None),
            (&[On], Some("bmc")),
            (&[Unknown, Off, On], Some("right")),
            (&[Off, On, On], Some("left")),
        ] {
            let plain = check(powers, false);
            assert_eq!(plain.blocking_reading().map(|on| on.device.as_str()), objects, "{powers:?}");
            assert_eq!(plain.describe_override(), None);
            let overridden = check(powers, true);
            assert_eq!(overridden.blocking_reading(), None);
            assert_eq!(overridden.describe_override().is_some(), objects.is_some(), "{powers:?}");
        }
    }

    #[test]
    fn a_refusal_names_each_reading_and_a_command_that_works() {
        let readings =
            check(&[DeviceReading::Off, DeviceReading::On, DeviceReading::Unknown], false).describe("a");
        assert_eq!(readings, "bmc reports `off`, left reports `on`, right could not be read");
        for (method, advice) in [
            (PowerOffMethod::Fence, "run `palisade fence a`."),
            (PowerOffMethod::DirectFence { on: None }, "`palisade fence a --direct --without-quorum`, and"),
            (PowerOffMethod::DirectFence { on: Some("c") }, "--without-quorum` on c, and"),
            (PowerOffMethod::ByHand { because: "fencing is in shadow mode" }, "Power it off yourself"),
        ] {
            let message = refusal("a", &readings, method, None);
            assert!(message.contains(&readings) && message.contains(advice), "{message}");
        }
        let forwarded = refusal("a", &readings, PowerOffMethod::Fence, Some("b"));
        assert!(forwarded.ends_with("run `palisade confirm` on b with --even-if-on"), "{forwarded}");
    }
}
