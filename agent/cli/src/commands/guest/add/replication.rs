//! `palisade guest add --copy`: moves the disks of a running guest to DRBD, and protects the guest.
//!
//! The workload gets its part `drbd` first, so the agents keep the copies before the guest depends on them. The guest becomes a part of the
//! workload only when all its disks are there. So no host ever starts it from half a copy.

use std::process::ExitCode;

use palisade_client::format_size;
use palisade_client::guests::GuestSpec;
use palisade_config::{ConfigWithText, PartKind, quote_toml};
use palisade_guests::disk_replication::{DrbdLayout, GuestFacts, HostStorageFacts, LayoutHost};

use super::plan::{GuestAddPlan, HOST_DEVICE_REASON, INCOMPATIBLE_CPU_REASON};
use super::{AddedGuest, Options, await_protection, check_none_left_out, compare_processors, push};
use crate::command::{CommandError, CommandResult, print};
use crate::config_change::edit_config_with_diff;
use crate::config_files::load_config_with_text;
use crate::guests::processors::ProcessorComparison;
use crate::guests::replicated::{self, wait_until};
use crate::hosts::{HostConnections, PROGRAM_NAME, TargetHost};
use crate::remote_tasks;
use crate::terminal::require_confirmation;

/// What a link of 1 Gbit/s carries, in bytes per minute.
const GIGABIT_MINUTE: u64 = 60 * 110_000_000;

/// A guest whose disks can be copied.
struct Copy<'a> {
    on: &'a TargetHost,
    guest: GuestFacts,
    layout: DrbdLayout,
    /// Of both hosts, in the order of the layout.
    facts: [HostStorageFacts; 2],
    /// Of the other host.
    processor: ProcessorComparison,
}

pub(super) fn add(
    hosts: &HostConnections,
    plan: &GuestAddPlan<'_>,
    chosen: &[(&TargetHost, GuestSpec)],
    options: &Options,
) -> CommandResult {
    let (mut copies, mut objections) = (Vec::<Copy<'_>>::new(), plan.objections.clone());
    print(&plan.notes.iter().map(|note| format!("{note}\n")).collect::<String>());
    for (on, guest) in chosen {
        match examine(hosts, on, guest, options, &copies).and_then(|copy| Ok((copy.in_words()?, copy))) {
            Ok((words, copy)) => {
                print(&words);
                copies.push(copy);
            }
            Err(failure) => objections.push((guest.domain.clone(), failure.message)),
        }
    }
    print(&objections.iter().map(|(name, why)| format!("{name} is NOT ADDED: {why}\n")).collect::<String>());
    if !objections.is_empty() && (!options.all || copies.is_empty()) {
        return Err(CommandError::failed("nothing was changed"));
    }
    if copies.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    print(
        "No guest is restarted. The old disks stay until you delete them. Autostart is switched off, and cluster.toml gets a workload for each guest.\n",
    );
    require_confirmation(options.yes)?;
    await_protection(&copies.iter().map(|copy| copy.carry_out(hosts)).collect::<Result<Vec<_>, _>>()?)?;
    check_none_left_out(&objections)
}

/// `earlier`: the other guests of this command, which take devices, ports and room too.
fn examine<'a>(
    hosts: &HostConnections,
    on: &'a TargetHost,
    GuestSpec { domain, workload: name, .. }: &GuestSpec,
    options: &Options,
    earlier: &[Copy<'_>],
) -> Result<Copy<'a>, CommandError> {
    let before = load_config_with_text()?;
    if before.cluster().workload_named(name).is_some_and(|workload| !matches!(workload.parts.as_slice(), [part] if matches!(&part.kind, PartKind::Drbd(drbd) if drbd.resource == *name))) {
        return Err(CommandError::failed(format!("cluster.toml already has a workload {name}. Choose another name with --name")));
    }
    let guest = hosts.ask(on, &remote_tasks::guest_facts(domain))?;
    guest.disk_move_obstacle.clone().map_or(Ok(()), |why| Err(CommandError::failed(why)))?;
    let read = |host: &TargetHost| {
        let mut facts =
            hosts.ask(host, &remote_tasks::volume_facts(name, &(host != on).then(|| guest.xml.clone())))?;
        earlier.iter().for_each(|copy| copy.layout.reserve(&host.name, &mut facts));
        Ok::<_, CommandError>(facts)
    };
    let own = read(on)?;
    let begun = own
        .layout
        .iter()
        .flat_map(|layout| &layout.hosts)
        .map(|side| &side.host)
        .find(|host| **host != on.name);
    let others: Vec<&TargetHost> = hosts.all().iter().filter(|host| *host != on).collect();
    let other = match (begun.or(options.with.as_ref()), others.as_slice()) {
        (Some(name), _) if *name != on.name => replicated::find_host(hosts, name)?,
        (None, [only]) => only,
        (None, []) if let [(dead, _)] = hosts.absent_hosts() => replicated::find_host(hosts, dead)?,
        (Some(_) | None, _) => {
            return Err(CommandError::usage(format!(
                "it runs on {}. Name another host for its replica with --with HOST",
                on.name
            )));
        }
    };
    let facts = [own, read(other)?];
    let side = |host: &TargetHost, facts| {
        let address = before
            .cluster()
            .host_named(&host.name)
            .and_then(|host| host.replication_address.or(host.link_addresses.first().map(|link| link.ip())));
        LayoutHost::choose(
            &host.name,
            address.ok_or("the host has no link")?,
            facts,
            options.volume_group.as_deref(),
        )
    };
    let layout = match facts[0].layout.clone() {
        Some(begun) => begun.check_guest_unchanged(&guest, &on.name).map(|()| begun),
        None => side(on, &facts[0]).and_then(|first| {
            DrbdLayout::new(name, &guest, [first, side(other, &facts[1])?], facts.each_ref())
        }),
    };
    let processor = compare_processors(hosts, on, std::slice::from_ref(domain), other)?;
    let copy = Copy { on, guest, layout: layout?, facts, processor };
    if copy.facts[1].layout.as_ref().is_some_and(|there| *there != copy.layout) {
        return Err(CommandError::failed(format!(
            "{} has another /etc/drbd.d/{name}.res, from an earlier command. Run `drbdadm down {name}` there, and remove the file",
            other.name
        )));
    }
    // What the file would not take is found before anything changes.
    let all = earlier
        .iter()
        .chain([&copy])
        .try_fold(before, |file, copy| copy.with_guest(&copy.with_disks(&file)?));
    all.map(drop).map(|()| copy)
}

impl<'a> Copy<'a> {
    /// Why it cannot migrate live.
    fn restart_cause(&self) -> Option<&'static str> {
        self.guest
            .has_passthrough_devices
            .then_some(HOST_DEVICE_REASON)
            .or(self.processor.is_incompatible_with(self.layout.domain()).then_some(INCOMPATIBLE_CPU_REASON))
    }

    fn in_words(&self) -> Result<String, CommandError> {
        let DrbdLayout { name, port, hosts: [_, other], .. } = &self.layout;
        let room = replicated::check_free_space(&self.layout, self.facts.each_ref())?;
        let disks = self.guest.disks.iter().zip(self.layout.disks());
        let disks = disks.map(|(disk, volume)| {
            format!(
                "  {}: {} from {} to {}\n",
                disk.name,
                format_size(disk.bytes),
                disk.source,
                volume.device().display()
            )
        });
        let minutes = self.guest.disks.iter().map(|disk| disk.bytes).sum::<u64>().div_ceil(GIGABIT_MINUTE);
        let lacks = self.facts[1]
            .start_obstacle
            .iter()
            .map(|why| format!("  warning: {} cannot start it yet: {why}\n", other.host));
        let moves =
            self.processor.warnings(|_| true).into_iter().chain(self.restart_cause().map(str::to_owned));
        let moves = moves.map(|warning| format!("  warning: {warning}\n"));
        Ok(format!(
            "{name} runs on {}. DRBD keeps its disks there and on {}, over TCP port {port}. Copying them takes about {minutes} min at 1 Gbit/s:\n{}{room}",
            self.on.name,
            other.host,
            disks.chain(lacks).chain(moves).collect::<String>()
        ))
    }

    /// The configuration with a workload for the disks alone.
    fn with_disks(&self, before: &ConfigWithText) -> Result<ConfigWithText, CommandError> {
        if before.cluster().workload_named(&self.layout.name).is_some() {
            return Ok(before.clone());
        }
        let (name, [first, second]) =
            (quote_toml(&self.layout.name), self.layout.hosts.each_ref().map(|side| quote_toml(&side.host)));
        let lines =
            format!("name = {name}\nhosts = [{first}, {second}]\nparts = [\n  {{ drbd = {name} }},\n]\n");
        valid(edit_config_with_diff(before, |edit| edit.add_workload(&lines)))
    }

    fn with_guest(&self, before: &ConfigWithText) -> Result<ConfigWithText, CommandError> {
        let (name, state) = (&self.layout.name, self.layout.state_device());
        let migrate = if self.restart_cause().is_some() { "" } else { ", migrate = true" };
        let part = format!(
            "libvirt = {{ domain = {}{migrate}, state = {} }}",
            quote_toml(self.layout.domain()),
            quote_toml(&state.to_string_lossy())
        );
        let mut is_added = false;
        let changed = edit_config_with_diff(before, |edit| is_added = edit.add_part(name, "drbd", &part));
        valid(if is_added {
            changed
        } else {
            Err(format!("write the parts of workload {name} as one list `parts`"))
        })
    }

    fn carry_out(&self, hosts: &HostConnections) -> Result<AddedGuest<'a>, CommandError> {
        let (Self { on, layout, .. }, name) = (self, &self.layout.name);
        if load_config_with_text()?.cluster().workload_named(name).is_none() {
            print(&format!("making the volumes of {name}\n"));
            // The file comes first, so that the next run finds the same devices and port.
            replicated::configure_volumes(hosts, layout)?;
            replicated::create_volumes(hosts, on, layout)?;
        }
        // An interrupted command may have written the file without a reload.
        if replicated::workload_status(name)?.is_none() {
            push(hosts, &self.with_disks(&load_config_with_text()?)?)?;
        }
        let what = format!(
            "the disks of {name} are not primary on {0} and complete on both hosts. See `palisade replica list {name}`, and move the workload to {0} if it runs elsewhere",
            on.name
        );
        let mut rejected = None;
        let begun = wait_until(&what, || {
            let Some(status) = replicated::workload_status(name)? else { return Ok(false) };
            if status.replication.as_ref().is_some_and(|copies| copies.last_primary.is_none()) {
                // This is rejected until both hosts have told that they have no copy, and from then on.
                rejected = hosts.run(on, &[PROGRAM_NAME, "copy", "origin", name], &[]).err();
            }
            Ok(status.running_host() == Some(&on.name) && replicated::is_in_sync(&status))
        });
        begun.map_err(|failure| rejected.map_or(failure, CommandError::failed))?;
        let places: Vec<_> =
            layout.disks().iter().map(|volume| (volume.disk.clone(), volume.device())).collect();
        replicated::move_disks(hosts, on, layout.domain(), &places)?;
        // A disk may have been attached meanwhile.
        layout
            .check_guest_unchanged(&hosts.ask(on, &remote_tasks::guest_facts(layout.domain()))?, &on.name)?;
        let new = self.with_guest(&load_config_with_text()?)?;
        let saved = hosts.ask(
            on,
            &remote_tasks::adopt_guests(
                &on.name,
                &[crate::guests::find_guest(new.cluster(), layout.domain())?],
                &[],
            ),
        )?;
        hosts
            .ask(replicated::find_host(hosts, &layout.hosts[1].host)?, &remote_tasks::learn_places(&saved))?;
        push(hosts, &new)?;
        wait_until(
            &format!("the agent has not taken the guest over. See `palisade status` on {}", on.name),
            || {
                let status = crate::agent_socket::status_of_host(
                    std::path::Path::new(palisade_client::AGENT_SOCKET),
                    &on.name,
                )?;
                Ok(status.workload_named(name).is_some_and(|workload| {
                    workload.running_host().is_some() && workload.starting_part.is_none()
                }))
            },
        )?;
        for (disk, _) in
            self.guest.disks.iter().zip(&places).filter(|(disk, (_, place))| *place != *disk.source)
        {
            print(&format!(
                "{name} no longer uses {} on {}. Delete it when you no longer want it\n",
                disk.source, on.name
            ));
        }
        Ok(AddedGuest {
            workload: name.clone(),
            host: on,
            has_failover_host: self.facts[1].start_obstacle.is_none(),
        })
    }
}

fn valid(changed: Result<(ConfigWithText, String), String>) -> Result<ConfigWithText, CommandError> {
    changed
        .map(|(new, _)| new)
        .map_err(|why| CommandError::failed(format!("cluster.toml would not be valid with it:\n{why}")))
}
