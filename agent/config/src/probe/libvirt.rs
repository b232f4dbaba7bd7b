//! `libvirt`: a hypervisor's API answers.

use super::{CheckContext, ConfigError, ProbeDefinition, ProbeFinding, ProbeSample, Setting, digest};
use crate::config_reader::{SpannedText, printable};

/// A hypervisor's API answers: `virsh -c URI list`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Libvirt {
    /// Its connection URI.
    pub uri: String,
}

impl ProbeDefinition for Libvirt {
    const NAME: &'static str = "libvirt";
    const SETTINGS: &'static [Setting] = &[Setting::required("uri", "URI", "\"qemu:///system\"")
        .with_description("the URI of the host's libvirt, which must answer")];

    fn from_raw(at: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let uri: SpannedText = at.required_setting("uri")?;
        let plain = |byte: u8| byte.is_ascii_alphanumeric() || b":/+._-?=&@".contains(&byte);
        if !uri.get_ref().bytes().all(plain) || !uri.get_ref().contains(":///") {
            let what = format!("`{}` is not a valid URI of a local libvirt", printable(uri.get_ref()));
            return Err(at.error(uri.span(), what, "write a URI such as \"qemu:///system\""));
        }
        Ok(Self { uri: uri.into_inner() })
    }

    fn grade(&self, sample: &ProbeSample) -> ProbeFinding {
        if let ProbeSample::Exit { code, first_line: said, .. } = sample
            && *code != Some(0)
        {
            return ProbeFinding::failed(format!("the hypervisor does not answer: {said}"));
        }
        sample.grade()
    }

    fn digest_text(&self) -> String {
        let Self { uri } = self;
        digest::format_struct("Libvirt", &[("uri", digest::format_string(uri))])
    }
}
