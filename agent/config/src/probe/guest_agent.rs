//! `guest_agent`: the QEMU guest agent in a virtual machine answers.

use super::{At, ConfigError, Kind, Setting, digest};

/// The guest agent answers `guest-ping`. The guest is the one of the workload that has this check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GuestAgent;

impl Kind for GuestAgent {
    const NAME: &'static str = "guest_agent";
    const CHECK: Option<&'static str> = Some("ping");
    const SETTINGS: &'static [Setting] = &[Setting::needed("ping", "true", "true")
        .means("only for a workload with a part `libvirt`, written as `check = { guest_agent = true }`")];

    fn check(at: &At<'_>) -> Result<Self, ConfigError> {
        let wanted = at.needed::<toml::Spanned<bool>>("ping")?;
        if !wanted.get_ref() {
            return Err(at.error(
                wanted.span(),
                "`guest_agent = false` checks nothing",
                "write `true`, or remove the check",
            ));
        }
        Ok(Self)
    }

    fn digest(&self) -> String {
        digest::fields("GuestAgent", &[])
    }
}
