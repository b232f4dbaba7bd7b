//! Settings that an earlier release accepted, and that are known to be unsafe now. `palisade check config` and a reload refuse them. An agent
//! that starts with them holds back the workloads concerned, and nothing else: the file of a running cluster never keeps a host from its
//! peers.

use palisade_ladder::{DeviceId, DeviceIdentity};
use palisade_proto::WorkloadId;
use toml::Spanned;

use crate::device::{Device, RawDevice};
use crate::error::ConfigError;
use crate::host::{Host, RawHost};
use crate::limits::Harm;
use crate::machine::hex_digits;
use crate::part::{RawPart, Starts, Thing};
use crate::probe::{Probe, RawProbe};
use crate::source::{Occurrences, Source};
use crate::timing::Settings;
use crate::workload::RawWorkload;

/// One such finding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hazard {
    error: ConfigError,
    pub(crate) holds: Vec<WorkloadId>,
    pub(crate) device: Option<DeviceId>,
}

impl Hazard {
    /// One for which no workload and no device is held back.
    pub(crate) fn of_nothing(error: ConfigError) -> Self {
        Self { error, holds: Vec::new(), device: None }
    }

    /// The fault, its place, and the way out.
    #[must_use]
    pub fn error(&self) -> &ConfigError {
        &self.error
    }

    /// Whether no workload and no fence device is held back because of it.
    #[must_use]
    pub fn holds_nothing(&self) -> bool {
        self.holds.is_empty() && self.device.is_none()
    }
}

impl Source<'_> {
    /// SAFE-10: time-outs with which a healthy host loses its workloads or its power.
    pub(crate) fn untimely(&self, harms: Vec<Harm>, settings: &Settings) -> Vec<Hazard> {
        let hazard = |(contradiction, harm): Harm| {
            let mut error = self.contradictory(vec![contradiction], settings);
            error.0.help = format!("change one of the time-outs in this condition. Otherwise, {harm}");
            Hazard::of_nothing(error)
        };
        harms.into_iter().map(hazard).collect()
    }

    /// Settings whose effect differs from their obvious meaning.
    pub(crate) fn confusing(
        &self,
        raw_hosts: &[Spanned<RawHost>],
        raw_probes: &[RawProbe<'_>],
        probes: &[Probe],
    ) -> Vec<Hazard> {
        let mut hazards = Vec::new();
        let mut add = |error: ConfigError| hazards.push(Hazard::of_nothing(error));
        let mut names: Occurrences<String> = Occurrences::new();
        for name in raw_hosts.iter().map(|host| &host.get_ref().name) {
            let (lower, what) = (
                name.get_ref().to_ascii_lowercase(),
                format!("host name `{}` (ignoring upper and lower case)", name.get_ref()),
            );
            let help = "write a name that differs in more than upper and lower case";
            if let Err(error) = self.once(&mut names, lower, name.span(), &what, help) {
                add(error);
            }
        }
        for (raw, probe) in raw_probes.iter().zip(probes) {
            let Some((settings, what, help)) = probe.kind.confusing() else { continue };
            if let Some(written) = settings.iter().find_map(|setting| raw.written(setting)) {
                add(self.error(written, what, help));
            }
        }
        hazards
    }

    /// SAFE-4: a device that says which machine it switches, and that is another host's: `fences` was left as it stood where the device was
    /// copied from.
    pub(crate) fn misplaced(&self, raw: &[RawDevice<'_>], devices: &[Device], hosts: &[Host]) -> Vec<Hazard> {
        let mut hazards = Vec::new();
        for (id, (raw, device)) in (0u16..).map(DeviceId).zip(raw.iter().zip(devices)) {
            let written = raw.written("guid").or_else(|| raw.written("uuid"));
            let (Some(uuid), Some(written)) = (device.kind.uuid(), written) else { continue };
            let is_its = |host: &&Host| DeviceIdentity(hex_digits(host.machine.bytes())).is_same_uuid(uuid);
            let Some(owner) = hosts.iter().find(is_its).filter(|owner| owner.id != device.fences) else {
                continue;
            };
            let (owner, fenced) = (&owner.name, raw.fences());
            let what = format!(
                "device `{}` fences host `{fenced}`, but has the UUID of host `{owner}`",
                device.name
            );
            let help = format!(
                "write fences = \"{owner}\", or write the UUID of host `{fenced}`. Otherwise, a fence of host `{fenced}` powers off host `{owner}`"
            );
            hazards.push(Hazard {
                error: self.error(written, what, &help),
                holds: Vec::new(),
                device: Some(id),
            });
        }
        hazards
    }

    /// Parts that would take an address from a host or a fence device.
    pub(crate) fn robbed(
        &self,
        raw: &[Spanned<RawWorkload>],
        parts: &[Vec<RawPart<'_>>],
        hosts: &[Host],
        devices: &[Device],
    ) -> Vec<Hazard> {
        let of_workload = |(workload, parts): (&Spanned<RawWorkload>, &Vec<RawPart<'_>>)| {
            let errors = parts.iter().filter_map(|part| self.taken_address(part, hosts, devices));
            let hazard = |error| Hazard { error, holds: vec![workload.get_ref().id()], device: None };
            errors.map(hazard).collect::<Vec<_>>()
        };
        raw.iter().zip(parts).flat_map(of_workload).collect()
    }

    /// A workload has one register of complete copies. With a second part that copies data, it never starts.
    pub(crate) fn copied_twice(
        &self,
        raw: &[Spanned<RawWorkload>],
        parts: &[Vec<RawPart<'_>>],
    ) -> Vec<Hazard> {
        let of_workload = |(workload, parts): (&RawWorkload, &Vec<RawPart<'_>>)| {
            let read = parts.iter().filter_map(|part| part.read(self).ok());
            let (_, second) = read.filter(|(kind, _)| kind.copies_data()).nth(1)?;
            let what =
                format!("workload `{}` has more than one part that replicates data", workload.name.get_ref());
            let help = "make a workload of each of these parts. For several disks, write one DRBD resource with a `volume` for each disk";
            Some(Hazard {
                error: self.error(second.span, what, help),
                holds: vec![workload.id()],
                device: None,
            })
        };
        raw.iter().map(Spanned::get_ref).zip(parts).filter_map(of_workload).collect()
    }

    /// SAFE-1: two workloads that start one thing are placed on two hosts, and it runs twice.
    pub(crate) fn doubled(&self, raw: &[Spanned<RawWorkload>], parts: &[Vec<RawPart<'_>>]) -> Vec<Hazard> {
        let mut seen: Vec<(&RawWorkload, Starts)> = Vec::new();
        let mut hazards = Vec::new();
        let each = raw.iter().map(Spanned::get_ref).zip(parts);
        for (workload, part) in
            each.flat_map(|(workload, parts)| parts.iter().map(move |part| (workload, part)))
        {
            let Ok((_, starts)) = part.read(self) else { continue };
            let again = seen.iter().find_map(|(other, earlier)| {
                let same = |thing: &&Thing| {
                    let is_same = earlier.things.iter().any(|other| other.identity == thing.identity);
                    is_same && (!thing.is_of_host || other.shares_a_host_with(workload))
                };
                Some((*other, earlier, starts.things.iter().find(same)?))
            });
            if let Some((other, earlier, Thing { what, own, .. })) = again {
                let help = format!(
                    "write another {own}, or remove one of the two workloads. Otherwise, the same {own} could run on two hosts at once"
                );
                let error = self.used_twice(&earlier.span, starts.span.clone(), what, &help);
                let holds = [other, workload].map(RawWorkload::id).to_vec();
                hazards.push(Hazard { error, holds, device: None });
            }
            seen.push((workload, starts));
        }
        hazards
    }
}
