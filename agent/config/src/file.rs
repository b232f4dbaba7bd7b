//! Parses the text of a configuration file into a validated [`Cluster`].
//!
//! Parsing has two stages. The first deserialises the TOML into `Raw…` types, which keep the location of each
//! value. The second passes each table to its own module for validation, in an order in which a table refers
//! only to tables that have been read. Only the first error is reported, so the order determines which error
//! the user sees.

use core::cell::RefCell;

use serde::Deserialize;
use toml::Spanned;
use toml::de::{DeTable, Deserializer};

use crate::backup::{self, RawBackup};
use crate::cluster::{Cluster, OnQuorumLoss, RawCluster};
use crate::config_reader::ConfigReader;
use crate::config_with_text::TimingOverride;
use crate::contradiction::TimingContradiction;
use crate::device::{self, RawDevice};
use crate::disturbance_tolerance::all_have_redundant_links;
use crate::drills::RawDrills;
use crate::error::{ConfigError, SourceExcerpt};
use crate::fencing::RawFencing;
use crate::hazard::ConfigHazard;
use crate::health::RawHealth;
use crate::host::RawHost;
use crate::metrics::RawMetrics;
use crate::notify::{NotifyEvent, RawChannel};
use crate::operator::RawOperator;
use crate::part::RawPart;
use crate::plan::{CHECK_PLANS_JOB, PlanContext, RawPlan};
use crate::probe::{self, Job, Probe, ProbeTargets, RawProbe};
use crate::reminders::RawSecretAgeReminders;
use crate::signed_orders::RawOrders;
use crate::storage::RawStorage;
use crate::telemetry::RawTelemetry;
use crate::timing::{RawTiming, SettingSpans, TimingProfile};
use crate::timing_check::{RiskContext, find_contradictions, find_risks};
use crate::update::RawUpdate;
use crate::watchdog::RawWatchdog;
use crate::witness::RawWitness;
use crate::workload::RawWorkload;

/// SAFE-12: the maximum size of the file. A file with 32 hosts and 256 workloads needs a tenth of this.
pub(crate) const TEXT_MAX: usize = 1 << 20;

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a configuration")]
pub(crate) struct RawConfigFile {
    pub(crate) cluster: RawCluster,
    #[serde(default)]
    pub(crate) timing: RawTiming,
    pub(crate) watchdog: Option<Spanned<RawWatchdog>>,
    pub(crate) witness: Option<RawWitness>,
    pub(crate) telemetry: Option<RawTelemetry>,
    pub(crate) metrics: Option<RawMetrics>,
    #[serde(default)]
    pub(crate) fencing: RawFencing,
    #[serde(default)]
    pub(crate) host: Vec<Spanned<RawHost>>,
    /// Valid devices and probes have already been removed from the document by
    /// [`RawTableWithKind`](crate::kind_table::RawTableWithKind). This field and `_probe` only report a value
    /// of the wrong type.
    #[serde(default, rename = "device")]
    _device: Vec<TablePlaceholder>,
    #[serde(default)]
    pub(crate) storage: Vec<Spanned<RawStorage>>,
    #[serde(default)]
    pub(crate) workload: Vec<Spanned<RawWorkload>>,
    #[serde(default)]
    pub(crate) backup: Vec<Spanned<RawBackup>>,
    #[serde(default)]
    pub(crate) notify: Vec<Spanned<RawChannel>>,
    #[serde(default)]
    pub(crate) drills: RawDrills,
    #[serde(default)]
    pub(crate) plan: Vec<Spanned<RawPlan>>,
    #[serde(default)]
    pub(crate) update: RawUpdate,
    #[serde(default)]
    pub(crate) reminders: RawSecretAgeReminders,
    #[serde(default)]
    pub(crate) health: RawHealth,
    #[serde(default, rename = "probe")]
    _probe: Vec<TablePlaceholder>,
    #[serde(default)]
    pub(crate) operator: Vec<Spanned<RawOperator>>,
    pub(crate) orders: Option<Spanned<RawOrders>>,
}

#[derive(Deserialize)]
#[serde(expecting = "a table")]
struct TablePlaceholder {}

/// The whole file after deserialising. Devices, probes, checks and parts are taken out of the document
/// first, because their settings depend on their kind.
struct RawDocument<'t> {
    tables: RawConfigFile,
    devices: Vec<RawDevice<'t>>,
    probes: Vec<RawProbe<'t>>,
    /// The validated `check` of each workload.
    checks: Vec<Option<Probe>>,
    /// The parts of each workload.
    parts: Vec<Vec<RawPart<'t>>>,
}

impl Cluster {
    /// Parses and validates a configuration. `file_name` is used in error messages.
    ///
    /// # Errors The first mistake found. Contradictions between timeouts are all reported together (SAFE-10).
    pub fn parse(text: &str, file_name: &str) -> Result<Self, ConfigError> {
        Self::parse_with(text, file_name, &[])
    }

    /// Like [`Self::parse`], but applies `overrides` before the timeouts are checked against one another.
    pub(crate) fn parse_with(
        text: &str,
        file_name: &str,
        overrides: &[TimingOverride],
    ) -> Result<Self, ConfigError> {
        let deferred_errors = &RefCell::default();
        let reader = ConfigReader { text, file_name, sibling_settings: &[], deferred_errors };
        Self::read(reader, overrides).map_err(|error| {
            // If the same line also has a deferred (non-fatal) error, that mistake has probably caused this
            // error. Report the deferred error instead, because it describes the cause.
            let line_of = |error: &ConfigError| error.line_column().map(|(line, _)| line);
            let Some(line) = line_of(&error) else { return error };
            deferred_errors
                .take()
                .into_iter()
                .find(|deferred| line_of(deferred) == Some(line))
                .unwrap_or(error)
        })
    }

    fn read(reader: ConfigReader<'_>, overrides: &[TimingOverride]) -> Result<Self, ConfigError> {
        let RawDocument { tables: raw, devices: raw_devices, probes: raw_probes, checks, parts: raw_parts } =
            reader.deserialize_document()?;
        let mut setting_spans = SettingSpans::new();

        let cluster_name = reader.read_cluster_name(&raw.cluster)?;
        let profile = reader.read_timing_profile(&raw.cluster)?;
        let explicit_on_quorum_loss = reader.read_on_quorum_loss(&raw.cluster)?;
        let keys = reader.read_keys(raw.cluster.keys.span(), raw.cluster.keys.get_ref())?;
        let hosts = reader.read_hosts(&raw.host)?;
        let sites = reader.read_sites(&raw, &hosts)?;

        let prefers_short_grace =
            raw.watchdog.is_some() && all_have_redundant_links(&hosts) && raw.timing.has_independent_links();
        let mut timing = reader.read_timing(&raw.timing, profile, prefers_short_grace, &mut setting_spans)?;
        let assumes_independent_links =
            prefers_short_grace && timing.fence_delay.0 > 0 && !raw.timing.has_explicit_grace_choice();
        for timing_override in overrides {
            timing_override.apply(&mut timing);
            // An error must not point at the overridden line of the file.
            setting_spans.remove(&timing_override.setting_name());
        }
        let watchdog = raw
            .watchdog
            .as_ref()
            .map(|raw| reader.read_watchdog(raw.get_ref(), &mut setting_spans))
            .transpose()?;
        if let (Some(raw), Some(OnQuorumLoss::Keep)) = (&raw.watchdog, explicit_on_quorum_loss) {
            // SAFE-3: with `keep`, no watchdog is armed, so none could prove that a host is off.
            let message = "[watchdog] cannot be used with on_quorum_loss = \"keep\"";
            return Err(reader.error(
                raw.span(),
                message,
                "remove [watchdog], or write on_quorum_loss = \"stop\"",
            ));
        }
        let witness = raw.witness.as_ref().map(|raw| reader.read_witness(raw, &keys)).transpose()?;
        let telemetry = raw.telemetry.as_ref().map(|raw| reader.read_telemetry(raw)).transpose()?;
        let metrics_address = raw.metrics.as_ref().map(|raw| reader.read_listen_address(&raw.listen));
        let fencing = reader.read_fencing(&raw.fencing, hosts.len())?;
        let storages = reader.read_storages(&raw.storage)?;
        let devices = reader.read_devices(&raw_devices, &hosts, &storages, &mut setting_spans)?;
        let health = reader.read_health(&raw.health)?;
        let workloads = reader.read_workloads(&raw.workload, &raw_parts, checks, &hosts, &storages)?;
        let workloads = reader.apply_site_settings(&raw.workload, &raw_parts, workloads, &sites)?;
        reader.reject_taken_addresses(&raw_parts, &hosts, &devices)?;
        let (backups, guest_backup) = reader.read_backups(&raw.backup, &workloads)?;
        let channels = reader.read_channels(&raw.notify)?;
        let has_plan_channel = channels.iter().any(|channel| channel.events.contains(&NotifyEvent::Plan));
        let plans = reader.read_plans(
            &raw.plan,
            &PlanContext { hosts: &hosts, workloads: &workloads, backups: &backups, has_plan_channel },
        )?;
        let reminders = reader.read_reminders(&raw.reminders)?;

        let mut jobs = backup::job_probes(&backups, guest_backup.as_ref());
        jobs.extend(channels.iter().map(|channel| Job::named(channel.job_name())));
        if !plans.is_empty() {
            jobs.push(Job::named(CHECK_PLANS_JOB.to_owned()));
        }
        if let Some(name) = reminders.job_name() {
            jobs.push(Job::named(name.to_owned()));
        }
        let probe_targets = ProbeTargets {
            jobs: &jobs,
            storages: &storages,
            has_workloads: !workloads.is_empty(),
            has_witness: witness.is_some(),
            has_devices: !devices.is_empty(),
        };
        let probes = reader.read_probes(&raw_probes, &health, &hosts, &probe_targets)?;

        let drills = reader.read_drills(&raw.drills)?;
        let operators = reader.read_operators(&raw.operator)?;
        let orders =
            raw.orders.as_ref().map(|raw| reader.read_signed_orders(raw, telemetry.is_some(), &operators));

        let stop_implied_by_watchdog = explicit_on_quorum_loss.is_none()
            && watchdog.is_some()
            && OnQuorumLoss::default_for(&timing, false, &devices) == OnQuorumLoss::Keep;
        let on_quorum_loss = explicit_on_quorum_loss
            .unwrap_or_else(|| OnQuorumLoss::default_for(&timing, watchdog.is_some(), &devices));
        let risk_context = RiskContext {
            host_count: hosts.len(),
            has_witness: witness.is_some(),
            has_sites: !sites.is_empty(),
            on_quorum_loss,
        };
        let risks = find_risks(&timing, watchdog.as_ref(), risk_context);
        let hazards = [
            reader.shared_resource_hazards(&raw.workload, &raw_parts),
            reader.double_replication_hazards(&raw.workload, &raw_parts),
            reader.taken_address_hazards(&raw.workload, &raw_parts, &hosts, &devices),
            reader.wrong_host_hazards(&raw_devices, &devices, &hosts),
            reader.misleading_setting_hazards(&raw.host, &raw_probes, &probes),
            reader.timing_hazards(risks, &setting_spans),
            reader.deferred_errors.take().into_iter().map(ConfigHazard::non_blocking).collect(),
        ]
        .concat();

        // SAFE-10: a configuration whose timeouts contradict one another does not load, so no agent can run
        // with it.
        let contradictions = find_contradictions(&timing, watchdog.as_ref(), witness.is_some(), &devices);
        if !contradictions.is_empty() {
            return Err(reader.contradiction_error(contradictions, &setting_spans));
        }
        let revision = raw
            .cluster
            .revision
            .as_ref()
            .map(|number| reader.read_number(number, 0..=i64::from(u32::MAX), "revision"));
        Ok(Self {
            name: cluster_name,
            profile,
            on_quorum_loss,
            stop_implied_by_watchdog,
            has_direct_cable: raw.cluster.direct_cable,
            allows_agent_push: match &raw.cluster.push_by {
                Some(text) => reader.read_choice(text, "`push_by`", &[("ssh", false), ("agents", true)])?,
                None => false,
            },
            power_down_timeout: reader.read_duration_or(
                raw.cluster.power_down_within.as_ref(),
                crate::cluster::DEFAULT_POWER_DOWN_TIMEOUT,
            )?,
            web_url: raw.cluster.web_url.as_ref().map(|url| reader.read_web_url(url)).transpose()?,
            revision: revision.transpose()?.unwrap_or(0),
            keys,
            timing,
            assumes_independent_links,
            watchdog,
            witness,
            telemetry,
            metrics_address: metrics_address.transpose()?,
            fencing,
            hosts,
            sites,
            devices,
            storages,
            workloads,
            backups,
            guest_backup,
            notify_channels: channels,
            drills,
            plans,
            update: reader.read_update(&raw.update)?,
            reminders,
            operators,
            signed_orders: orders.transpose()?,
            host_checks: reader.read_host_checks(&raw.health, &health)?,
            health,
            probes,
            hazards,
        })
    }
}

impl<'t> ConfigReader<'t> {
    fn deserialize_document(self) -> Result<RawDocument<'t>, ConfigError> {
        if self.text.len() > TEXT_MAX {
            let message = format!("the file has {} bytes, more than {TEXT_MAX}", self.text.len());
            let help = "check that the path of the configuration file is correct";
            return Err(self.error_without_span(message, help));
        }
        let mut document = DeTable::parse(self.text).map_err(|error| self.syntax_error(&error))?;
        self.check_shape(document.get_ref())?;

        let devices =
            RawDevice::take_all_from_document(document.get_mut(), "device", device::SETTINGS, self)?;
        let probes = RawProbe::take_all_from_document(document.get_mut(), "probe", probe::SETTINGS, self)?;
        let checks = self.take_checks(document.get_mut())?;
        let parts = RawPart::take_all(document.get_mut(), self)?;
        let tables = RawConfigFile::deserialize(Deserializer::from(document))
            .map_err(|error| self.toml_error(&error))?;
        Ok(RawDocument { tables, devices, probes, checks, parts })
    }

    fn read_timing_profile(&self, raw: &RawCluster) -> Result<TimingProfile, ConfigError> {
        let Some(text) = &raw.profile else { return Ok(TimingProfile::Default) };
        let profiles =
            [("default", TimingProfile::Default), ("fast", TimingProfile::Fast), ("wan", TimingProfile::Wan)];
        self.read_choice(text, "profile", &profiles)
    }

    /// Returns `None` if the setting is absent, because its default depends on other tables.
    fn read_on_quorum_loss(&self, raw: &RawCluster) -> Result<Option<OnQuorumLoss>, ConfigError> {
        let Some(text) = &raw.on_quorum_loss else { return Ok(None) };
        let choices = [("stop", OnQuorumLoss::Stop), ("keep", OnQuorumLoss::Keep)];
        self.read_choice(text, "`on_quorum_loss`", &choices).map(Some)
    }

    /// Combines all contradictions into one error, which points at a setting of the first one.
    pub(crate) fn contradiction_error(
        &self,
        contradictions: Vec<TimingContradiction>,
        setting_spans: &SettingSpans,
    ) -> ConfigError {
        let location_of = |contradiction: &TimingContradiction| {
            let span = contradiction.settings.iter().find_map(|setting| setting_spans.get(setting))?;
            Some(SourceExcerpt::from_span(self.text, span))
        };
        let notes = contradictions.iter().skip(1).map(|contradiction| match location_of(contradiction) {
            Some(location) => format!("{contradiction} (line {})", location.line_number()),
            None => contradiction.to_string(),
        });
        let message = contradictions.first().map(ToString::to_string).unwrap_or_default();
        let help = "change one of the two timeouts in each condition that this message lists";
        let mut error = self.error_without_span(message, help);
        error.0.excerpt = contradictions.first().and_then(location_of);
        error.0.notes = notes.collect();
        error.0.contradictions = contradictions;
        error
    }
}
