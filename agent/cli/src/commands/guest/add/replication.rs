//! `palisade guest add --copy`: moves the local disks of a running virtual machine (guest) to DRBD, and
//! protects it.
//!
//! The workload is added in two steps. At first it has only a `drbd` part, so that the agents manage the
//! replicas before the guest depends on them. The guest is added to the workload after all of its disks have
//! moved. No host can therefore start the guest from an incomplete copy.
//!
//! The command can be interrupted at any point. Each step checks what an earlier run has done, and continues
//! there.

use std::path::Path;
use std::process::ExitCode;

use palisade_client::guests::GuestSpec;
use palisade_client::{AGENT_SOCKET, format_size};
use palisade_config::{ConfigWithText, PartKind, Workload, quote_toml};
use palisade_guests::disk_replication::{DrbdLayout, GuestFacts, HostStorageFacts, LayoutHost};

use super::plan::{GuestAddPlan, HOST_DEVICE_REASON, INCOMPATIBLE_CPU_REASON, Objection, SelectedGuest};
use super::{AddedGuest, Options, await_protection, check_none_left_out, compare_processors, push_config};
use crate::command::{CommandError, CommandResult, print};
use crate::config_change::edit_config_with_diff;
use crate::config_files::load_config_with_text;
use crate::guests::processors::ProcessorComparison;
use crate::guests::replicated::{self, wait_until};
use crate::hosts::{HostConnections, PROGRAM_NAME, TargetHost};
use crate::terminal::require_confirmation;
use crate::{agent_socket, remote_tasks};

/// The throughput of a 1 Gbit/s link, for estimating how long the copy takes.
const GIGABIT_BYTES_PER_MINUTE: u64 = 60 * 110_000_000;

/// The plan for moving one guest's disks to DRBD.
struct ReplicationPlan<'a> {
    /// The host on which the guest runs.
    host: &'a TargetHost,
    guest: GuestFacts,
    layout: DrbdLayout,
    /// The storage of `host`.
    host_storage: HostStorageFacts,
    /// The storage of the peer, which is the host that gets the second replica.
    peer_storage: HostStorageFacts,
    peer_processor: ProcessorComparison,
}

pub(super) fn add(
    hosts: &HostConnections,
    selection: &GuestAddPlan<'_>,
    selected: &[SelectedGuest<'_>],
    options: &Options,
) -> CommandResult {
    for note in &selection.notes {
        print(&format!("{note}\n"));
    }
    let mut plans = Vec::new();
    let mut objections = selection.objections.clone();
    for SelectedGuest { host, guest } in selected {
        match plan_replication(hosts, host, guest, options, &plans)
            .and_then(|plan| Ok((plan.describe()?, plan)))
        {
            Ok((description, plan)) => {
                print(&description);
                plans.push(plan);
            }
            Err(error) => objections.push(Objection { guest: guest.domain.clone(), reason: error.message }),
        }
    }
    for Objection { guest, reason } in &objections {
        print(&format!("{guest} is NOT ADDED: {reason}\n"));
    }

    // If the operator has named the guests, either all of them are added or none. Only `--all` skips guests.
    if !objections.is_empty() && (!options.all || plans.is_empty()) {
        return Err(CommandError::failed("nothing was changed"));
    }
    if plans.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    print(
        "No VM is restarted. The old disks are kept until you delete them. Autostart is disabled, and a workload is added to cluster.toml for each VM.\n",
    );
    require_confirmation(options.yes)?;

    let added = plans.iter().map(|plan| plan.execute(hosts)).collect::<Result<Vec<_>, _>>()?;
    await_protection(&added)?;
    check_none_left_out(&objections)
}

/// Plans the volumes for one guest, without changing anything. `earlier_plans` are those for the other guests
/// of this command, whose devices, ports and disk space are no longer available.
fn plan_replication<'a>(
    hosts: &HostConnections,
    host: &'a TargetHost,
    GuestSpec { domain, workload: name, .. }: &GuestSpec,
    options: &Options,
    earlier_plans: &[ReplicationPlan<'_>],
) -> Result<ReplicationPlan<'a>, CommandError> {
    let config = load_config_with_text()?;
    if config.cluster().workload_named(name).is_some_and(|workload| !is_unfinished_workload(workload, name)) {
        return Err(CommandError::failed(format!(
            "cluster.toml already has a workload {name}. Choose another name with --name"
        )));
    }
    let guest = hosts.ask(host, &remote_tasks::guest_facts(domain))?;
    if let Some(obstacle) = &guest.disk_move_obstacle {
        return Err(CommandError::failed(obstacle));
    }

    // Given the guest's definition, a host also checks whether it could start the guest.
    let read_storage = |target: &TargetHost, definition: Option<String>| {
        let mut storage = hosts.ask(target, &remote_tasks::volume_facts(name, &definition))?;
        for plan in earlier_plans {
            plan.layout.reserve(&target.name, &mut storage);
        }
        Ok::<_, CommandError>(storage)
    };
    let host_storage = read_storage(host, None)?;
    let peer = choose_peer(hosts, host, &host_storage, options)?;
    let peer_storage = read_storage(peer, Some(guest.xml.clone()))?;

    let layout_host = |target: &TargetHost, storage| {
        let address = config
            .cluster()
            .host_named(&target.name)
            .and_then(|host| host.replication_address.or(host.link_addresses.first().map(|link| link.ip())));
        LayoutHost::choose(
            &target.name,
            address.ok_or("the host has no link")?,
            storage,
            options.volume_group.as_deref(),
        )
    };
    let layout = match host_storage.layout.clone() {
        Some(existing) => existing.check_guest_unchanged(&guest, &host.name).map(|()| existing),
        None => layout_host(host, &host_storage).and_then(|first| {
            DrbdLayout::new(
                name,
                &guest,
                [first, layout_host(peer, &peer_storage)?],
                [&host_storage, &peer_storage],
            )
        }),
    };
    let peer_processor = compare_processors(hosts, host, std::slice::from_ref(domain), peer)?;
    let plan = ReplicationPlan { host, guest, layout: layout?, host_storage, peer_storage, peer_processor };
    if plan.peer_storage.layout.as_ref().is_some_and(|existing| *existing != plan.layout) {
        return Err(CommandError::failed(format!(
            "{} has a different /etc/drbd.d/{name}.res, left over from an earlier command. Run `drbdadm down {name}` there, and remove the file",
            peer.name
        )));
    }

    // Try all edits of cluster.toml in memory, so that an invalid result is found before anything has
    // changed.
    let mut trial_config = config;
    for planned in earlier_plans.iter().chain([&plan]) {
        trial_config = planned.config_with_guest(&planned.config_with_disks(&trial_config)?)?;
    }
    Ok(plan)
}

/// Whether `workload` has only the DRBD resource `name`, which is how an interrupted run leaves it.
fn is_unfinished_workload(workload: &Workload, name: &str) -> bool {
    let [part] = workload.parts.as_slice() else { return false };
    matches!(&part.kind, PartKind::Drbd(drbd) if drbd.resource == name)
}

/// Chooses the host for the second replica: the one that an interrupted run has chosen, or else the one given
/// with `--with`, or else the only other host.
fn choose_peer<'h>(
    hosts: &'h HostConnections,
    host: &TargetHost,
    host_storage: &HostStorageFacts,
    options: &Options,
) -> Result<&'h TargetHost, CommandError> {
    let earlier_peer = host_storage
        .layout
        .iter()
        .flat_map(|layout| &layout.hosts)
        .map(|layout_host| &layout_host.host)
        .find(|name| **name != host.name);
    let other_hosts: Vec<&TargetHost> = hosts.all().iter().filter(|other| *other != host).collect();
    match (earlier_peer.or(options.with.as_ref()), other_hosts.as_slice()) {
        (Some(name), _) if *name != host.name => replicated::find_host(hosts, name),
        (None, [only]) => Ok(only),
        // The only other host is down. Looking it up produces the error that says so.
        (None, []) if let [(absent, _)] = hosts.absent_hosts() => replicated::find_host(hosts, absent),
        (Some(_) | None, _) => Err(CommandError::usage(format!(
            "it runs on {}. Choose another host for its replica with --with HOST",
            host.name
        ))),
    }
}

impl<'a> ReplicationPlan<'a> {
    /// Returns the reason why the guest cannot be migrated live to the peer, if there is one.
    fn live_migration_obstacle(&self) -> Option<&'static str> {
        if self.guest.has_passthrough_devices {
            Some(HOST_DEVICE_REASON)
        } else if self.peer_processor.is_incompatible_with(self.layout.domain()) {
            Some(INCOMPATIBLE_CPU_REASON)
        } else {
            None
        }
    }

    /// Describes the plan for the operator. Fails if either host lacks the disk space.
    fn describe(&self) -> Result<String, CommandError> {
        let DrbdLayout { name, port, hosts: [_, peer], .. } = &self.layout;
        let space_report =
            replicated::check_free_space(&self.layout, [&self.host_storage, &self.peer_storage])?;

        let mut details = String::new();
        for (disk, volume) in self.guest.disks.iter().zip(self.layout.disks()) {
            details += &format!(
                "  {}: {} from {} to {}\n",
                disk.name,
                format_size(disk.bytes),
                disk.source,
                volume.device().display()
            );
        }
        if let Some(obstacle) = &self.peer_storage.start_obstacle {
            details += &format!("  warning: {} cannot start it yet: {obstacle}\n", peer.host);
        }
        let mut migration_warnings = self.peer_processor.warnings(|_| true);
        migration_warnings.extend(self.live_migration_obstacle().map(str::to_owned));
        for warning in migration_warnings {
            details += &format!("  warning: {warning}\n");
        }

        let total_bytes: u64 = self.guest.disks.iter().map(|disk| disk.bytes).sum();
        let minutes = total_bytes.div_ceil(GIGABIT_BYTES_PER_MINUTE);
        Ok(format!(
            "{name} runs on {}. DRBD will replicate its disks to {} over TCP port {port}. Copying them takes about {minutes} min at 1 Gbit/s:\n{}{space_report}",
            self.host.name, peer.host, details
        ))
    }

    /// Returns `config` with a workload that has only the `drbd` part, unless the workload exists already.
    fn config_with_disks(&self, config: &ConfigWithText) -> Result<ConfigWithText, CommandError> {
        if config.cluster().workload_named(&self.layout.name).is_some() {
            return Ok(config.clone());
        }
        let name = quote_toml(&self.layout.name);
        let [first, second] = self.layout.hosts.each_ref().map(|layout_host| quote_toml(&layout_host.host));
        let table =
            format!("name = {name}\nhosts = [{first}, {second}]\nparts = [\n  {{ drbd = {name} }},\n]\n");
        validated_config(edit_config_with_diff(config, |edit| edit.add_workload(&table)))
    }

    /// Returns `config` with the guest added to the workload that [`Self::config_with_disks`] has created.
    fn config_with_guest(&self, config: &ConfigWithText) -> Result<ConfigWithText, CommandError> {
        let name = &self.layout.name;
        let migrate = if self.live_migration_obstacle().is_some() { "" } else { ", migrate = true" };
        let part = format!(
            "libvirt = {{ domain = {}{migrate}, state = {} }}",
            quote_toml(self.layout.domain()),
            quote_toml(&self.layout.state_device().to_string_lossy())
        );
        let mut is_added = false;
        let edit_result = edit_config_with_diff(config, |edit| is_added = edit.add_part(name, "drbd", &part));
        if !is_added {
            return validated_config(Err(format!("write the parts of workload {name} as one list `parts`")));
        }
        validated_config(edit_result)
    }

    fn execute(&self, hosts: &HostConnections) -> Result<AddedGuest<'a>, CommandError> {
        let Self { host, layout, .. } = self;
        let name = &layout.name;
        if load_config_with_text()?.cluster().workload_named(name).is_none() {
            print(&format!("creating the volumes for {name}\n"));
            // DRBD's resource file is written first, so that a run after an interruption uses the same
            // devices and port.
            replicated::configure_volumes(hosts, layout)?;
            replicated::create_volumes(hosts, host, layout)?;
        }
        // Ask the agent instead of reading cluster.toml, because an interrupted run may have written the file
        // without making the agent reload it.
        if replicated::workload_status(name)?.is_none() {
            push_config(hosts, &self.config_with_disks(&load_config_with_text()?)?)?;
        }
        self.await_replicas_in_sync(hosts)?;

        let destinations: Vec<_> =
            layout.disks().iter().map(|volume| (volume.disk.clone(), volume.device())).collect();
        replicated::move_disks(hosts, host, layout.domain(), &destinations)?;
        // Somebody may have attached another disk during the move.
        let current_guest = hosts.ask(host, &remote_tasks::guest_facts(layout.domain()))?;
        layout.check_guest_unchanged(&current_guest, &host.name)?;

        let new_config = self.config_with_guest(&load_config_with_text()?)?;
        let spec = crate::guests::find_guest(new_config.cluster(), layout.domain())?;
        let state_locations = hosts.ask(host, &remote_tasks::adopt_guests(&host.name, &[spec], &[]))?;
        let peer = replicated::find_host(hosts, &layout.hosts[1].host)?;
        hosts.ask(peer, &remote_tasks::learn_places(&state_locations))?;
        push_config(hosts, &new_config)?;
        self.await_takeover_by_agent()?;

        for (disk, (_, destination)) in self.guest.disks.iter().zip(&destinations) {
            if *destination != *disk.source {
                print(&format!(
                    "{name} no longer uses {} on {}. Delete it when you no longer need it\n",
                    disk.source, host.name
                ));
            }
        }
        Ok(AddedGuest {
            workload: name.clone(),
            host,
            has_failover_host: self.peer_storage.start_obstacle.is_none(),
        })
    }

    /// Makes the guest's host the first primary of the new volumes, and waits until both replicas are in
    /// sync.
    fn await_replicas_in_sync(&self, hosts: &HostConnections) -> Result<(), CommandError> {
        let name = &self.layout.name;
        let timeout_message = format!(
            "the disks of {name} are not primary on {0} and in sync on both hosts. Run `palisade replica list {name}`, and move the workload to {0} if it runs elsewhere",
            self.host.name
        );
        let mut origin_error = None;
        let result = wait_until(&timeout_message, || {
            let Some(status) = replicated::workload_status(name)? else { return Ok(false) };
            if status.replication.as_ref().is_some_and(|replication| replication.last_primary.is_none()) {
                // `palisade copy origin` declares this host's data to be the source of the replicas. That
                // command fails until both hosts have reported empty volumes, and also fails once it has
                // succeeded. Its error therefore only matters if the wait times out.
                origin_error = hosts.run(self.host, &[PROGRAM_NAME, "copy", "origin", name], &[]).err();
            }
            Ok(status.running_host() == Some(&self.host.name) && replicated::is_in_sync(&status))
        });
        result.map_err(|error| origin_error.map_or(error, CommandError::failed))
    }

    /// Waits until the agent on the guest's host reports all parts of the workload as running.
    fn await_takeover_by_agent(&self) -> Result<(), CommandError> {
        let timeout_message =
            format!("the agent has not taken over the VM. Run `palisade status` on {}", self.host.name);
        wait_until(&timeout_message, || {
            let status = agent_socket::status_of_host(Path::new(AGENT_SOCKET), &self.host.name)?;
            let workload = status.workload_named(&self.layout.name);
            Ok(workload.is_some_and(|workload| {
                workload.running_host().is_some() && workload.starting_part.is_none()
            }))
        })
    }
}

/// Returns the configuration from the result of an edit, or explains why the edit was rejected.
fn validated_config(
    edit_result: Result<(ConfigWithText, String), String>,
) -> Result<ConfigWithText, CommandError> {
    edit_result
        .map(|(config, _)| config)
        .map_err(|reason| CommandError::failed(format!("cluster.toml would not be valid with it:\n{reason}")))
}
