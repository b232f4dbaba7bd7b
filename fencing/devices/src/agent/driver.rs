//! Implements the fence commands by running a ClusterLabs fence agent, which is an external program.
//!
//! The driver writes the action, the options and the secrets to the fence agent's standard input, and
//! interprets its exit status and output. Before the first off or on command, the driver validates the
//! options against the fence agent's metadata.

use std::sync::Arc;

use palisade_ladder::{
    DeviceCommand, DeviceError, DeviceIdentity, DeviceReading, DeviceResponse, VerifiedFencePath,
};
use tokio::time::Instant;
use zeroize::Zeroizing;

use super::FenceAgentConfig;
use super::address_lock::AddressLock;
use super::metadata::FenceAgentMetadata;
use crate::process::{self, ProcessOutput, describe_exit};
use crate::text::{MAX_TEXT_CHARS, sanitize};
use crate::{FenceDriver, Warrant};

/// The exit status with which the `status` action reports that the host is off.
const EXIT_OFF: i32 = 2;
/// The options that select the device and the host's outlet or VM. Their values are shown to the operator in
/// place of a device identity.
const IDENTIFYING_OPTIONS: [&str; 6] = ["ip", "ipaddr", "ipport", "plug", "port", "uuid"];

/// The driver for one configured fence agent.
pub struct FenceAgentDriver {
    config: FenceAgentConfig,
    /// The fence agent's metadata, which is cached after the first query.
    metadata: Option<FenceAgentMetadata>,
    address_lock: Arc<AddressLock>,
}

impl FenceDriver for FenceAgentDriver {
    async fn run(&mut self, command: DeviceCommand, warrant: Warrant) -> Result<DeviceResponse, DeviceError> {
        let address_lock = Arc::clone(&self.address_lock);
        if command != DeviceCommand::VerifyPath {
            return warrant
                .run_until_deadline(address_lock.run_command(self.execute(command, &warrant)))
                .await;
        }
        // `VerifyPath` is the periodic check of the device. The check's timeout starts only once it holds the
        // lock, because checks for other hosts that share the device may be queued ahead of it. If another
        // command interrupts the check, the check starts over.
        let timeout = warrant.deadline.saturating_duration_since(Instant::now());
        loop {
            let _guard = address_lock.lock_for_check().await;
            let warrant = Warrant { deadline: Instant::now() + timeout, ..warrant.clone() };
            tokio::select! {
                biased;
                () = address_lock.wait_for_command() => {}
                result = warrant.run_until_deadline(self.execute(command, &warrant)) => return result,
            }
        }
    }
}

impl FenceAgentDriver {
    /// Creates the driver without running the fence agent.
    #[must_use]
    pub fn new(config: FenceAgentConfig) -> Self {
        let address_lock = AddressLock::for_address(config.address());
        Self { config, metadata: None, address_lock }
    }

    async fn execute(
        &mut self,
        command: DeviceCommand,
        warrant: &Warrant,
    ) -> Result<DeviceResponse, DeviceError> {
        match command {
            DeviceCommand::Read => Ok(DeviceResponse::Reading(self.read_status().await?)),
            DeviceCommand::Off => self.switch_power("off", warrant).await,
            DeviceCommand::On => self.switch_power("on", warrant).await,
            DeviceCommand::VerifyPath => {
                self.validate_against_metadata().await?;
                let reading = self.read_status().await?;
                Ok(DeviceResponse::PathVerified(VerifiedFencePath {
                    identity: self.identity(),
                    may_fence: true,
                    reading,
                }))
            }
        }
    }

    /// Checks that the fence agent knows all configured options, and supports the actions that fencing needs.
    async fn validate_against_metadata(&mut self) -> Result<(), DeviceError> {
        if self.metadata.is_none() {
            self.metadata = Some(self.query_metadata().await?);
        }
        let Some(metadata) = &self.metadata else { return Ok(()) };
        let name = self.config.name();
        let option_names = self.config.settings.options.keys().chain(self.config.secrets.keys());
        if let Some(unknown) = metadata.unknown_parameter(option_names) {
            let code = format!(
                "{name} has no option `{unknown}`. Run `{name} -o metadata` to see the valid options"
            );
            return Err(DeviceError::Refused { code });
        }
        if let Some(action) = metadata.missing_action() {
            let code = format!("{name} does not support the action `{action}`, which fencing needs");
            return Err(DeviceError::Refused { code });
        }
        Ok(())
    }

    async fn query_metadata(&self) -> Result<FenceAgentMetadata, DeviceError> {
        let output = self.run_agent("metadata").await?;
        if !output.status.success() {
            return Err(self.failure_error("metadata", &output));
        }
        FenceAgentMetadata::parse(&output.stdout).map_err(|error| DeviceError::MalformedResponse {
            detail: format!("{} metadata: {}", self.config.name(), sanitize(&error)),
        })
    }

    async fn switch_power(&mut self, action: &str, warrant: &Warrant) -> Result<DeviceResponse, DeviceError> {
        // A fence agent ignores unknown options, so a misspelled option could make it switch another host's
        // outlet.
        self.validate_against_metadata().await?;
        // SAFE-2: this host may have lost the right to fence while it waited for the lock or the metadata.
        warrant.check_before_send()?;
        let output = self.run_agent(action).await?;
        if !output.status.success() {
            return Err(self.failure_error(action, &output));
        }
        // Fence agents that use ClusterLabs' common library print this line if there was nothing to do.
        let was_already_in_state = output.stdout.lines().any(|line| line.starts_with("Success: Already "));
        Ok(if was_already_in_state { DeviceResponse::AlreadyInState } else { DeviceResponse::Acknowledged })
    }

    async fn read_status(&mut self) -> Result<DeviceReading, DeviceError> {
        let output = self.run_agent("status").await?;
        let exit_code = output.status.code();
        match (parse_status(exit_code, &output.stdout), exit_code) {
            (Some(reading), _) => Ok(reading),
            (None, Some(EXIT_OFF)) => {
                let detail = format!(
                    "{} status: exit status 2 means off, but the output does not contain `Status: OFF`",
                    self.config.name()
                );
                Err(DeviceError::MalformedResponse { detail })
            }
            (None, _) => Err(self.failure_error("status", &output)),
        }
    }

    async fn run_agent(&self, action: &str) -> Result<ProcessOutput, DeviceError> {
        let mut input = Zeroizing::new(Vec::with_capacity(4096));
        let options =
            self.config.settings.options.iter().map(|(name, value)| (name.as_str(), value.as_bytes()));
        let secrets = self.config.secrets.iter().map(|(name, value)| (name.as_str(), value.expose()));
        for (name, value) in [("action", action.as_bytes())].into_iter().chain(options).chain(secrets) {
            for part in [name.as_bytes(), b"=", value, b"\n"] {
                input.extend_from_slice(part);
            }
        }
        process::run(&self.config.settings.program, &[], &input).await.map_err(|error| {
            DeviceError::Unreachable {
                error: format!("cannot run {}: {error}", self.config.settings.program.display()),
            }
        })
    }

    /// Builds the error for a failed action. The error is never `Refused`, which would mean that nothing has
    /// happened, because a fence agent can fail after it has switched the device.
    fn failure_error(&self, action: &str, output: &ProcessOutput) -> DeviceError {
        // SAFE-6: a fence agent may echo its input, so its error output is hidden if it contains a secret.
        let mut secrets = self.config.secrets.values();
        let reason = if secrets.any(|secret| contains_secret(output.stderr.as_bytes(), secret.expose())) {
            "the reason is not shown, because it contains a secret".to_owned()
        } else {
            summarize_stderr(&output.stderr)
        };
        let exit = describe_exit(output.status);
        DeviceError::MalformedResponse {
            detail: format!("{} {action}: {exit}: {reason}", self.config.name()),
        }
    }

    /// Describes the device by the fence agent's name and the options that select the host.
    fn identity(&self) -> DeviceIdentity {
        let options: String = IDENTIFYING_OPTIONS
            .iter()
            .filter_map(|name| {
                let value = self.config.settings.options.get(*name)?;
                Some(format!(" {name}={value}"))
            })
            .collect();
        DeviceIdentity(sanitize(&format!("{}{options}", self.config.name())))
    }
}

/// Interprets the exit code and output of the `status` action. Returns `None` if they do not show the power
/// state.
pub(super) fn parse_status(exit_code: Option<i32>, output: &str) -> Option<DeviceReading> {
    match exit_code {
        Some(0) => Some(DeviceReading::On),
        // SAFE-4: shells and interpreters also exit with status 2 if they cannot read a script, so the output
        // has to confirm that the host is off.
        Some(EXIT_OFF) if reports_off(output) => Some(DeviceReading::Off),
        Some(_) | None => None,
    }
}

fn reports_off(output: &str) -> bool {
    output.lines().any(|line| line.trim().eq_ignore_ascii_case("status: off"))
}

/// Joins the lines of `stderr`. If the result is too long, returns only the last line, which usually states
/// the cause.
fn summarize_stderr(stderr: &str) -> String {
    let lines: Vec<&str> = stderr.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let Some(last_line) = lines.last() else {
        return "the fence agent gave no reason for the failure".to_owned();
    };
    let joined = lines.join("; ");
    if joined.len() <= MAX_TEXT_CHARS { sanitize(&joined) } else { sanitize(last_line) }
}

fn contains_secret(text: &[u8], secret: &[u8]) -> bool {
    !secret.is_empty() && text.windows(secret.len()).any(|part| part == secret)
}
