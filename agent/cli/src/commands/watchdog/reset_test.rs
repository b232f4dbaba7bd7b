//! Lets the watchdog of one other host reset it. A member is emptied before, and is a member again afterwards, also after a failed test.

use std::path::Path;
use std::time::Duration;

use palisade_client::AGENT_SOCKET;
use palisade_client::forecast::{HostsToLose, request_forecast};
use palisade_client::status::DepartureKind;
use palisade_client::verdict::RebootVerdict;
use palisade_config::OrderKind;
use palisade_os::systemd::systemctl_argv;
use palisade_os::wait::{PollResult, WaitError, until};

use crate::command::{CommandError, print};
use crate::host_watchdog::{WatchdogFacts, WatchdogTestResult};
use crate::hosts::{HostConnections, TargetHost};
use crate::order_effect::{OrderEffect, WaitOptions};
use crate::{agent_socket, orders, remote_tasks};

const REASON: &str = "test of the watchdog";
/// A server may test its memory for many minutes.
const BOOT_LIMIT: Duration = Duration::from_secs(1200);
/// The replicas of the previous host have to catch up.
const SAFE_LIMIT: Duration = Duration::from_secs(300);
const LOOK_EVERY: Duration = Duration::from_secs(2);

pub(super) struct WatchdogResetTest<'a> {
    pub(super) hosts: &'a HostConnections,
    pub(super) host: &'a TargetHost,
    pub(super) facts_before: &'a WatchdogFacts,
    /// With the `[watchdog]` to test.
    pub(super) configuration: &'a str,
}

impl WatchdogResetTest<'_> {
    pub(super) fn run_on_member(&self) -> Result<(), CommandError> {
        let name = self.host.name.as_str();
        self.await_safe()?;
        let was_drained =
            agent_socket::status(Path::new(AGENT_SOCKET))?.host_named(name).is_some_and(|host| host.drained);
        let order =
            |verb| if was_drained { Ok(()) } else { orders::give(verb, name, REASON, true).map(drop) };
        order(OrderKind::Drain)?;
        let tested = WaitOptions::default()
            .wait_for(OrderEffect::Drained(name))
            .and_then(|_| self.agent("stop"))
            .and_then(|()| self.run_on_host_without_agent());
        let returned = self
            .agent("start")
            .and_then(|()| WaitOptions::default().wait_for(OrderEffect::Member(name)))
            .and_then(|_| order(OrderKind::Undrain));
        let is_left_drained = returned.is_err() && !was_drained;
        tested.and(returned).map_err(|failure| {
            failure.with_hint_if(
                is_left_drained,
                &format!("When {name} is back, run `palisade host undrain {name}`"),
            )
        })
    }

    /// For a host whose agent does not run.
    pub(super) fn run_on_host_without_agent(&self) -> Result<(), CommandError> {
        self.is_idle()?;
        print(&format!("{}: waiting for the reset and the boot\n", self.host.name));
        // A reset ends the connection, so only the record on the host tells the result.
        let ended = self.hosts.ask(self.host, &remote_tasks::test_watchdog(self.configuration));
        let read = || match self.hosts.ask(self.host, &remote_tasks::watchdog_facts(self.configuration)) {
            Ok(facts) => PollResult::Done(facts),
            Err(failure) => PollResult::Pending(failure.message),
        };
        let after = until(BOOT_LIMIT, LOOK_EVERY, read).map_err(
            |(WaitError::Failed(why) | WaitError::TimedOut(why))| {
                self.failed(&format!("the host has not returned. Look at its console ({why})"))
            },
        )?;
        if after.boot_id == self.facts_before.boot_id {
            ended?;
        }
        match (after.last_test, after.kernel_obstacle) {
            (WatchdogTestResult::HostWasReset { .. }, None) => Ok(()),
            (WatchdogTestResult::HostWasReset { .. }, Some(why)) => Err(self.failed(&why)),
            (WatchdogTestResult::NotTested | WatchdogTestResult::Failed, _) => {
                Err(self.failed("the test has not passed. `palisade check watchdog` on that host shows why"))
            }
        }
    }

    /// A reset would crash a workload that no agent has moved away, and a VM that is not protected.
    fn is_idle(&self) -> Result<(), CommandError> {
        let mut running = self.hosts.ask(self.host, &remote_tasks::running_workloads())?;
        running.extend(self.hosts.ask(self.host, &remote_tasks::running_guests())?);
        match running.first() {
            None => Ok(()),
            Some(name) => Err(self.failed(&format!("{name} still runs there, and the reset would crash it. Stop it, then run the same command again"))),
        }
    }

    fn await_safe(&self) -> Result<(), CommandError> {
        let name = &self.host.name;
        let mut is_shown = false;
        let read = || {
            let against = RebootVerdict::from_forecast(
                name,
                request_forecast(Path::new(AGENT_SOCKET), HostsToLose::Host(name), DepartureKind::Leave),
            )
            .objections
            .join("; ");
            if against.is_empty() {
                return PollResult::Done(());
            }
            if !std::mem::replace(&mut is_shown, true) {
                print(&format!("{name}: waiting until the cluster can do without it: {against}\n"));
            }
            PollResult::Pending(against)
        };
        until(SAFE_LIMIT, LOOK_EVERY, read).map_err(|(WaitError::Failed(why) | WaitError::TimedOut(why))| {
            self.failed(&format!("the host was not reset: {why}"))
        })
    }

    fn agent(&self, verb: &str) -> Result<(), CommandError> {
        self.hosts
            .run(self.host, &systemctl_argv(&[verb, "palisade"]), b"")
            .map(drop)
            .map_err(|why| self.failed(&why))
    }

    fn failed(&self, why: &str) -> CommandError {
        CommandError::failed(format!("{}: {why}", self.host.name))
    }
}
