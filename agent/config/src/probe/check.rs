//! Reads the setting `check` of a workload or part: a health check that tests whether the service answers.
//!
//! A check is shorthand for a probe. For example, `check = { http = URL }` is expanded into a probe of kind
//! `http` with `url = URL`. A kind of probe can be used as a check if it sets
//! [`ProbeDefinition::CHECK_SETTING`](super::ProbeDefinition::CHECK_SETTING).

use std::borrow::Cow;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::{KINDS, Probe, ProbeFinding, ProbeSample, ProbeTargets, RawProbe, SETTINGS};
use crate::config_reader::ConfigReader;
use crate::error::ConfigError;
use crate::health::{HealthSettings, ProbeLevel};

/// The key of the health check in a workload or part.
pub(crate) const CHECK_KEY: &str = "check";
/// The settings that a check may have in addition to its kind.
const COMMON_SETTINGS: [&str; 3] = ["every", "timeout", "after"];
const CHECK_HELP: &str = "write a table such as check = { http = \"http://10.0.0.50/healthz\", every = \"2s\", timeout = \"1s\", after = 3 }";

impl Probe {
    /// Grades a sample of a health check. Unlike [`Self::grade`], this treats an HTTP redirect as a success.
    #[must_use]
    pub fn grade_as_check(&self, sample: &ProbeSample) -> ProbeFinding {
        if let ProbeSample::Http { status: 300..=399, took_us } = sample {
            return self.grade(&ProbeSample::Http { status: 200, took_us: *took_us });
        }
        self.grade(sample)
    }
}

impl ConfigReader<'_> {
    /// Removes the checks of the workloads from `document`, and returns one entry for each workload.
    pub(crate) fn take_checks(&self, document: &mut DeTable<'_>) -> Result<Vec<Option<Probe>>, ConfigError> {
        let Some(DeValue::Array(workloads)) = document.get_mut("workload").map(Spanned::get_mut) else {
            return Ok(Vec::new());
        };
        let take_from_workload = |workload: &mut Spanned<DeValue<'_>>| {
            // A value that is not a table is rejected when the rest of the document is deserialised.
            let DeValue::Table(table) = workload.get_mut() else { return Ok(None) };
            self.take_check(table)
        };
        workloads.iter_mut().map(take_from_workload).collect()
    }

    /// Removes the check from the table of a workload or part, and validates it.
    pub(crate) fn take_check(&self, parent: &mut DeTable<'_>) -> Result<Option<Probe>, ConfigError> {
        let Some(check) = parent.remove(CHECK_KEY) else { return Ok(None) };
        let span = check.span();
        let DeValue::Table(mut settings) = check.into_inner() else {
            return Err(self.error(span, "`check` is not a table", CHECK_HELP));
        };

        let mut found = check_kinds().filter_map(|kind| Some((kind, settings.remove(kind.name)?)));
        let (Some((kind, value)), None) = (found.next(), found.next()) else {
            let known: Vec<&str> = check_kinds().map(|kind| kind.name).chain(COMMON_SETTINGS).collect();
            if let Some(unknown) = settings.keys().find(|key| !known.contains(&key.get_ref().as_ref())) {
                return Err(self.unknown_nested_key_error(unknown.span(), unknown.get_ref(), &known));
            }
            let names: Vec<String> = check_kinds().map(|kind| format!("`{}`", kind.name)).collect();
            return Err(self.error(
                span,
                format!("`check` needs exactly one of {}", names.join(", ")),
                CHECK_HELP,
            ));
        };
        drop(found);
        if let Some(unknown) = settings.keys().find(|key| !COMMON_SETTINGS.contains(&key.get_ref().as_ref()))
        {
            return Err(self.unknown_nested_key_error(unknown.span(), unknown.get_ref(), &COMMON_SETTINGS));
        }

        // Complete the table, so that it can be read like a `[[probe]]`.
        let mut insert = |setting: &'static str, value| {
            settings.insert(Spanned::new(span.clone(), Cow::Borrowed(setting)), value);
        };
        let text = |text| Spanned::new(span.clone(), DeValue::String(Cow::Borrowed(text)));
        insert(kind.value_setting, value);
        insert("name", text(CHECK_KEY));
        insert("kind", text(kind.name));
        insert("level", text(ProbeLevel::Liveness.name()));
        let raw =
            RawProbe::from_value(Spanned::new(span.clone(), DeValue::Table(settings)), SETTINGS, *self)?;
        let Some(raw) = raw else { return Ok(None) };
        self.read_probe(&raw, CHECK_KEY.to_owned(), &HealthSettings::default(), &[], &ProbeTargets::default())
            .map(Some)
    }
}

/// A kind of probe that can be used as a check.
#[derive(Clone, Copy)]
struct CheckKind {
    name: &'static str,
    /// The setting of the probe that receives the value in `check = { NAME = VALUE }`.
    value_setting: &'static str,
}

fn check_kinds() -> impl Iterator<Item = CheckKind> {
    KINDS.iter().filter_map(|entry| {
        Some(CheckKind { name: entry.names.first()?, value_setting: entry.check_setting? })
    })
}
