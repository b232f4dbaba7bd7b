//! Tests the hardware watchdog of another host by letting the watchdog reset that host.
//!
//! If the host is a member of a running cluster, it is drained and its agent is stopped first. Both steps are
//! reverted afterwards, even if the test fails.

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
/// How long a reboot may take. A server may spend many minutes testing its memory.
const BOOT_TIMEOUT: Duration = Duration::from_secs(1200);
/// How long to wait until the cluster can keep running without the host. The replicas on the previously
/// tested host may have to catch up first.
const SAFE_TO_RESET_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct WatchdogResetTest<'a> {
    pub(super) hosts: &'a HostConnections,
    pub(super) host: &'a TargetHost,
    pub(super) facts_before: &'a WatchdogFacts,
    /// The text of a `cluster.toml` that has the `[watchdog]` table to test.
    pub(super) configuration: &'a str,
}

impl WatchdogResetTest<'_> {
    /// Tests a host whose agent is running.
    pub(super) fn run_on_member(&self) -> Result<(), CommandError> {
        let name = self.host.name.as_str();
        self.await_safe_to_reset()?;
        let was_drained =
            agent_socket::status(Path::new(AGENT_SOCKET))?.host_named(name).is_some_and(|host| host.drained);
        let give_unless_already_drained =
            |kind| if was_drained { Ok(()) } else { orders::give(kind, name, REASON, true) };

        give_unless_already_drained(OrderKind::Drain)?;
        let test_result = WaitOptions::default()
            .wait_for(OrderEffect::Drained(name))
            .and_then(|_| self.control_agent("stop"))
            .and_then(|()| self.run_on_host_without_agent());
        let rejoin_result = self
            .control_agent("start")
            .and_then(|()| WaitOptions::default().wait_for(OrderEffect::Member(name)))
            .and_then(|_| give_unless_already_drained(OrderKind::Undrain));

        let is_left_drained = rejoin_result.is_err() && !was_drained;
        test_result.and(rejoin_result).map_err(|error| {
            error.with_hint_if(
                is_left_drained,
                &format!("When {name} is back, run `palisade host undrain {name}`"),
            )
        })
    }

    /// Triggers the reset, waits for the host to boot, and checks the result that the host has recorded.
    pub(super) fn run_on_host_without_agent(&self) -> Result<(), CommandError> {
        self.require_idle()?;
        print(&format!("{}: waiting for the reset and the boot\n", self.host.name));
        // A successful reset breaks the connection, so an error from this request does not mean that the test
        // has failed.
        let reset_request_result =
            self.hosts.ask(self.host, &remote_tasks::test_watchdog(self.configuration));
        let poll = || match self.hosts.ask(self.host, &remote_tasks::watchdog_facts(self.configuration)) {
            Ok(facts) => PollResult::Done(facts),
            Err(error) => PollResult::Pending(error.message),
        };
        let facts_after = until(BOOT_TIMEOUT, POLL_INTERVAL, poll).map_err(
            |(WaitError::Failed(reason) | WaitError::TimedOut(reason))| {
                self.host_error(&format!("the host has not come back. Check its console ({reason})"))
            },
        )?;

        // If the host has not rebooted, the reset cannot have caused an error from the request, so report
        // that error.
        if facts_after.boot_id == self.facts_before.boot_id {
            reset_request_result?;
        }
        match (facts_after.last_test, facts_after.kernel_obstacle) {
            (WatchdogTestResult::HostWasReset { .. }, None) => Ok(()),
            (WatchdogTestResult::HostWasReset { .. }, Some(reason)) => Err(self.host_error(&reason)),
            (WatchdogTestResult::NotTested | WatchdogTestResult::Failed, _) => Err(self.host_error(
                "the watchdog did not pass the test. To see why, run `palisade check watchdog` on that host",
            )),
        }
    }

    /// Fails if a workload or any virtual machine still runs on the host, because the reset would crash it.
    fn require_idle(&self) -> Result<(), CommandError> {
        let mut running = self.hosts.ask(self.host, &remote_tasks::running_workloads())?;
        running.extend(self.hosts.ask(self.host, &remote_tasks::running_guests())?);
        match running.first() {
            None => Ok(()),
            Some(name) => Err(self.host_error(&format!("{name} still runs there, and the reset would crash it. Stop it, then run the same command again"))),
        }
    }

    /// Waits until the local agent reports that the host can be rebooted without endangering the cluster.
    fn await_safe_to_reset(&self) -> Result<(), CommandError> {
        let name = &self.host.name;
        let mut has_announced_wait = false;
        let poll = || {
            let objections = RebootVerdict::from_forecast(
                name,
                request_forecast(Path::new(AGENT_SOCKET), HostsToLose::Host(name), DepartureKind::Leave),
            )
            .objections
            .join("; ");
            if objections.is_empty() {
                return PollResult::Done(());
            }
            if !has_announced_wait {
                has_announced_wait = true;
                print(&format!("{name}: waiting until the cluster can do without it: {objections}\n"));
            }
            PollResult::Pending(objections)
        };
        until(SAFE_TO_RESET_TIMEOUT, POLL_INTERVAL, poll).map_err(
            |(WaitError::Failed(reason) | WaitError::TimedOut(reason))| {
                self.host_error(&format!("the host was not reset: {reason}"))
            },
        )
    }

    fn control_agent(&self, systemctl_command: &str) -> Result<(), CommandError> {
        self.hosts
            .run(self.host, &systemctl_argv(&[systemctl_command, "palisade"]), b"")
            .map(drop)
            .map_err(|reason| self.host_error(&reason))
    }

    fn host_error(&self, reason: &str) -> CommandError {
        CommandError::failed(format!("{}: {reason}", self.host.name))
    }
}
