//! `guest_agent`: the QEMU guest agent in a virtual machine answers.

use super::{CheckContext, ConfigError, ProbeDefinition, Setting, digest};

/// The guest agent answers `guest-ping`. The guest is the one of the workload that has this check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GuestAgent;

impl ProbeDefinition for GuestAgent {
    const NAME: &'static str = "guest_agent";
    const CHECK_SETTING: Option<&'static str> = Some("ping");
    const SETTINGS: &'static [Setting] = &[Setting::required("ping", "true", "true").with_description(
        "only for a workload with a part `libvirt`, written as `check = { guest_agent = true }`",
    )];

    fn from_raw(at: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let wanted = at.required_setting::<toml::Spanned<bool>>("ping")?;
        if !wanted.get_ref() {
            return Err(at.error(
                wanted.span(),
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
