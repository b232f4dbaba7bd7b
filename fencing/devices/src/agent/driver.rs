//! The device: one agent with its settings, run once for each command.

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

/// FenceAgentAPI: how `status` ends when the host is off.
const EXIT_OFF: i32 = 2;
/// What tells a host among others at one device; for people.
const WHICH: [&str; 6] = ["ip", "ipaddr", "ipport", "plug", "port", "uuid"];

/// A fence agent.
pub struct FenceAgentDriver {
    config: FenceAgentConfig,
    /// What it says of itself, once it has been asked.
    metadata: Option<FenceAgentMetadata>,
    line: Arc<AddressLock>,
}

impl FenceDriver for FenceAgentDriver {
    async fn run(&mut self, command: DeviceCommand, warrant: Warrant) -> Result<DeviceResponse, DeviceError> {
        let line = Arc::clone(&self.line);
        if command != DeviceCommand::VerifyPath {
            return warrant.run_until_deadline(line.run_order(self.carry_out(command, &warrant))).await;
        }
        // Its time begins with its turn: others may be proven before.
        let time = warrant.deadline.saturating_duration_since(Instant::now());
        loop {
            let _turn = line.lock_for_check().await;
            let warrant = Warrant { deadline: Instant::now() + time, ..warrant.clone() };
            tokio::select! {
                biased;
                () = line.wait_for_order() => {}
                outcome = warrant.run_until_deadline(self.carry_out(command, &warrant)) => return outcome,
            }
        }
    }
}

impl FenceAgentDriver {
    /// An agent that has not been run yet.
    #[must_use]
    pub fn new(config: FenceAgentConfig) -> Self {
        let line = AddressLock::for_address(config.address());
        Self { config, metadata: None, line }
    }

    async fn carry_out(
        &mut self,
        command: DeviceCommand,
        warrant: &Warrant,
    ) -> Result<DeviceResponse, DeviceError> {
        match command {
            DeviceCommand::Read => Ok(DeviceResponse::Reading(self.status().await?)),
            DeviceCommand::Off => self.order("off", warrant).await,
            DeviceCommand::On => self.order("on", warrant).await,
            DeviceCommand::VerifyPath => {
                self.understand().await?;
                let reads = self.status().await?;
                Ok(DeviceResponse::PathVerified(VerifiedFencePath {
                    identity: self.identity(),
                    may_fence: true,
                    reading: reads,
                }))
            }
        }
    }

    /// Whether the agent knows every setting that it is given, and can do what a fence needs.
    async fn understand(&mut self) -> Result<(), DeviceError> {
        if self.metadata.is_none() {
            let ended = self.execute("metadata").await?;
            if !ended.status.success() {
                return Err(self.failed("metadata", &ended));
            }
            let metadata = FenceAgentMetadata::parse(&ended.stdout);
            let detail = |error: String| format!("{} metadata: {}", self.config.name(), sanitize(&error));
            self.metadata =
                Some(metadata.map_err(|error| DeviceError::MalformedResponse { detail: detail(error) })?);
        }
        let (Some(metadata), name) = (&self.metadata, self.config.name()) else { return Ok(()) };
        if let Some(unknown) =
            metadata.unknown_parameter(self.config.settings.options.keys().chain(self.config.secrets.keys()))
        {
            let code = format!(
                "{name} has no option `{unknown}`. Run `{name} -o metadata` to see the valid options"
            );
            return Err(DeviceError::Refused { code });
        }
        match metadata.missing_action() {
            None => Ok(()),
            Some(action) => Err(DeviceError::Refused {
                code: format!("{name} does not support the action `{action}`, which fencing needs"),
            }),
        }
    }

    async fn order(&mut self, action: &str, warrant: &Warrant) -> Result<DeviceResponse, DeviceError> {
        // Settings that it does not know could leave it with another host's plug.
        self.understand().await?;
        warrant.check()?; // SAFE-2
        let ended = self.execute(action).await?;
        if !ended.status.success() {
            return Err(self.failed(action, &ended));
        }
        // How the agents that are built on the common library say it.
        let already = ended.stdout.lines().any(|line| line.starts_with("Success: Already "));
        Ok(if already { DeviceResponse::AlreadyInState } else { DeviceResponse::Acknowledged })
    }

    async fn status(&mut self) -> Result<DeviceReading, DeviceError> {
        let ended = self.execute("status").await?;
        let exit = ended.status.code();
        match (parse_status(exit, &ended.stdout), exit) {
            (Some(reading), _) => Ok(reading),
            (None, Some(EXIT_OFF)) => {
                let detail = format!(
                    "{} status: exit status 2 means off, but the output does not contain `Status: OFF`",
                    self.config.name()
                );
                Err(DeviceError::MalformedResponse { detail })
            }
            (None, _) => Err(self.failed("status", &ended)),
        }
    }

    async fn execute(&self, action: &str) -> Result<ProcessOutput, DeviceError> {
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

    /// An agent that fails may have done its work all the same.
    fn failed(&self, action: &str, ended: &ProcessOutput) -> DeviceError {
        let lines = || ended.stderr.lines().map(str::trim).filter(|line| !line.is_empty());
        let all = lines().collect::<Vec<_>>().join("; ");
        // The end of a long story says most.
        let words =
            if all.len() <= MAX_TEXT_CHARS { all.as_str() } else { lines().next_back().unwrap_or_default() };
        let words = if words.is_empty() { "the fence agent gave no reason for the failure" } else { words };
        // SAFE-6: an agent may repeat what it was given.
        let told = self.config.secrets.values().any(|secret| holds(ended.stderr.as_bytes(), secret.expose()));
        let words = if told {
            "the reason is not shown, because it contains a secret".to_owned()
        } else {
            sanitize(words)
        };
        let how = describe_exit(ended.status);
        DeviceError::MalformedResponse { detail: format!("{} {action}: {how}: {words}", self.config.name()) }
    }

    fn identity(&self) -> DeviceIdentity {
        let which = WHICH.iter().filter_map(|name| Some((name, self.config.settings.options.get(*name)?)));
        let which: Vec<String> = which.map(|(name, value)| format!(" {name}={value}")).collect();
        DeviceIdentity(sanitize(&format!("{}{}", self.config.name(), which.concat())))
    }
}

/// What a `status` that ended so, with that output, reads; nothing if it read nothing.
pub(super) fn parse_status(exit: Option<i32>, output: &str) -> Option<DeviceReading> {
    match exit {
        Some(0) => Some(DeviceReading::On),
        // SAFE-4: shells and interpreters end so, too, when they cannot read the program; off is only what says so.
        Some(EXIT_OFF) if says_off(output) => Some(DeviceReading::Off),
        Some(_) | None => None,
    }
}

fn says_off(output: &str) -> bool {
    output.lines().any(|line| line.trim().eq_ignore_ascii_case("status: off"))
}

fn holds(text: &[u8], secret: &[u8]) -> bool {
    !secret.is_empty() && text.windows(secret.len()).any(|part| part == secret)
}
