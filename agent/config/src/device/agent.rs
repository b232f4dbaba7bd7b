//! The device kind `agent`, which runs a ClusterLabs fence agent such as `fence_apc`.
//!
//! Only the fence agent knows which options it supports. This module checks that the options can be passed to
//! it safely, and that no secret is written in the configuration file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use palisade_ladder::FenceEffect;
use palisade_proto::Duration;
use serde::Deserialize;
use toml::Spanned;

use super::kind::{
    BMC_POWER_TIMEOUT, DeviceConflict, DeviceDefinition, DeviceHints, DevicePair, DeviceProperties,
};
use super::raw::CheckContext;
use crate::canonical::CanonicalHasher;
use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;
use crate::secret::{RawSecret, SecretRef};
use crate::secret_detection::{is_secret_name, is_secret_option};
use crate::setting::Setting;

/// The directory in which Debian installs fence agents.
const FENCE_AGENT_DIR: &str = "/usr/sbin";

/// Name prefixes, after `fence_`, of the fence agents that query a BMC, a blade chassis or a hypervisor, and
/// so report the state of the host itself. Any other agent is assumed to switch a power outlet. If that
/// assumption is wrong, a fence only takes a few seconds longer.
const AGENTS_WITHOUT_OUTLET: &str = "aliyun alom amt aws azure bladecenter cisco_ucs docker drac dummy ecloud gce hds_cb hetzner hpblade ibm \
    idrac ilo imm intelmodular ipmi ironic kdump kubevirt ldom lpar nutanix openstack ovh pve redfish rhevm rsa rsb sbd skalar vbox virsh \
    virt vmware xenapi xvm zvm";

/// A fence agent: a program that implements the FenceAgentAPI.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FenceAgent {
    /// The program's absolute path.
    pub program: PathBuf,
    /// The options for the program, except `action`. Each option fits on one line. Only these options select
    /// the plug, blade or domain of the fenced host.
    pub options: BTreeMap<String, String>,
    /// Where the secret options are stored.
    pub secrets: BTreeMap<String, SecretRef>,
    /// The effect of the agent's action `off`, as declared by the setting `proof`.
    pub effect: FenceEffect,
}

impl DeviceProperties for FenceAgent {
    fn power_timeout(&self) -> Duration {
        BMC_POWER_TIMEOUT
    }

    fn cuts_mains(&self) -> bool {
        let program = self.program.file_name().unwrap_or_default().to_string_lossy();
        let name = program.strip_prefix("fence_").unwrap_or_default();
        let reports_host_state =
            AGENTS_WITHOUT_OUTLET.split_whitespace().any(|prefix| name.starts_with(prefix));
        self.effect == FenceEffect::Power && !reports_host_state
    }

    /// ClusterLabs' fence agents wait for the new state before they exit (`fence_action` in fencing.py).
    fn verifies_own_commands(&self) -> bool {
        true
    }

    fn effect(&self) -> FenceEffect {
        self.effect
    }

    fn location(&self) -> String {
        "-".to_owned()
    }

    fn hints(&self) -> DeviceHints {
        DeviceHints {
            no_answer: "Check that the address in the device's `options` is correct",
            wrong_identity: "correct the device's `options`",
            no_permission: "check the device's `options`, and check that the fence agent supports `off`",
            success_message: "the fence agent answers. Check by hand that its `options` select the right host:",
        }
    }

    fn secrets(&self) -> Vec<(&str, &SecretRef)> {
        self.secrets.iter().map(|(name, secret)| (name.as_str(), secret)).collect()
    }

    /// Palisade cannot tell what the fence agent blocks, so it trusts the setting `proof`.
    fn blocks_clients(&self) -> bool {
        self.effect == FenceEffect::Network
    }

    fn has_fast_read(&self) -> bool {
        false
    }

    /// The fence agent is a new process with a new login for each command.
    fn keeps_session(&self) -> bool {
        false
    }
}

/// The value of an option for a fence agent.
#[derive(Deserialize)]
#[serde(untagged, expecting = "an option of the fence agent must be text, a whole number, true or false")]
enum RawOptionValue {
    Text(String),
    Number(i64),
    Flag(bool),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Raw {
    agent: Option<SpannedText>,
    options: Option<Spanned<BTreeMap<SpannedText, RawOptionValue>>>,
    secrets: Option<Spanned<BTreeMap<SpannedText, Spanned<RawSecret>>>>,
    proof: Option<SpannedText>,
}

impl DeviceDefinition for FenceAgent {
    const NAME: &'static str = "agent";
    const SETTINGS: &'static [Setting] = &[
        Setting::required("agent", "name or path", "\"fence_apc\"")
            .with_description("the fence agent's name in /usr/sbin, or its path"),
        Setting::new("options", "table", "none", "{ ip = \"10.0.0.5\", plug = 3 }")
            .with_description("options, named as in `AGENT -o metadata`"),
        Setting::new(
            "secrets",
            "table of secrets",
            "none",
            "{ password = { file = \"/etc/palisade/pdu.pass\" } }",
        )
        .with_description("secret options, such as the password"),
        Setting::new(
            "proof",
            "power_off, storage_revoked or network_cut",
            "power_off",
            "\"storage_revoked\"",
        )
        .with_description("what the agent's `off` action does: cut the host's power, storage or network"),
    ];
    /// A fence agent waits until the power is off before it exits, and its interpreter is slow to start.
    const DEADLINE: Duration = Duration::secs(9);
    const RETRIES: u32 = 2;

    type Raw = Raw;

    fn from_raw(raw: &Raw, context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let choices = [FenceEffect::Power, FenceEffect::Storage, FenceEffect::Network]
            .map(|effect| (effect.proof_kind().name(), effect));
        let effect = raw.proof.as_ref().map(|text| context.read_choice(text, "`proof`", &choices));
        let effect = effect.transpose()?.unwrap_or(FenceEffect::Power);
        context.read_fence_agent(raw, effect)
    }

    fn write_digest(&self, canonical: &mut CanonicalHasher) {
        canonical.write_text(Self::NAME);
        canonical.write_text(&self.program.display().to_string());
        canonical.write_list(self.options.iter(), |canonical, (name, value)| {
            canonical.write_text(name);
            canonical.write_text(value);
        });
    }

    fn conflict_with(&self, earlier: &Self, pair: &DevicePair<'_>) -> Option<DeviceConflict> {
        if (&self.program, &self.options) != (&earlier.program, &earlier.options) {
            return None;
        }
        if pair.is_same_host {
            return Some(pair.duplicate_conflict(
                "agent",
                "correct `options`, or remove one of the two identical devices",
            ));
        }
        pair.shared_target_conflict(
            "agent and options",
            "agent",
            "write the `options` that select the plug, blade or domain of the fenced host",
        )
    }
}

impl CheckContext<'_> {
    fn read_fence_agent(&self, raw: &Raw, effect: FenceEffect) -> Result<FenceAgent, ConfigError> {
        let program = self.read_fence_agent_program(self.require("agent", &raw.agent)?)?;

        let mut options = BTreeMap::new();
        for (name, value) in raw.options.iter().flat_map(Spanned::get_ref) {
            self.check_option_name(name, &program)?;
            options.insert(name.get_ref().clone(), self.read_option_value(name, value)?);
        }

        let mut secrets: BTreeMap<String, SecretRef> = BTreeMap::new();
        for (name, reference) in raw.secrets.iter().flat_map(Spanned::get_ref) {
            self.check_option_name(name, &program)?;
            if options.contains_key(name.get_ref()) {
                let message = format!("`{}` is set in `options` and in `secrets`", printable(name.get_ref()));
                return Err(self.error(
                    name.span(),
                    message,
                    "remove the option from `options` or from `secrets`",
                ));
            }
            secrets.insert(name.get_ref().clone(), self.read_secret(reference)?);
        }
        Ok(FenceAgent { program, options, secrets, effect })
    }

    fn read_option_value(&self, name: &SpannedText, value: &RawOptionValue) -> Result<String, ConfigError> {
        // SAFE-6: the configuration file is not private, so it must not contain secrets.
        if is_secret_name(name.get_ref()) {
            let message = format!(
                "`{}` is a secret, which must not be written in the configuration file",
                printable(name.get_ref())
            );
            let help = format!(
                "put the secret in a file, and name this file in `secrets`: {} = {{ file = \"/path\" }}",
                printable(name.get_ref())
            );
            return Err(self.error(name.span(), message, help));
        }

        let value = match value {
            RawOptionValue::Text(text) => text.clone(),
            RawOptionValue::Number(number) => number.to_string(),
            RawOptionValue::Flag(flag) => flag.to_string(),
        };
        if is_secret_option(name.get_ref(), &value) {
            let message = format!("the value of `{}` contains a password", printable(name.get_ref()));
            let help = "put the value in a file, and name this file in `secrets`";
            self.defer_error(self.error(name.span(), message, help).without_excerpt());
        }
        if value.chars().any(char::is_control) {
            let message =
                format!("the value of `{}` contains a control character", printable(name.get_ref()));
            let help = "remove the control character, because a fence agent reads one option per line";
            return Err(self.error(name.span(), message, help));
        }
        Ok(value)
    }
}

impl ConfigReader<'_> {
    fn read_fence_agent_program(&self, text: &SpannedText) -> Result<PathBuf, ConfigError> {
        if text.get_ref().starts_with('/') {
            return self.read_program_path(text);
        }
        Ok(PathBuf::from(FENCE_AGENT_DIR).join(self.read_safe_name(text, "fence agent")?))
    }

    fn check_option_name(&self, name: &SpannedText, program: &Path) -> Result<(), ConfigError> {
        // Upper case is allowed, because `fence_azure_arm` has the option `resourceGroup`.
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-".contains(&byte);
        let option = name.get_ref();
        if ["action", "option"].iter().any(|reserved| option.eq_ignore_ascii_case(reserved)) {
            let message = format!("`{option}` cannot be set for a fence agent");
            return Err(self.error(
                name.span(),
                message,
                format!(
                    "remove the option `{option}`, because Palisade itself sends `off`, `on` or `status`"
                ),
            ));
        }
        if option.is_empty() || !option.bytes().all(is_allowed) {
            let message = format!("`{}` is not a valid option of a fence agent", printable(option));
            return Err(self.error(
                name.span(),
                message,
                format!("run `{} -o metadata` for the valid options", program.display()),
            ));
        }
        Ok(())
    }
}
