//! From the text of a file to a checked [`Cluster`]: each table is read by its own file, in an order in which everything that a table names is
//! known.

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
use crate::notify::{NotifyChannel, NotifyEvent, RawChannel};
use crate::operator::RawOperator;
use crate::part::RawPart;
use crate::plan::{CHECK_PLANS_JOB, PlanContext, RawPlan};
use crate::probe::{self, ProbeTargets, RawProbe};
use crate::reminders::RawSecretAgeReminders;
use crate::signed_orders::RawOrders;
use crate::storage::RawStorage;
use crate::telemetry::RawTelemetry;
use crate::timing::{RawTiming, SettingSpans, TimingProfile};
use crate::timing_check::{find_contradictions, find_risks};
use crate::update::RawUpdate;
use crate::watchdog::RawWatchdog;
use crate::witness::RawWitness;
use crate::workload::RawWorkload;

/// The largest configuration that is read (SAFE-12): 32 hosts and 256 workloads need a tenth of it.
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
    /// Only what is not a list of tables: [`RawTableWithKind`](crate::kind_table::RawTableWithKind) has taken the others.
    #[serde(default, rename = "device")]
    _device: Vec<NoTable>,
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
    _probe: Vec<NoTable>,
    #[serde(default)]
    pub(crate) operator: Vec<Spanned<RawOperator>>,
    pub(crate) orders: Option<Spanned<RawOrders>>,
}

#[derive(Deserialize)]
#[serde(expecting = "a table")]
struct NoTable {}

impl Cluster {
    /// Reads and checks a whole configuration. `name` is what messages call the file.
    ///
    /// # Errors
    /// The first mistake found, with its place and the way out; all contradictions between time-outs together (SAFE-10).
    pub fn parse(text: &str, name: &str) -> Result<Self, ConfigError> {
        Self::parse_with(text, name, &[])
    }

    /// Reads and checks a configuration with some of its times replaced, before they are checked against one another.
    pub(crate) fn parse_with(
        text: &str,
        name: &str,
        overrides: &[TimingOverride],
    ) -> Result<Self, ConfigError> {
        let doubts = RefCell::default();
        let source = ConfigReader { text, file_name: name, sibling_settings: &[], deferred_errors: &doubts };
        // What an earlier release made of a doubtful line may be wrong, too. The doubt says what the user has to correct.
        Self::read(source, overrides).map_err(|error| {
            let line = error.line_column().map(|(line, _)| line);
            let is_there =
                |doubt: &ConfigError| line.is_some() && doubt.line_column().map(|(line, _)| line) == line;
            doubts.take().into_iter().find(is_there).unwrap_or(error)
        })
    }

    fn read(source: ConfigReader<'_>, overrides: &[TimingOverride]) -> Result<Self, ConfigError> {
        let text = source.text;
        if text.len() > TEXT_MAX {
            let what = format!("the file has {} bytes, more than {TEXT_MAX}", text.len());
            return Err(
                source.error_without_span(what, "check that the path of the configuration file is correct")
            );
        }
        let mut document = DeTable::parse(text).map_err(|error| source.syntax_error(&error))?;
        source.check_shape(document.get_ref())?;
        let raw_devices =
            RawDevice::take_all_from_document(document.get_mut(), "device", device::SETTINGS, source)?;
        let raw_probes =
            RawProbe::take_all_from_document(document.get_mut(), "probe", probe::SETTINGS, source)?;
        let checks = source.take_checks(document.get_mut())?;
        let raw_parts = RawPart::take_all(document.get_mut(), source)?;
        let raw = RawConfigFile::deserialize(Deserializer::from(document));
        let raw = raw.map_err(|error| source.toml_error(&error))?;
        let mut settings = SettingSpans::new();

        let cluster_name = source.read_cluster_name(&raw.cluster)?;
        let profile = match &raw.cluster.profile {
            Some(text) => {
                let profiles = [
                    ("default", TimingProfile::Default),
                    ("fast", TimingProfile::Fast),
                    ("wan", TimingProfile::Wan),
                ];
                source.read_choice(text, "profile", &profiles)?
            }
            None => TimingProfile::Default,
        };
        let choices = [("stop", OnQuorumLoss::Stop), ("keep", OnQuorumLoss::Keep)];
        let on_quorum_loss = raw.cluster.on_quorum_loss.as_ref();
        let on_quorum_loss =
            on_quorum_loss.map(|text| source.read_choice(text, "`on_quorum_loss`", &choices)).transpose()?;
        let keys = source.read_keys(raw.cluster.keys.span(), raw.cluster.keys.get_ref())?;
        let hosts = source.read_hosts(&raw.host)?;
        let sites = source.read_sites(&raw, &hosts)?;
        let is_hurried =
            raw.watchdog.is_some() && all_have_redundant_links(&hosts) && raw.timing.has_independent_links();
        let mut timing = source.read_timing(&raw.timing, profile, is_hurried, &mut settings)?;
        let assumes_independent_links =
            is_hurried && timing.fence_delay.0 > 0 && !raw.timing.has_explicit_grace_choice();
        for other in overrides {
            other.apply(&mut timing);
            // The setting in the file is no longer the cause.
            settings.remove(&other.setting_name());
        }
        let watchdog = raw
            .watchdog
            .as_ref()
            .map(|raw| source.read_watchdog(raw.get_ref(), &mut settings))
            .transpose()?;
        if let (Some(raw), Some(OnQuorumLoss::Keep)) = (&raw.watchdog, on_quorum_loss) {
            // SAFE-3: `keep` arms no watchdog and yields no WatchdogExpired.
            let what = "[watchdog] cannot be used with on_quorum_loss = \"keep\"";
            return Err(source.error(
                raw.span(),
                what,
                "remove [watchdog], or write on_quorum_loss = \"stop\"",
            ));
        }
        let witness = raw.witness.as_ref().map(|raw| source.read_witness(raw, &keys)).transpose()?;
        let telemetry = raw.telemetry.as_ref().map(|raw| source.read_telemetry(raw)).transpose()?;
        let listen = raw.metrics.as_ref().map(|raw| source.read_listen_address(&raw.listen));
        let fencing = source.read_fencing(&raw.fencing, hosts.len())?;
        let storages = source.read_storages(&raw.storage)?;
        let devices = source.read_devices(&raw_devices, &hosts, &storages, &mut settings)?;
        let health = source.read_health(&raw.health)?;
        let workloads = source.read_workloads(&raw.workload, &raw_parts, checks, &hosts, &storages)?;
        let workloads = source.apply_site_settings(&raw.workload, &raw_parts, workloads, &sites)?;
        source.refuse_taken_addresses(&raw_parts, &hosts, &devices)?;
        let (backups, guest_backup) = source.read_backups(&raw.backup, &workloads)?;
        let channels = source.read_channels(&raw.notify)?;
        let has_channel = channels.iter().any(|channel| channel.events.contains(&NotifyEvent::Plan));
        let plans = source.read_plans(
            &raw.plan,
            &PlanContext { hosts: &hosts, workloads: &workloads, backups: &backups, has_channel },
        )?;
        let reminders = source.read_reminders(&raw.reminders)?;
        let mut jobs = backup::job_probes(&backups, guest_backup.as_ref());
        let others =
            plans.first().map(|_| CHECK_PLANS_JOB).into_iter().chain(reminders.job_name()).map(str::to_owned);
        jobs.extend(channels.iter().map(NotifyChannel::job_name).chain(others).map(probe::Job::named));
        let has = ProbeTargets {
            jobs: &jobs,
            storages: &storages,
            has_workloads: !workloads.is_empty(),
            has_witness: witness.is_some(),
            has_devices: !devices.is_empty(),
        };
        let probes = source.read_probes(&raw_probes, &health, &hosts, &has)?;

        let drills = source.read_drills(&raw.drills)?;
        let operators = source.read_operators(&raw.operator)?;
        let orders =
            raw.orders.as_ref().map(|raw| source.read_signed_orders(raw, telemetry.is_some(), &operators));

        let stops_only_for_watchdog = on_quorum_loss.is_none()
            && watchdog.is_some()
            && OnQuorumLoss::default_for(&timing, false, &devices) == OnQuorumLoss::Keep;
        let on_quorum_loss = on_quorum_loss
            .unwrap_or_else(|| OnQuorumLoss::default_for(&timing, watchdog.is_some(), &devices));
        let kills = on_quorum_loss == OnQuorumLoss::Stop;
        let harms =
            find_risks(&timing, watchdog.as_ref(), witness.is_some(), kills, hosts.len(), !sites.is_empty());
        let hazards = [
            source.shared_resource_hazards(&raw.workload, &raw_parts),
            source.double_replication_hazards(&raw.workload, &raw_parts),
            source.taken_address_hazards(&raw.workload, &raw_parts, &hosts, &devices),
            source.wrong_host_hazards(&raw_devices, &devices, &hosts),
            source.misleading_setting_hazards(&raw.host, &raw_probes, &probes),
            source.timing_hazards(harms, &settings),
            source.deferred_errors.take().into_iter().map(ConfigHazard::non_blocking).collect(),
        ]
        .concat();

        // SAFE-10: a configuration whose time-outs contradict one another does not load, so nothing can arm with it.
        let found = find_contradictions(&timing, watchdog.as_ref(), witness.is_some(), &devices);
        if !found.is_empty() {
            return Err(source.contradiction_error(found, &settings));
        }
        let revision = raw
            .cluster
            .revision
            .as_ref()
            .map(|number| source.read_number(number, 0..=i64::from(u32::MAX), "revision"));
        Ok(Self {
            name: cluster_name,
            profile,
            on_quorum_loss,
            stop_implied_by_watchdog: stops_only_for_watchdog,
            has_direct_cable: raw.cluster.direct_cable,
            allows_agent_push: raw.cluster.push_by.as_ref().map_or(Ok(false), |text| {
                source.read_choice(text, "`push_by`", &[("ssh", false), ("agents", true)])
            })?,
            power_down_timeout: source.read_duration_or(
                raw.cluster.power_down_within.as_ref(),
                crate::cluster::DEFAULT_POWER_DOWN_TIMEOUT,
            )?,
            web_url: raw.cluster.web_url.as_ref().map(|url| source.read_web_url(url)).transpose()?,
            revision: revision.transpose()?.unwrap_or(0),
            keys,
            timing,
            assumes_independent_links,
            watchdog,
            witness,
            telemetry,
            metrics_address: listen.transpose()?,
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
            update: source.read_update(&raw.update)?,
            reminders,
            operators,
            signed_orders: orders.transpose()?,
            host_checks: source.read_host_checks(&raw.health, &health)?,
            health,
            probes,
            hazards,
        })
    }
}

impl ConfigReader<'_> {
    /// One message for all contradictions, at the first setting of the first one that stands in the file.
    pub(crate) fn contradiction_error(
        &self,
        found: Vec<TimingContradiction>,
        settings: &SettingSpans,
    ) -> ConfigError {
        let place = |contradiction: &TimingContradiction| {
            let span = contradiction.settings.iter().find_map(|setting| settings.get(setting))?;
            Some(SourceExcerpt::from_span(self.text, span))
        };
        let also = found.iter().skip(1).map(|contradiction| match place(contradiction) {
            Some(place) => format!("{contradiction} (line {})", place.line_number()),
            None => contradiction.to_string(),
        });
        let what = found.first().map(ToString::to_string).unwrap_or_default();
        let help = "change one of the two time-outs in each condition that this message lists";
        let mut error = self.error_without_span(what, help);
        error.0.excerpt = found.first().and_then(place);
        error.0.notes = also.collect();
        error.0.contradictions = found;
        error
    }
}
