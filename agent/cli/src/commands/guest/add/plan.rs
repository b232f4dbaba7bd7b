//! Decides which virtual machines (guests) `palisade guest add` protects, and drafts the new cluster.toml.
//!
//! The plan is built in two rounds. [`GuestAddPlan::select_guests`] picks the guests and names their
//! workloads. The caller then asks the other hosts about those guests, and passes each result to
//! [`GuestAddPlan::add`]. A guest that fails in either round gets an [`Objection`]. This file does no I/O.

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

// The reasons why a guest cannot be migrated live, and so does not get `migrate = true`.
pub(super) const HOST_DEVICE_REASON: &str = "it uses a passthrough device, so a move restarts it";
pub(super) const INCOMPATIBLE_CPU_REASON: &str = "no other host has a compatible CPU, so a move restarts it";

/// The definition of a guest in the libvirt of one host.
type GuestOnHost<'a, 'g> = (&'a TargetHost, &'g DiscoveredGuest);

/// Why a guest cannot be added.
#[derive(Clone)]
pub(super) struct Objection {
    pub(super) guest: String,
    pub(super) reason: String,
}

/// A guest that has passed the first round, and the host on which it runs.
pub(super) struct SelectedGuest<'a> {
    pub(super) host: &'a TargetHost,
    pub(super) guest: GuestSpec,
}

/// The result of the first round for one guest name.
enum Selection<'a, 'g> {
    Add(GuestOnHost<'a, 'g>),
    /// The guest is left alone, optionally with a note for the operator. This is not an error.
    Skip(Option<String>),
    /// The guest should be added, but cannot be, for the given reason.
    Reject(String),
}

/// A running guest, together with what the other hosts have reported about their ability to run it.
pub(super) struct SurveyedGuest<'a> {
    pub(super) guest: GuestSpec,
    pub(super) candidate: AdoptionCandidate,
    /// The host on which the guest runs.
    pub(super) host: &'a TargetHost,
    pub(super) other_hosts: Vec<(&'a TargetHost, HostFitness)>,
    /// The hosts that could not be asked because they are down. They check the guest themselves when they
    /// return.
    pub(super) absent_hosts: Vec<String>,
    /// One comparison for each of the other hosts.
    pub(super) processor_comparisons: Rc<[ProcessorComparison]>,
}

impl<'a> SurveyedGuest<'a> {
    /// Returns the other hosts that can access the guest's disks.
    pub(super) fn hosts_sharing_disks(&self) -> impl Iterator<Item = &'a TargetHost> {
        self.other_hosts
            .iter()
            .filter(|(_, fitness)| !matches!(fitness, HostFitness::DisksNotShared(_)))
            .map(|(host, _)| *host)
    }

    /// Returns the processor comparison for each host to which the guest could migrate, provided that the
    /// processors are compatible.
    fn migration_targets(&self) -> impl Iterator<Item = &ProcessorComparison> {
        self.processor_comparisons.iter().filter(|comparison| {
            !self.candidate.has_passthrough_devices
                && self.hosts_sharing_disks().any(|host| host.name == comparison.target_host)
        })
    }

    /// Returns the reason why the guest cannot be migrated live to any host, if there is one.
    fn live_migration_obstacle(&self) -> Option<&'static str> {
        if self.candidate.has_passthrough_devices {
            return Some(HOST_DEVICE_REASON);
        }
        let no_processor_is_compatible = self.migration_targets().next().is_some()
            && self.migration_targets().all(|target| target.is_incompatible_with(&self.guest.domain));
        if no_processor_is_compatible && self.absent_hosts.is_empty() {
            Some(INCOMPATIBLE_CPU_REASON)
        } else {
            None
        }
    }

    /// Fails with the reason if the guest's storage does not allow a failover.
    fn check_storage(&self) -> Result<(), String> {
        if self.candidate.state_folder.is_none() {
            return Err(
                "none of its disks is a file. Specify a shared directory for its state with --state DIR"
                    .to_owned(),
            );
        }
        if let Some(problem) = &self.candidate.state_write_problem {
            return Err(format!("its state cannot be saved in {problem}"));
        }
        // If another part of the workload, such as a mount, provides the disks, the other hosts cannot see
        // them before a failover.
        let may_have_shared_disks = self.hosts_sharing_disks().next().is_some()
            || !self.absent_hosts.is_empty()
            || self.guest.gets_disks_later;
        if may_have_shared_disks {
            return Ok(());
        }
        let mut details = String::new();
        for (host, fitness) in &self.other_hosts {
            if let HostFitness::DisksNotShared(reason) = fitness {
                details += &format!(" {}: {reason}.", host.name);
            }
        }
        Err(format!(
            "no other host has its disks.{} Add --copy, or move the disks to shared storage first",
            details
        ))
    }

    fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (host, fitness) in &self.other_hosts {
            match fitness {
                HostFitness::CanStart => {}
                HostFitness::MissingRequirement(reason) => {
                    warnings.push(format!("{} cannot start it yet: {reason}", host.name))
                }
                HostFitness::DisksNotShared(reason) => {
                    warnings.push(format!("it will not run on {}: {reason}", host.name))
                }
            }
        }
        for host in &self.absent_hosts {
            warnings.push(format!(
                "{host} was not checked. When it is back, run `palisade guest list` to see whether it can start the VM"
            ));
        }
        for target in self.migration_targets() {
            warnings.extend(target.warnings(|guest| guest == self.guest.domain));
        }
        warnings.extend(self.live_migration_obstacle().map(str::to_owned));
        warnings
    }

    /// Returns the body of the guest's `[[workload]]` table. `supports_spread` says whether all hosts
    /// understand the setting `spread`, which distributes the guests of a failed host over the remaining
    /// hosts.
    fn workload_toml(&self, supports_spread: bool) -> String {
        let hosts: Vec<String> = std::iter::once(self.host)
            .chain(self.hosts_sharing_disks())
            .map(|host| &host.name)
            .chain(&self.absent_hosts)
            .map(|name| quote_toml(name))
            .collect();
        let mut options = String::new();
        if self.live_migration_obstacle().is_none() {
            options += ", migrate = true";
        }
        if let Some(folder) = &self.guest.state_setting {
            options += &format!(", state = {}", quote_toml(&folder.to_string_lossy()));
        }
        let name = quote_toml(&self.guest.workload);
        let domain = quote_toml(&self.guest.domain);
        let spread = if supports_spread && hosts.len() > 2 { "spread = true\n" } else { "" };
        format!(
            "name = {name}\nhosts = [{}]\n{spread}libvirt = {{ domain = {domain}{options} }}\n",
            hosts.join(", ")
        )
    }
}

pub(super) struct GuestAddPlan<'a> {
    /// The guests that were in cluster.toml before the command.
    configured: Vec<GuestSpec>,
    pub(super) new_config: ConfigWithText,
    /// The names of the hosts that are members of the cluster now.
    members: BTreeSet<String>,
    /// Whether all hosts run this release. Older releases support neither the setting `spread` nor aliases.
    all_hosts_upgraded: bool,
    /// The new guests that need an alias, keyed by that alias. The `domain` setting of a guest is normally
    /// its name in libvirt, but does not change if the guest is renamed there. If a new guest then takes the
    /// old name, its `domain` setting has to be an alias.
    pub(super) aliased_guests: BTreeMap<String, (&'a TargetHost, DiscoveredGuest)>,
    /// The changes to cluster.toml, for the operator.
    diff: String,
    /// The guests that will be added.
    pub(super) guests: Vec<SurveyedGuest<'a>>,
    pub(super) objections: Vec<Objection>,
    pub(super) notes: Vec<String>,
}

impl<'a> GuestAddPlan<'a> {
    pub(super) fn new(config: ConfigWithText, members: BTreeSet<String>, all_hosts_upgraded: bool) -> Self {
        let configured = configured_guests(config.cluster());
        Self {
            configured,
            new_config: config,
            members,
            all_hosts_upgraded,
            aliased_guests: BTreeMap::new(),
            diff: String::new(),
            guests: Vec::new(),
            objections: Vec::new(),
            notes: Vec::new(),
        }
    }

    pub(super) fn was_configured(&self, domain: &str) -> bool {
        self.configured.iter().any(|guest| guest.domain == domain)
    }

    /// Selects the guests that the operator has listed or, with `--all`, every running guest that is neither
    /// protected nor marked as ignored. `guests_by_host` lists what libvirt has on each host.
    pub(super) fn select_guests(
        &mut self,
        guests_by_host: &[(&'a TargetHost, Vec<DiscoveredGuest>)],
        options: &Options,
    ) -> Result<Vec<SelectedGuest<'a>>, CommandError> {
        let discovered: Vec<GuestOnHost<'a, '_>> = guests_by_host
            .iter()
            .flat_map(|(host, guests)| guests.iter().map(move |guest| (*host, guest)))
            .collect();
        let known_names: BTreeSet<&String> = discovered.iter().map(|(_, guest)| &guest.name).collect();
        if let Some(unknown) = options.names.iter().find(|name| !known_names.contains(name)) {
            let names: Vec<&str> = known_names.iter().map(|name| name.as_str()).collect();
            let name_list = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
            return Err(CommandError::usage(format!(
                "no host has a VM named `{unknown}`. VMs in libvirt: {name_list}"
            )));
        }
        let protected_uuids: BTreeSet<&String> = discovered
            .iter()
            .filter(|(_, guest)| self.is_protected(guest))
            .map(|(_, guest)| &guest.uuid)
            .collect();

        let mut selected = Vec::new();
        for name in
            known_names.into_iter().filter(|name| options.names.is_empty() || options.names.contains(name))
        {
            let definitions: Vec<_> = discovered
                .iter()
                .copied()
                .filter(|(_, guest)| guest.name == *name && !protected_uuids.contains(&guest.uuid))
                .collect();
            match self.classify(name, &definitions, options) {
                Selection::Add((host, guest)) => {
                    let workload = match &options.name {
                        Some(workload) => workload.clone(),
                        None => self.unused_workload_name(name, &discovered, &selected),
                    };
                    let guest = self.make_spec((host, guest), workload, &discovered, options);
                    selected.push(SelectedGuest { host, guest });
                }
                Selection::Skip(note) => self.notes.extend(note),
                Selection::Reject(reason) => self.objections.push(Objection { guest: name.clone(), reason }),
            }
        }
        Ok(selected)
    }

    /// Whether `guest` has been added before. A guest that has the setting `xml` (a fixed definition file)
    /// does not count, because the command can still add it by removing that setting.
    fn is_protected(&self, guest: &DiscoveredGuest) -> bool {
        self.configured.iter().any(|configured| {
            configured.xml.is_none() && guest.configured_domain.as_ref() == Some(&configured.domain)
        })
    }

    fn find_configured(&self, domain: &str) -> Option<&GuestSpec> {
        self.configured.iter().find(|guest| guest.domain == domain)
    }

    /// Decides what to do about the guest `name`. `definitions` are the unprotected guests of that name on
    /// all hosts.
    fn classify<'g>(
        &self,
        name: &str,
        definitions: &[GuestOnHost<'a, 'g>],
        options: &Options,
    ) -> Selection<'a, 'g> {
        let is_explicitly_requested = !options.names.is_empty();
        if definitions.is_empty() {
            let note = if is_explicitly_requested {
                Some(format!("{name} is already in cluster.toml"))
            } else {
                None
            };
            return Selection::Skip(note);
        }

        let configured = self.find_configured(name);
        let running: Vec<_> = definitions.iter().copied().filter(|(_, guest)| guest.is_active).collect();
        if !is_explicitly_requested {
            if configured.is_some_and(|guest| guest.xml.is_some()) {
                return Selection::Skip(None);
            }
            if running.is_empty() {
                return Selection::Skip(Some(format!("{name} is not running, and is left to libvirt")));
            }
            if running.iter().all(|(_, guest)| guest.is_marked_unprotected) {
                return Selection::Skip(Some(format!("{name} is ignored, and is left to libvirt")));
            }
        }

        let can_use_alias = !options.copy && self.all_hosts_upgraded;
        if let Some(other) = configured
            && other.xml.is_none()
            && !can_use_alias
        {
            return Selection::Reject(format!(
                "workload {0} protects another VM that was added under this name. Rename this one with `virsh domrename`, or run `palisade guest remove {0}` first",
                other.workload
            ));
        }
        match running.as_slice() {
            [] => Selection::Reject(
                "it is not running. Start it on the host that has its newest definition".to_owned(),
            ),
            // SAFE-1: the members would not learn that the guest runs there, and would start it a second time.
            [(host, _)] if !self.members.contains(&host.name) => Selection::Reject(format!(
                "it runs on {}, which is not a member of the cluster now. Run this command again when `palisade status` shows that host as a member",
                host.name
            )),
            [(host, guest)] => match definitions.iter().find(|(_, other)| other.uuid != guest.uuid) {
                Some((other_host, _)) => Selection::Reject(format!(
                    "{} has a different VM with this name. Rename that one with `virsh domrename`",
                    other_host.name
                )),
                None => Selection::Add((host, guest)),
            },
            [(first_host, _), (second_host, _), ..] => Selection::Reject(format!(
                "VMs with this name are running on {} and on {}. Shut one down, and rename it with `virsh domrename`",
                first_host.name, second_host.name
            )),
        }
    }

    /// Derives an unused workload name from `guest_name`.
    fn unused_workload_name(
        &self,
        guest_name: &str,
        discovered: &[GuestOnHost<'_, '_>],
        selected: &[SelectedGuest<'_>],
    ) -> String {
        naming::unused_name(guest_name, |workload| {
            // The name of another guest is reserved, so that this other guest can use it when it is added
            // later.
            let is_name_of_other_guest =
                workload != guest_name && discovered.iter().any(|(_, other)| other.name == workload);
            is_name_of_other_guest
                || naming::is_used(self.new_config.cluster(), workload)
                || selected.iter().any(|other| other.guest.workload.eq_ignore_ascii_case(workload))
        })
    }

    /// Returns the settings for a selected guest, and assigns an alias to the guest if it needs one.
    fn make_spec(
        &mut self,
        (host, guest): GuestOnHost<'a, '_>,
        workload: String,
        discovered: &[GuestOnHost<'_, '_>],
        options: &Options,
    ) -> GuestSpec {
        let name = &guest.name;
        let domain = match self.find_configured(name) {
            None => name.clone(),
            // The guest has a workload already, and only loses its `xml` setting.
            Some(configured) if configured.xml.is_some() => {
                return GuestSpec { xml: None, ..configured.clone() };
            }
            Some(renamed) => {
                let alias = naming::unused_name(&workload, |domain| {
                    self.was_configured(domain)
                        || self.aliased_guests.contains_key(domain)
                        || discovered.iter().any(|(_, other)| other.name == domain)
                });
                self.notes.push(format!(
                    "{name} will be called {} in Palisade, because workload {} protects a VM that was added as {name}. Its name in libvirt does not change",
                    alias, renamed.workload
                ));
                self.aliased_guests.insert(alias.clone(), (host, guest.clone()));
                alias
            }
        };
        GuestSpec {
            domain,
            workload,
            xml: None,
            state_setting: options.state.as_ref().map(Into::into),
            storage: None,
            gets_disks_later: false,
        }
    }

    /// Adds a guest to the new configuration, or records an objection to it.
    pub(super) fn add(&mut self, surveyed: SurveyedGuest<'a>) {
        match self.config_with(&surveyed) {
            Ok((config, diff)) => {
                self.new_config = config;
                self.diff += &diff;
                self.guests.push(surveyed);
            }
            Err(reason) => self.objections.push(Objection { guest: surveyed.guest.domain, reason }),
        }
    }

    /// Returns the configuration with the guest added and the diff, or the reason why the guest cannot be
    /// added.
    fn config_with(&self, surveyed: &SurveyedGuest<'_>) -> Result<(ConfigWithText, String), String> {
        surveyed.check_storage()?;
        let GuestSpec { domain, workload, .. } = &surveyed.guest;
        edit_config_with_diff(&self.new_config, |edit| {
            if self.was_configured(domain) {
                edit.remove_xml(workload, domain);
            } else {
                edit.add_workload(&surveyed.workload_toml(self.all_hosts_upgraded));
            }
        })
        .map_err(|error| format!("cluster.toml would not be valid with it:\n{error}"))
    }

    /// Describes the plan, so that the operator can confirm it.
    pub(super) fn describe(&self) -> String {
        let mut lines = self.notes.clone();
        for surveyed in &self.guests {
            let saved_state = match surveyed.candidate.has_uefi_and_tpm {
                (false, false) => "definition",
                (true, false) => "definition, UEFI variables",
                (false, true) => "definition, TPM",
                (true, true) => "definition, UEFI variables, TPM",
            };
            let folder = surveyed.candidate.state_folder.clone().unwrap_or_default();
            lines.push(format!(
                "{} runs on {}. Its {saved_state} and list of snapshots are saved in {}",
                surveyed.guest.domain,
                surveyed.host.name,
                folder.display()
            ));
            lines.extend(surveyed.warnings().iter().map(|warning| format!("  warning: {warning}")));
        }
        if !self.guests.is_empty() {
            lines.push("No VM is restarted. Autostart is disabled, because from now on only Palisade starts these VMs.".to_owned());
            lines.push(format!("cluster.toml changes on every host:\n{}", self.diff.trim_end()));
        }
        lines.extend(
            self.objections
                .iter()
                .map(|Objection { guest, reason }| format!("{guest} is NOT ADDED: {reason}")),
        );
        if lines.is_empty() {
            lines.push("there are no running VMs to add".to_owned());
        }
        lines.join("\n") + "\n"
    }
}
