//! The probe kind `libvirt`, which checks that the host's libvirt daemon answers.

use super::{CheckContext, ConfigError, ProbeDefinition, ProbeFinding, ProbeSample, Setting, digest};
use crate::config_reader::{SpannedText, printable};

/// Checks that `virsh -c URI list` succeeds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Libvirt {
    /// The URI of the local libvirt daemon.
    pub uri: String,
}

impl ProbeDefinition for Libvirt {
    const NAME: &'static str = "libvirt";
    const SETTINGS: &'static [Setting] = &[Setting::required("uri", "URI", "\"qemu:///system\"")
        .with_description("the local libvirt, which must answer")];

    fn from_raw(context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let uri: SpannedText = context.required_setting("uri")?;
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b":/+._-?=&@".contains(&byte);
        if !uri.get_ref().bytes().all(is_allowed) || !uri.get_ref().contains(":///") {
            let message = format!("`{}` is not a valid URI of a local libvirt", printable(uri.get_ref()));
            return Err(context.error(uri.span(), message, "write a URI such as \"qemu:///system\""));
        }
        Ok(Self { uri: uri.into_inner() })
    }

    fn grade(&self, sample: &ProbeSample) -> ProbeFinding {
        if let ProbeSample::Exit { code, first_line, .. } = sample
            && *code != Some(0)
        {
            return ProbeFinding::failed(format!("the hypervisor does not answer: {first_line}"));
        }
        sample.grade()
    }

    fn digest_text(&self) -> String {
        let Self { uri } = self;
        digest::format_struct("Libvirt", &[("uri", digest::format_string(uri))])
    }
}
