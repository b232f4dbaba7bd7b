//! `libvirt`: a hypervisor's API answers.

use super::{At, ConfigError, Finding, Kind, Sample, Setting, digest};
use crate::source::{Text, shown};

/// A hypervisor's API answers: `virsh -c URI list`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Libvirt {
    /// Its connection URI.
    pub uri: String,
}

impl Kind for Libvirt {
    const NAME: &'static str = "libvirt";
    const SETTINGS: &'static [Setting] = &[Setting::needed("uri", "URI", "\"qemu:///system\"")
        .means("the URI of the host's libvirt, which must answer")];

    fn check(at: &At<'_>) -> Result<Self, ConfigError> {
        let uri: Text = at.needed("uri")?;
        let plain = |byte: u8| byte.is_ascii_alphanumeric() || b":/+._-?=&@".contains(&byte);
        if !uri.get_ref().bytes().all(plain) || !uri.get_ref().contains(":///") {
            let what = format!("`{}` is not a valid URI of a local libvirt", shown(uri.get_ref()));
            return Err(at.error(uri.span(), what, "write a URI such as \"qemu:///system\""));
        }
        Ok(Self { uri: uri.into_inner() })
    }

    fn grade(&self, sample: &Sample) -> Finding {
        if let Sample::Exit { code, said, .. } = sample
            && *code != Some(0)
        {
            return Finding::failed(format!("the hypervisor does not answer: {said}"));
        }
        sample.grade()
    }

    fn digest(&self) -> String {
        let Self { uri } = self;
        digest::fields("Libvirt", &[("uri", digest::text(uri))])
    }
}
