//! The probe kind `guest_agent`, which checks that the QEMU guest agent in a virtual machine answers.

use super::{CheckContext, ConfigError, ProbeDefinition, Setting, digest};

/// Sends `guest-ping` to the virtual machine of the workload that has this check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GuestAgent;

impl ProbeDefinition for GuestAgent {
    const NAME: &'static str = "guest_agent";
    const CHECK_SETTING: Option<&'static str> = Some("ping");
    const SETTINGS: &'static [Setting] = &[Setting::required("ping", "true", "true").with_description(
        "only for a workload with a `libvirt` part, written as `check = { guest_agent = true }`",
    )];

    fn from_raw(context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let enabled = context.required_setting::<toml::Spanned<bool>>("ping")?;
        if !enabled.get_ref() {
            return Err(context.error(
                enabled.span(),
                "`guest_agent = false` checks nothing",
                "write `true`, or remove the check",
            ));
        }
        Ok(Self)
    }

    fn digest_text(&self) -> String {
        digest::format_struct("GuestAgent", &[])
    }
}
