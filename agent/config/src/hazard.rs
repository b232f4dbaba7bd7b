//! Finds *hazards*: settings that an earlier release accepted, but that are now known to be unsafe or
//! misleading.
//!
//! `palisade check config` and a reload reject a file with a hazard. An agent still starts with it, because
//! an upgrade must not keep a host out of a running cluster. The agent only refuses to use the workloads and
//! fence devices that the hazard affects.

use palisade_ladder::{DeviceId, DeviceIdentity};
use palisade_proto::WorkloadId;
use toml::Spanned;

use crate::config_reader::{ConfigReader, SeenValues};
use crate::device::{Device, RawDevice};
use crate::error::ConfigError;
use crate::host::{Host, RawHost};
use crate::machine::hex_digits;
use crate::part::{ExclusiveResource, ExclusiveResources, RawPart};
use crate::probe::{Probe, RawProbe};
use crate::timing::SettingSpans;
use crate::timing_check::TimingRisk;
use crate::workload::RawWorkload;

/// An unsafe or misleading setting, with the workloads and the fence device that must not be used because of
/// it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigHazard {
    error: ConfigError,
    pub(crate) blocked_workloads: Vec<WorkloadId>,
    pub(crate) blocked_device: Option<DeviceId>,
}

impl ConfigHazard {
    /// Creates a hazard that blocks neither a workload nor a device.
    pub(crate) fn non_blocking(error: ConfigError) -> Self {
        Self { error, blocked_workloads: Vec::new(), blocked_device: None }
    }

    /// The description of the hazard, with its location and the suggested fix.
    #[must_use]
    pub fn error(&self) -> &ConfigError {
        &self.error
    }

    /// Whether all workloads and fence devices can still be used.
    #[must_use]
    pub fn blocks_nothing(&self) -> bool {
        self.blocked_workloads.is_empty() && self.blocked_device.is_none()
    }
}

impl ConfigReader<'_> {
    /// SAFE-10: returns a hazard for each timeout that could stop the workloads of a healthy host, or get the
    /// host fenced.
    pub(crate) fn timing_hazards(
        &self,
        risks: Vec<TimingRisk>,
        settings: &SettingSpans,
    ) -> Vec<ConfigHazard> {
        let hazard = |TimingRisk { contradiction, consequence }| {
            let mut error = self.contradiction_error(vec![contradiction], settings);
            error.0.help = format!("change one of the timeouts in this condition. Otherwise, {consequence}");
            ConfigHazard::non_blocking(error)
        };
        risks.into_iter().map(hazard).collect()
    }

    /// Finds settings whose effect differs from their obvious meaning.
    pub(crate) fn misleading_setting_hazards(
        &self,
        raw_hosts: &[Spanned<RawHost>],
        raw_probes: &[RawProbe<'_>],
        probes: &[Probe],
    ) -> Vec<ConfigHazard> {
        let mut hazards = Vec::new();
        let mut add = |error: ConfigError| hazards.push(ConfigHazard::non_blocking(error));
        let mut names: SeenValues<String> = SeenValues::new();
        for name in raw_hosts.iter().map(|host| &host.get_ref().name) {
            let lowercase = name.get_ref().to_ascii_lowercase();
            let subject = format!("host name `{}` (ignoring upper and lower case)", name.get_ref());
            let help = "write a name that differs in more than upper and lower case";
            if let Err(error) = self.check_unique(&mut names, lowercase, name.span(), &subject, help) {
                add(error);
            }
        }
        for (raw, probe) in raw_probes.iter().zip(probes) {
            let Some((settings, message, help)) = probe.kind.misleading_settings() else { continue };
            if let Some(span) = settings.iter().find_map(|setting| raw.setting_span(setting)) {
                add(self.error(span, message, help));
            }
        }
        hazards
    }

    /// SAFE-4: finds devices whose UUID does not belong to the host that they fence, but to another one. This
    /// happens when a `[[device]]` is copied and its `fences` is not updated.
    pub(crate) fn wrong_host_hazards(
        &self,
        raw: &[RawDevice<'_>],
        devices: &[Device],
        hosts: &[Host],
    ) -> Vec<ConfigHazard> {
        let mut hazards = Vec::new();
        for (id, (raw, device)) in (0u16..).map(DeviceId).zip(raw.iter().zip(devices)) {
            let Some(uuid) = device.kind.uuid() else { continue };
            let Some(span) = raw.setting_span("guid").or_else(|| raw.setting_span("uuid")) else { continue };
            let has_uuid =
                |host: &&Host| DeviceIdentity(hex_digits(host.machine_id.bytes())).is_same_uuid(uuid);
            let Some(owner) = hosts.iter().find(has_uuid) else { continue };
            if owner.id == device.target_host {
                continue;
            }

            let owner = &owner.name;
            let fenced = raw.target_host();
            let message = format!(
                "device `{}` fences host `{fenced}`, but has the UUID of host `{owner}`",
                device.name
            );
            let help = format!(
                "write fences = \"{owner}\", or write the UUID of host `{fenced}`. Otherwise, fencing host `{fenced}` powers off host `{owner}`"
            );
            hazards.push(ConfigHazard {
                error: self.error(span, message, &help),
                blocked_workloads: Vec::new(),
                blocked_device: Some(id),
            });
        }
        hazards
    }

    /// Finds workload parts whose IP address already belongs to a host or a fence device.
    pub(crate) fn taken_address_hazards(
        &self,
        raw: &[Spanned<RawWorkload>],
        parts: &[Vec<RawPart<'_>>],
        hosts: &[Host],
        devices: &[Device],
    ) -> Vec<ConfigHazard> {
        let mut hazards = Vec::new();
        for (workload, parts) in raw.iter().map(Spanned::get_ref).zip(parts) {
            for error in parts.iter().filter_map(|part| self.taken_address_error(part, hosts, devices)) {
                hazards.push(ConfigHazard {
                    error,
                    blocked_workloads: vec![workload.id()],
                    blocked_device: None,
                });
            }
        }
        hazards
    }

    /// Finds workloads with two parts that replicate data. The cluster keeps only one record of in-sync
    /// replicas per workload, so such a workload would never start.
    pub(crate) fn double_replication_hazards(
        &self,
        raw: &[Spanned<RawWorkload>],
        parts: &[Vec<RawPart<'_>>],
    ) -> Vec<ConfigHazard> {
        let hazard_of = |(workload, parts): (&RawWorkload, &Vec<RawPart<'_>>)| {
            let valid_parts = parts.iter().filter_map(|part| part.read(self).ok());
            let (_, second) = valid_parts.filter(|(kind, _)| kind.is_replicated()).nth(1)?;
            let message =
                format!("workload `{}` has more than one part that replicates data", workload.name.get_ref());
            let help = "give each of these parts its own workload. For several disks, write one DRBD resource with a `volume` for each disk";
            Some(ConfigHazard {
                error: self.error(second.span, message, help),
                blocked_workloads: vec![workload.id()],
                blocked_device: None,
            })
        };
        raw.iter().map(Spanned::get_ref).zip(parts).filter_map(hazard_of).collect()
    }

    /// SAFE-1: finds workloads that start the same resource, such as a systemd unit or a VM. If they were
    /// placed on different hosts, the resource would run twice.
    pub(crate) fn shared_resource_hazards(
        &self,
        raw: &[Spanned<RawWorkload>],
        parts: &[Vec<RawPart<'_>>],
    ) -> Vec<ConfigHazard> {
        let mut seen: Vec<(&RawWorkload, ExclusiveResources)> = Vec::new();
        let mut hazards = Vec::new();
        for (workload, parts) in raw.iter().map(Spanned::get_ref).zip(parts) {
            for part in parts {
                let Ok((_, claimed)) = part.read(self) else { continue };
                let conflict = seen.iter().find_map(|(other, claimed_earlier)| {
                    let is_shared = |resource: &&ExclusiveResource| {
                        let is_same =
                            claimed_earlier.resources.iter().any(|earlier| earlier.is_same_as(resource));
                        is_same && (!resource.is_host_local || other.shares_a_host_with(workload))
                    };
                    Some((*other, claimed_earlier, claimed.resources.iter().find(is_shared)?))
                });
                if let Some((other, claimed_earlier, ExclusiveResource { description, kind_name, .. })) =
                    conflict
                {
                    let help = format!(
                        "write another {kind_name}, or remove one of the two workloads. Otherwise, the same {kind_name} could run on two hosts at once"
                    );
                    hazards.push(ConfigHazard {
                        error: self.duplicate_error(
                            &claimed_earlier.span,
                            claimed.span.clone(),
                            description,
                            &help,
                        ),
                        blocked_workloads: vec![other.id(), workload.id()],
                        blocked_device: None,
                    });
                }
                seen.push((workload, claimed));
            }
        }
        hazards
    }
}
