//! Processes the periodic tests of fence devices.
//!
//! A broken fence device should be found before it is needed. So the agent regularly tests each *fence path*,
//! which is its access to one device: it logs in, checks the device's identity and its own permissions, and
//! reads the state, without switching anything. This module raises an alarm if a test fails, or if the
//! reading contradicts what the cluster knows about the host.

use palisade_ladder::{DeviceError, DeviceId, DeviceReading, FenceEffect, VerifiedFencePath};
use palisade_proto::Time;

use crate::engine::Engine;
use crate::record::AlarmCode;

impl Engine {
    /// Handles the result of a test of `device`.
    pub fn handle_fence_path_test(
        &mut self,
        device: DeviceId,
        result: Result<VerifiedFencePath, DeviceError>,
        now: Time,
    ) {
        self.begin_input(now);
        if let Err(DeviceError::NotReserved { .. }) = result {
            self.renew_reservation(device);
        }

        let outcome = match result {
            Ok(verified) if verified.may_fence => Ok(verified.reading),
            Ok(_) => Err("the configured account lacks permission to fence hosts".to_owned()),
            Err(error) => Err(error.to_string()),
        };
        let reading = outcome.as_ref().ok().copied();
        self.store_path_test(device, outcome);
        self.apply_tested_power_reading(device, reading.unwrap_or(DeviceReading::Unknown));

        let contradiction = reading.and_then(|reading| self.describe_contradiction(device, reading));
        self.alarms.set(&mut self.actions, (device, AlarmCode::DeviceContradicts), contradiction);
        self.run_state_machines();
    }

    fn store_path_test(&mut self, device: DeviceId, outcome: Result<DeviceReading, String>) {
        let test = self.fences.path_tests.entry(device).or_default();
        test.tested_at = Some(self.now);
        match outcome {
            Ok(reading) => {
                test.last_success_at = Some(self.now);
                test.has_read_on = reading == DeviceReading::On;
                test.has_read_off = reading == DeviceReading::Off;
                test.error = None;
                self.alarms.clear(&mut self.actions, (device, AlarmCode::FencePathFailed));
                // A successful test also shows that the device has the configured identity.
                self.alarms.clear(&mut self.actions, (device, AlarmCode::DeviceIdentityMismatch));
            }
            Err(error) => {
                test.error = Some(error.clone());
                let message = format!(
                    "fence device {} does not work: {error}. To diagnose it, run `palisade check fences`",
                    self.device_name(device)
                );
                self.alarms.raise(&mut self.actions, (device, AlarmCode::FencePathFailed), message);
            }
        }
    }

    /// Updates the power state of the host that `device` belongs to, if it is a power device.
    fn apply_tested_power_reading(&mut self, device: DeviceId, reading: DeviceReading) {
        let Some(config) = self.fence_device_config(device) else { return };
        if config.effect != FenceEffect::Power {
            return;
        }
        let host = config.target_host;
        // We do not know when the test began, so assume that it took the whole timeout.
        let requested_at = Time(self.now.0.saturating_sub(config.answer_timeout.0));
        self.note_reading(device, reading, requested_at);
        self.note_power_reading_from_test(host, reading);
    }

    /// Returns an alarm message if `reading` contradicts what the cluster knows about the device's host.
    fn describe_contradiction(&self, device: DeviceId, reading: DeviceReading) -> Option<String> {
        let config = self.fence_device_config(device)?;
        let device_name = &config.name;
        let host = config.target_host;
        let host_name = self.host_name(host);

        // Something outside the cluster has undone an isolation. For example, a restart of nftables flushes
        // its rules.
        let is_isolated = self
            .electorate
            .incarnations_of(host)
            .any(|member| self.electorate.is_living_voter(member) && self.electorate.is_isolated(member));
        if reading == DeviceReading::On && config.effect != FenceEffect::Power && is_isolated {
            return Some(format!(
                "fence device {device_name} no longer isolates {host_name}, so {host_name} may damage shared data. Power {host_name} off by hand, then run {}",
                self.confirm_off_command(host)
            ));
        }

        // If a connected member reads `off`, the device belongs to another host, or an old isolation was
        // never lifted.
        let is_connected = self.quorum.view().iter().any(|member| member.host == host);
        if reading != DeviceReading::Off || !is_connected {
            return None;
        }
        Some(match config.effect {
            FenceEffect::Power => format!(
                "fence device {device_name} reports {host_name} as off, but {host_name} is running: check the device's address and each power feed of {host_name}"
            ),
            FenceEffect::Storage | FenceEffect::Network => format!(
                "fence device {device_name} still isolates {host_name}, which is a member: on {host_name}, run `systemctl stop palisade`, then `systemctl start palisade`"
            ),
        })
    }
}
