//! `check` of a workload, or of one of its parts: a probe that shows whether the service answers. What follows a failure is the engine's
//! to decide.
//!
//! `check = { http = URL }` is a probe of kind `http` with this URL. So a kind of probe can be a check once it names that setting in
//! [`ProbeDefinition::CHECK_SETTING`](super::ProbeDefinition::CHECK_SETTING).

use std::borrow::Cow;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::{KINDS, Probe, ProbeFinding, ProbeKindEntry, ProbeSample, ProbeTargets, RawProbe, SETTINGS};
use crate::config_reader::ConfigReader;
use crate::error::ConfigError;
use crate::health::{HealthSettings, ProbeLevel};

/// As workloads and their parts call it.
pub(crate) const CHECK_KEY: &str = "check";
/// The settings that a check may have beside its kind.
const OPTIONAL: [&str; 3] = ["every", "timeout", "after"];
const EXAMPLE: &str = "write a table such as check = { http = \"http://10.0.0.50/healthz\", every = \"2s\", timeout = \"1s\", after = 3 }";

impl Probe {
    /// The meaning of a sample for a workload: a redirect is an answer, too.
    #[must_use]
    pub fn grade_as_check(&self, sample: &ProbeSample) -> ProbeFinding {
        if let ProbeSample::Http { status: 300..=399, took_us } = sample {
            return self.grade(&ProbeSample::Http { status: 200, took_us: *took_us });
        }
        self.grade(sample)
    }
}

impl ConfigReader<'_> {
    /// The checks of the workloads of a file, in their order.
    pub(crate) fn take_checks(&self, document: &mut DeTable<'_>) -> Result<Vec<Option<Probe>>, ConfigError> {
        let Some(DeValue::Array(workloads)) = document.get_mut("workload").map(Spanned::get_mut) else {
            return Ok(Vec::new());
        };
        let check = |workload: &mut Spanned<DeValue<'_>>| {
            // A value that is not a table is refused with the rest of the file.
            let DeValue::Table(table) = workload.get_mut() else { return Ok(None) };
            self.take_check(table)
        };
        workloads.iter_mut().map(check).collect()
    }

    /// Takes the check out of the table of a workload or part.
    pub(crate) fn take_check(&self, of: &mut DeTable<'_>) -> Result<Option<Probe>, ConfigError> {
        let Some(check) = of.remove(CHECK_KEY) else { return Ok(None) };
        let span = check.span();
        let DeValue::Table(mut written) = check.into_inner() else {
            return Err(self.error(span, "`check` is not a table", EXAMPLE));
        };
        let mut found = kinds().filter_map(|(entry, name, own)| Some((entry, own, written.remove(name)?)));
        let (Some((entry, own, value)), None) = (found.next(), found.next()) else {
            let known: Vec<&str> = kinds().map(|(_, name, _)| name).chain(OPTIONAL).collect();
            if let Some(slip) = written.keys().find(|key| !known.contains(&key.get_ref().as_ref())) {
                return Err(self.unknown_nested_key_error(slip.span(), slip.get_ref(), &known));
            }
            let names: Vec<String> = kinds().map(|(_, name, _)| format!("`{name}`")).collect();
            return Err(self.error(
                span,
                format!("`check` needs exactly one of {}", names.join(", ")),
                EXAMPLE,
            ));
        };
        drop(found);
        if let Some(unknown) = written.keys().find(|key| !OPTIONAL.contains(&key.get_ref().as_ref())) {
            return Err(self.unknown_nested_key_error(unknown.span(), unknown.get_ref(), &OPTIONAL));
        }
        // From here on it is written as a [[probe]].
        let mut write = |setting: &'static str, value| {
            written.insert(Spanned::new(span.clone(), Cow::Borrowed(setting)), value);
        };
        let text = |text| Spanned::new(span.clone(), DeValue::String(Cow::Borrowed(text)));
        write(own, value);
        write("name", text(CHECK_KEY));
        write("kind", text(entry.names.first().copied().unwrap_or_default()));
        write("level", text(ProbeLevel::Liveness.name()));
        let raw = RawProbe::from_value(Spanned::new(span.clone(), DeValue::Table(written)), SETTINGS, *self)?;
        let read = |raw| {
            self.read_probe(
                &raw,
                CHECK_KEY.to_owned(),
                &HealthSettings::default(),
                &[],
                &ProbeTargets::default(),
            )
        };
        raw.map(read).transpose()
    }
}

/// Kinds of probe that can be a check, with the name of the kind and the setting that this name stands for.
fn kinds() -> impl Iterator<Item = (&'static ProbeKindEntry, &'static str, &'static str)> {
    KINDS.iter().filter_map(|entry| Some((entry, *entry.names.first()?, entry.check_setting?)))
}
