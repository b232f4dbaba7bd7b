//! Settings that an earlier release accepted, and that are known to be unsafe now. `palisade check config` and a reload refuse them. An agent
//! that starts with them holds back the workloads concerned, and nothing else: the file of a running cluster never keeps a host from its
//! peers.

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

/// One such finding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigHazard {
    error: ConfigError,
    pub(crate) blocked_workloads: Vec<WorkloadId>,
    pub(crate) blocked_device: Option<DeviceId>,
}

impl ConfigHazard {
    /// One for which no workload and no device is held back.
    pub(crate) fn non_blocking(error: ConfigError) -> Self {
        Self { error, blocked_workloads: Vec::new(), blocked_device: None }
    }

    /// The fault, its place, and the way out.
    #[must_use]
    pub fn error(&self) -> &ConfigError {
        &self.error
    }

    /// Whether no workload and no fence device is held back because of it.
    #[must_use]
    pub fn blocks_nothing(&self) -> bool {
        self.blocked_workloads.is_empty() && self.blocked_device.is_none()
    }
}

impl ConfigReader<'_> {
    /// SAFE-10: time-outs with which a healthy host loses its workloads or its power.
    pub(crate) fn timing_hazards(
        &self,
        harms: Vec<TimingRisk>,
        settings: &SettingSpans,
    ) -> Vec<ConfigHazard> {
        let hazard = |(contradiction, harm): TimingRisk| {
            let mut error = self.contradiction_error(vec![contradiction], settings);
            error.0.help = format!("change one of the time-outs in this condition. Otherwise, {harm}");
            ConfigHazard::non_blocking(error)
        };
        harms.into_iter().map(hazard).collect()
    }

    /// Settings whose effect differs from their obvious meaning.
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
            let (lower, what) = (
                name.get_ref().to_ascii_lowercase(),
                format!("host name `{}` (ignoring upper and lower case)", name.get_ref()),
            );
            let help = "write a name that differs in more than upper and lower case";
            if let Err(error) = self.check_unique(&mut names, lower, name.span(), &what, help) {
                add(error);
            }
        }
        for (raw, probe) in raw_probes.iter().zip(probes) {
            let Some((settings, what, help)) = probe.kind.misleading_settings() else { continue };
            if let Some(written) = settings.iter().find_map(|setting| raw.setting_span(setting)) {
                add(self.error(written, what, help));
            }
        }
        hazards
    }

    /// SAFE-4: a device that says which machine it switches, and that is another host's: `fences` was left as it stood where the device was
    /// copied from.
    pub(crate) fn wrong_host_hazards(
        &self,
        raw: &[RawDevice<'_>],
        devices: &[Device],
        hosts: &[Host],
    ) -> Vec<ConfigHazard> {
        let mut hazards = Vec::new();
        for (id, (raw, device)) in (0u16..).map(DeviceId).zip(raw.iter().zip(devices)) {
            let written = raw.setting_span("guid").or_else(|| raw.setting_span("uuid"));
            let (Some(uuid), Some(written)) = (device.kind.uuid(), written) else { continue };
            let is_its =
                |host: &&Host| DeviceIdentity(hex_digits(host.machine_id.bytes())).is_same_uuid(uuid);
            let Some(owner) = hosts.iter().find(is_its).filter(|owner| owner.id != device.target_host) else {
                continue;
            };
            let (owner, fenced) = (&owner.name, raw.target_host());
            let what = format!(
                "device `{}` fences host `{fenced}`, but has the UUID of host `{owner}`",
                device.name
            );
            let help = format!(
                "write fences = \"{owner}\", or write the UUID of host `{fenced}`. Otherwise, a fence of host `{fenced}` powers off host `{owner}`"
            );
            hazards.push(ConfigHazard {
                error: self.error(written, what, &help),
                blocked_workloads: Vec::new(),
                blocked_device: Some(id),
            });
        }
        hazards
    }

    /// Parts that would take an address from a host or a fence device.
    pub(crate) fn taken_address_hazards(
        &self,
        raw: &[Spanned<RawWorkload>],
        parts: &[Vec<RawPart<'_>>],
        hosts: &[Host],
        devices: &[Device],
    ) -> Vec<ConfigHazard> {
        let of_workload = |(workload, parts): (&Spanned<RawWorkload>, &Vec<RawPart<'_>>)| {
            let errors = parts.iter().filter_map(|part| self.taken_address_error(part, hosts, devices));
            let hazard = |error| ConfigHazard {
                error,
                blocked_workloads: vec![workload.get_ref().id()],
                blocked_device: None,
            };
            errors.map(hazard).collect::<Vec<_>>()
        };
        raw.iter().zip(parts).flat_map(of_workload).collect()
    }

    /// A workload has one register of complete copies. With a second part that copies data, it never starts.
    pub(crate) fn double_replication_hazards(
        &self,
        raw: &[Spanned<RawWorkload>],
        parts: &[Vec<RawPart<'_>>],
    ) -> Vec<ConfigHazard> {
        let of_workload = |(workload, parts): (&RawWorkload, &Vec<RawPart<'_>>)| {
            let read = parts.iter().filter_map(|part| part.read(self).ok());
            let (_, second) = read.filter(|(kind, _)| kind.is_replicated()).nth(1)?;
            let what =
                format!("workload `{}` has more than one part that replicates data", workload.name.get_ref());
            let help = "make a workload of each of these parts. For several disks, write one DRBD resource with a `volume` for each disk";
            Some(ConfigHazard {
                error: self.error(second.span, what, help),
                blocked_workloads: vec![workload.id()],
                blocked_device: None,
            })
        };
        raw.iter().map(Spanned::get_ref).zip(parts).filter_map(of_workload).collect()
    }

    /// SAFE-1: two workloads that start one thing are placed on two hosts, and it runs twice.
    pub(crate) fn shared_resource_hazards(
        &self,
        raw: &[Spanned<RawWorkload>],
        parts: &[Vec<RawPart<'_>>],
    ) -> Vec<ConfigHazard> {
        let mut seen: Vec<(&RawWorkload, ExclusiveResources)> = Vec::new();
        let mut hazards = Vec::new();
        let each = raw.iter().map(Spanned::get_ref).zip(parts);
        for (workload, part) in
            each.flat_map(|(workload, parts)| parts.iter().map(move |part| (workload, part)))
        {
            let Ok((_, starts)) = part.read(self) else { continue };
            let again = seen.iter().find_map(|(other, earlier)| {
                let same = |thing: &&ExclusiveResource| {
                    let is_same = earlier.resources.iter().any(|other| other.identity == thing.identity);
                    is_same && (!thing.is_host_local || other.shares_a_host_with(workload))
                };
                Some((*other, earlier, starts.resources.iter().find(same)?))
            });
            if let Some((other, earlier, ExclusiveResource { description: what, kind_name: own, .. })) = again
            {
                let help = format!(
                    "write another {own}, or remove one of the two workloads. Otherwise, the same {own} could run on two hosts at once"
                );
                let error = self.duplicate_error(&earlier.span, starts.span.clone(), what, &help);
                let holds = [other, workload].map(RawWorkload::id).to_vec();
                hazards.push(ConfigHazard { error, blocked_workloads: holds, blocked_device: None });
            }
            seen.push((workload, starts));
        }
        hazards
    }
}
