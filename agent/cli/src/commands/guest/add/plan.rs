//! What `palisade guest add` will change, and what stands against it. Nothing here asks a host.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use palisade_client::guests::GuestSpec;
use palisade_config::{ConfigWithText, quote_toml};
use palisade_guests::adoption::{AdoptionCandidate, DiscoveredGuest, HostFitness};

use super::{Options, naming};
use crate::command::CommandError;
use crate::config_change::edit_config_with_diff;
use crate::guests::configured_guests;
use crate::guests::processors::ProcessorComparison;
use crate::hosts::TargetHost;

/// The reasons for which a guest does not get `migrate = true`.
pub(super) const HOST_DEVICE_REASON: &str = "it has a device of its host, so a move restarts it";
pub(super) const INCOMPATIBLE_CPU_REASON: &str =
    "no other host has a processor that fits it, so a move restarts it";

/// A running guest, as all hosts see it.
pub(super) struct SurveyedGuest<'a> {
    pub(super) guest: GuestSpec,
    pub(super) candidate: AdoptionCandidate,
    pub(super) host: &'a TargetHost,
    pub(super) other_hosts: Vec<(&'a TargetHost, HostFitness)>,
    /// The hosts that are out of the cluster. Each checks the guest when it is back.
    pub(super) absent_hosts: Vec<String>,
    /// Of each other host.
    pub(super) processor_comparisons: Rc<[ProcessorComparison]>,
}

impl<'a> SurveyedGuest<'a> {
    /// The other hosts that have its disks.
    pub(super) fn hosts_sharing_disks(&self) -> impl Iterator<Item = &'a TargetHost> {
        self.other_hosts
            .iter()
            .filter(|(_, fitness)| !matches!(fitness, HostFitness::DisksNotShared(_)))
            .map(|(host, _)| *host)
    }

    /// The processors of the hosts to which it could migrate.
    fn targets(&self) -> impl Iterator<Item = &ProcessorComparison> {
        self.processor_comparisons.iter().filter(|other| {
            !self.candidate.has_passthrough_devices
                && self.hosts_sharing_disks().any(|host| host.name == other.target_host)
        })
    }

    /// Why it can migrate live to no host.
    fn restart_cause(&self) -> Option<&'static str> {
        if self.candidate.has_passthrough_devices {
            return Some(HOST_DEVICE_REASON);
        }
        let fits_nowhere = self.targets().next().is_some()
            && self.targets().all(|other| other.is_incompatible_with(&self.guest.domain));
        (fits_nowhere && self.absent_hosts.is_empty()).then_some(INCOMPATIBLE_CPU_REASON)
    }

    fn objection(&self) -> Option<String> {
        if self.candidate.state_folder.is_none() {
            return Some(
                "none of its disks is a file. Name a shared directory for its state with --state DIR"
                    .to_owned(),
            );
        }
        if let Some(why) = &self.candidate.state_write_problem {
            return Some(format!("its state cannot be saved in {why}"));
        }
        let apart = self.other_hosts.iter().filter_map(|(host, fitness)| match fitness {
            HostFitness::DisksNotShared(why) => Some(format!(" {}: {why}.", host.name)),
            HostFitness::CanStart | HostFitness::MissingRequirement(_) => None,
        });
        // Such a guest has no disks on the other hosts while it runs here.
        (self.hosts_sharing_disks().next().is_none()
            && self.absent_hosts.is_empty()
            && !self.guest.gets_disks_later)
            .then(|| {
                format!(
                    "no other host has its disks.{} Add --copy, or move the disks to shared storage first",
                    apart.collect::<String>()
                )
            })
    }

    fn warnings(&self) -> Vec<String> {
        let of_hosts = self.other_hosts.iter().filter_map(|(host, fitness)| match fitness {
            HostFitness::CanStart => None,
            HostFitness::MissingRequirement(why) => Some(format!("{} cannot start it yet: {why}", host.name)),
            HostFitness::DisksNotShared(why) => Some(format!("it will not run on {}: {why}", host.name)),
        });
        let processors = self.targets().flat_map(|other| other.warnings(|guest| guest == self.guest.domain));
        let absent = self.absent_hosts.iter().map(|host| format!("{host} was not asked. When it is back, `palisade guest list` says whether it can start the guest"));
        of_hosts.chain(absent).chain(processors).chain(self.restart_cause().map(str::to_owned)).collect()
    }

    /// The lines of its new workload.
    fn workload(&self, may_spread: bool) -> String {
        let hosts: Vec<String> = [self.host]
            .into_iter()
            .chain(self.hosts_sharing_disks())
            .map(|host| &host.name)
            .chain(&self.absent_hosts)
            .map(|name| quote_toml(name))
            .collect();
        let state = self
            .guest
            .state_setting
            .iter()
            .map(|folder| format!(", state = {}", quote_toml(&folder.to_string_lossy())));
        let options: String = self
            .restart_cause()
            .is_none()
            .then(|| ", migrate = true".to_owned())
            .into_iter()
            .chain(state)
            .collect();
        let [name, domain] = [&self.guest.workload, &self.guest.domain].map(|name| quote_toml(name));
        let spread = if may_spread && hosts.len() > 2 { "spread = true\n" } else { "" };
        format!(
            "name = {name}\nhosts = [{}]\n{spread}libvirt = {{ domain = {domain}{options} }}\n",
            hosts.join(", ")
        )
    }
}

pub(super) struct GuestAddPlan<'a> {
    /// The guests of the configuration before the command.
    configured: Vec<GuestSpec>,
    pub(super) new_config: ConfigWithText,
    /// Whether all members run this release. An earlier one knows neither the setting `spread` nor a guest's UUID.
    is_upgraded: bool,
    /// The guests whose name is another guest's setting `domain`, by the setting that they get instead.
    pub(super) aliased_guests: BTreeMap<String, (&'a TargetHost, DiscoveredGuest)>,
    lines: String,
    pub(super) guests: Vec<SurveyedGuest<'a>>,
    /// Each guest that cannot be added, and why.
    pub(super) objections: Vec<(String, String)>,
    pub(super) notes: Vec<String>,
}

impl<'a> GuestAddPlan<'a> {
    pub(super) fn new(before: ConfigWithText, is_upgraded: bool) -> Self {
        let configured = configured_guests(before.cluster());
        Self {
            configured,
            new_config: before,
            is_upgraded,
            aliased_guests: BTreeMap::new(),
            lines: String::new(),
            guests: Vec::new(),
            objections: Vec::new(),
            notes: Vec::new(),
        }
    }

    pub(super) fn was_configured(&self, domain: &str) -> bool {
        self.configured.iter().any(|guest| guest.domain == domain)
    }

    /// The running guests with these names, each with its host. Without names: all that the configuration lacks, and that are not ignored.
    pub(super) fn select_guests(
        &mut self,
        found: &[(&'a TargetHost, Vec<DiscoveredGuest>)],
        options: &Options,
    ) -> Result<Vec<(&'a TargetHost, GuestSpec)>, CommandError> {
        let names = &options.names;
        let all = || found.iter().flat_map(|(host, guests)| guests.iter().map(move |guest| (*host, guest)));
        let known: BTreeSet<&String> = all().map(|(_, guest)| &guest.name).collect();
        if let Some(unknown) = names.iter().find(|name| !known.contains(name)) {
            let known: Vec<&str> = known.iter().map(|name| name.as_str()).collect();
            let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
            return Err(CommandError::usage(format!(
                "no host has a guest `{unknown}`. The guests in libvirt: {known}"
            )));
        }
        let is_protected = |guest: &DiscoveredGuest| {
            let mut without_xml = self.configured.iter().filter(|configured| configured.xml.is_none());
            without_xml.any(|configured| guest.configured_domain.as_ref() == Some(&configured.domain))
        };
        let protected: BTreeSet<&String> =
            all().filter(|(_, guest)| is_protected(guest)).map(|(_, guest)| &guest.uuid).collect();
        let mut chosen: Vec<(&TargetHost, GuestSpec)> = Vec::new();
        for name in known.into_iter().filter(|name| names.is_empty() || names.contains(name)) {
            let same = || all().filter(|(_, guest)| guest.name == *name && !protected.contains(&guest.uuid));
            if same().next().is_none() {
                self.notes.extend((!names.is_empty()).then(|| format!("{name} is in cluster.toml already")));
                continue;
            }
            let configured = self.configured.iter().find(|guest| guest.domain == *name);
            let running: Vec<(&TargetHost, &DiscoveredGuest)> =
                same().filter(|(_, guest)| guest.is_active).collect();
            let objection = match (configured, running.as_slice()) {
                (Some(guest), _) if guest.xml.is_some() && names.is_empty() => continue,
                (_, [_, ..])
                    if names.is_empty() && running.iter().all(|(_, guest)| guest.is_marked_unprotected) =>
                {
                    self.notes.push(format!("{name} is ignored, and is left to libvirt"));
                    continue;
                }
                (_, []) if names.is_empty() => {
                    self.notes.push(format!("{name} does not run, and is left to libvirt"));
                    continue;
                }
                (Some(other), _) if other.xml.is_none() && (options.copy || !self.is_upgraded) => format!(
                    "workload {0} protects another guest that was added under this name. Rename this one with `virsh domrename`, or run `palisade guest remove {0}` first",
                    other.workload
                ),
                (_, []) => "it does not run. Start it on the host that has its newest definition".to_owned(),
                (_, [(host, guest)]) => match same().find(|(_, other)| other.uuid != guest.uuid) {
                    Some((other, _)) => format!(
                        "{} has another guest of this name. Rename that one with `virsh domrename`",
                        other.name
                    ),
                    None => {
                        let is_taken = |workload: &str| {
                            // A guest whose own name is valid keeps it, whichever is added first.
                            all().any(|(_, other)| other.name == workload && other.name != *name)
                                || naming::is_used(self.new_config.cluster(), workload)
                                || chosen
                                    .iter()
                                    .any(|(_, other)| other.workload.eq_ignore_ascii_case(workload))
                        };
                        let mut new = GuestSpec {
                            domain: name.clone(),
                            workload: options
                                .name
                                .clone()
                                .unwrap_or_else(|| naming::free_name(name, is_taken)),
                            xml: None,
                            state_setting: options.state.as_ref().map(Into::into),
                            storage: None,
                            gets_disks_later: false,
                        };
                        match configured {
                            None => {}
                            Some(same) if same.xml.is_some() => new = GuestSpec { xml: None, ..same.clone() },
                            Some(renamed) => {
                                new.domain = naming::free_name(&new.workload, |domain| {
                                    self.was_configured(domain)
                                        || self.aliased_guests.contains_key(domain)
                                        || all().any(|(_, other)| other.name == domain)
                                });
                                self.notes.push(format!(
                                    "{name} is called {} from here on, because workload {} protects a guest that was added as {name}. Its name in libvirt stays",
                                    new.domain, renamed.workload
                                ));
                                self.aliased_guests.insert(new.domain.clone(), (*host, (*guest).clone()));
                            }
                        }
                        chosen.push((*host, new));
                        continue;
                    }
                },
                (_, [(one, _), (other, _), ..]) => {
                    format!(
                        "a guest of this name runs on {} and on {}. Shut one down, and rename it with `virsh domrename`",
                        one.name, other.name
                    )
                }
            };
            self.objections.push((name.clone(), objection));
        }
        Ok(chosen)
    }

    /// Adds a guest, unless something stands against it.
    pub(super) fn add(&mut self, seen: SurveyedGuest<'a>) {
        let name = &seen.guest.domain;
        let changed = seen.objection().map_or(Ok(()), Err).and_then(|()| {
            let changed = edit_config_with_diff(&self.new_config, |edit| match self.was_configured(name) {
                true => edit.remove_xml(&seen.guest.workload, name),
                false => edit.add_workload(&seen.workload(self.is_upgraded)),
            });
            changed.map_err(|why| format!("cluster.toml would not be valid with it:\n{why}"))
        });
        match changed {
            Ok((new, lines)) => {
                self.new_config = new;
                self.lines += &lines;
                self.guests.push(seen);
            }
            Err(why) => self.objections.push((name.clone(), why)),
        }
    }

    pub(super) fn describe(&self) -> String {
        let mut lines = self.notes.clone();
        for seen in &self.guests {
            let what = match seen.candidate.has_uefi_and_tpm {
                (false, false) => "definition",
                (true, false) => "definition, UEFI variables",
                (false, true) => "definition, TPM",
                (true, true) => "definition, UEFI variables, TPM",
            };
            let folder = seen.candidate.state_folder.clone().unwrap_or_default();
            lines.push(format!(
                "{} runs on {}. Its {what} and list of snapshots are saved in {}",
                seen.guest.domain,
                seen.host.name,
                folder.display()
            ));
            lines.extend(seen.warnings().iter().map(|warning| format!("  warning: {warning}")));
        }
        if !self.guests.is_empty() {
            lines.push("No guest is restarted. Autostart is switched off, because from now on only Palisade starts these guests.".to_owned());
            lines.push(format!("cluster.toml changes on every host:\n{}", self.lines.trim_end()));
        }
        lines.extend(self.objections.iter().map(|(name, why)| format!("{name} is NOT ADDED: {why}")));
        if lines.is_empty() {
            lines.push("no host runs a guest that cluster.toml lacks".to_owned());
        }
        lines.join("\n") + "\n"
    }
}
