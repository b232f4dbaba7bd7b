//! Lists and runs the checks that need virtual machines. Run one with `cargo lab guests NAME`.

mod array;
mod bmc;
mod clock;
mod drbd;
mod feeder;
mod hardware_faults;
mod host_pair;
mod hypervisor;
mod initiators;
mod lun;
mod nfs_server;
mod nvme;
mod power;
mod scsi;
mod self_fence;
mod shared;
mod storage;
mod watchdog;

use super::{GuestKernel, Rack};
use crate::lab::error::{Context, LabError, Result};
use crate::suite::label::ProductArea::{self, Backups, Drbd, Fencing, Guests, Health, Workloads};
use crate::suite::label::TestLabel;
use crate::suite::label::TestTier::{self, Release, System};
use crate::suite::label::TestWeight::{self, Alone, Heavy};

struct Check {
    name: &'static str,
    /// When the check runs, which product areas it covers, and how much CPU it needs. Use `Alone` if the
    /// emulated machines would miss their heartbeats while another test runs.
    label: (TestTier, &'static [ProductArea], TestWeight),
    description: &'static str,
    run: fn(&Rack) -> Result<()>,
}

const CHECKS: &[Check] = &[
    Check {
        name: "storage-race",
        label: (System, &[Fencing], Alone),
        description: "the disk's cut releases before a silent BMC answers; hosts that come back open their paths and clear their old keys",
        run: storage::check_fence_race,
    },
    Check {
        name: "lun",
        label: (System, &[Fencing], Heavy),
        description: "an initiator that writes is cut off at its target over ssh, and nothing less than its end there is taken for one",
        run: lun::check,
    },
    Check {
        name: "drbd",
        label: (System, &[Drbd], Heavy),
        description: "the primary of a DRBD resource loses its power, or its disk, and the other host goes on with every acknowledged write",
        run: drbd::check_once,
    },
    Check {
        name: "nvme",
        label: (System, &[Fencing], Heavy),
        description: "the driver cuts a host from a namespace of an NVMe target, on every path of it, and takes two hosts with one identifier for no cut",
        run: nvme::check,
    },
    Check {
        name: "watchdog-bites",
        label: (System, &[Fencing], Heavy),
        description: "an armed watchdog ends its host when the agent is killed or hangs, and when the kernel hangs",
        run: watchdog::check_expiry,
    },
    Check {
        name: "power",
        label: (System, &[Fencing], Alone),
        description: "a host and its BMC are silent: its watchdog resets it, and its workload runs elsewhere once that is sure",
        run: power::check,
    },
    Check {
        name: "watchdog",
        label: (System, &[Fencing], Heavy),
        description: "the agent opens, feeds, hands over and stops the kernel's watchdogs, and refuses those that it could not stop",
        run: watchdog::check_driver_control,
    },
    Check {
        name: "feeder",
        label: (System, &[Fencing], Heavy),
        description: "a watchdog with a short time-out bears the loss of its feeder, and that of its agent for 7.5 s, and bites before the bound",
        run: feeder::check_once,
    },
    Check {
        name: "initiators",
        label: (System, &[Fencing], Heavy),
        description: "a host that is preempted while it is frozen writes nothing any more once it goes on",
        run: initiators::check,
    },
    Check {
        name: "files",
        label: (System, &[Workloads], Heavy),
        description: "resource agents serve files by NFS from a volume group, which need a kernel of their own",
        run: nfs_server::check,
    },
    Check {
        name: "bmc",
        label: (System, &[Fencing], Heavy),
        description: "a BMC is one and the same from its host and from the network, and its off ends the whole machine",
        run: bmc::check,
    },
    Check {
        name: "ailing-host",
        label: (System, &[Health], Heavy),
        description: "without a setting, a host finds the faults of its BMC's sensors, an array, a bond, a bridge, paths, a pool, file systems and a drive",
        run: hardware_faults::check,
    },
    Check {
        name: "scsi",
        label: (System, &[Fencing], Heavy),
        description: "the driver cuts a host on every path of every disk, and takes nothing less for a proof",
        run: scsi::check,
    },
    Check {
        name: "clock",
        label: (System, &[Health], Heavy),
        description: "the agent tells a clock that something disciplines from one that nothing does, or that may be far off",
        run: clock::check,
    },
    Check {
        name: "array",
        label: (System, &[Fencing], Heavy),
        description: "the array keeps persistent reservations as the standard says, and has the names that we expect",
        run: array::check,
    },
    Check {
        name: "feeder-rounds",
        label: (Release, &[Fencing], Alone),
        description: "after an upgrade under the armed watchdog, the agent, the feeder and the kernel are killed or hang at random moments, and the host is reset before the bound, 30 times",
        run: feeder::check_repeatedly,
    },
    Check {
        name: "feeder-rounds-itco",
        label: (Release, &[Fencing], Alone),
        description: "an Intel chipset with the driver iTCO_wdt bears an upgrade, and resets its host before the bound, 30 times",
        run: feeder::check_repeatedly_with_itco,
    },
    Check {
        name: "storage-frozen",
        label: (Release, &[Fencing], Alone),
        description: "no BMC answers: a hung host is cut from its disk, only what lives there moves, and it writes nothing any more",
        run: storage::check_frozen_host,
    },
    Check {
        name: "fences-itself",
        label: (Release, &[Fencing, Health], Alone),
        description: "a host whose probe says that it must not go on reboots at once, says why on its console, and its workload runs elsewhere",
        run: self_fence::check,
    },
    Check {
        name: "drbd-rounds",
        label: (Release, &[Drbd], Heavy),
        description: "the hosts of a DRBD resource die, hang, part and return, 22 times, and no acknowledged write is lost",
        run: drbd::check_repeatedly,
    },
    Check {
        name: "drbd-disks",
        label: (Release, &[Drbd], Heavy),
        description: "the disks of a DRBD resource fail or are replaced, also just before a power failure, and no acknowledged write is lost silently",
        run: drbd::disks::check,
    },
    Check {
        name: "drbd-by-hand",
        label: (Release, &[Drbd], Heavy),
        description: "an administrator corrects an unsafe DRBD setting, adds and removes a volume, and accepts a loss, after which the old primary keeps its writes",
        run: drbd::administration::check,
    },
    Check {
        name: "drbd-keeper",
        label: (Release, &[Drbd], Heavy),
        description: "a host that has allowed two primaries is lost and connects again, a refused standby tries again, and a keeper that hangs is killed",
        run: drbd::keeper_cleanup::check,
    },
    Check {
        name: "drbd-scrub",
        label: (Release, &[Drbd], Heavy),
        description: "a scrub finds a block in which the disks of a DRBD resource differ, and a rebuild of the standby corrects it",
        run: drbd::check_scrub,
    },
    Check {
        name: "drbd-guest",
        label: (Release, &[Drbd, Guests], Heavy),
        description: "a guest on local disks is protected by one command, migrates live, loses its host, is backed up and restored, and no acknowledged write is lost",
        run: drbd::guest::check,
    },
    Check {
        name: "drbd-guest-disks",
        label: (Release, &[Drbd, Guests], Heavy),
        description: "a copied guest's disk grows, it gets another one, and it is handed back with every acknowledged write",
        run: drbd::guest::check_disk_changes,
    },
    Check {
        name: "drbd-second-day",
        label: (Release, &[Drbd, Guests, Backups], Heavy),
        description: "on hosts as Debian installs them, a copied guest is backed up, gets a new second host, loses the first one, and is restored in place",
        run: drbd::host_replacement::check,
    },
    Check {
        name: "drbd-rebuilt",
        label: (Release, &[Drbd, Guests, Backups], Heavy),
        description: "both hosts of a copied guest are lost, and one command restores the guest on two new ones",
        run: drbd::host_replacement::check_on_rebuilt_cluster,
    },
    migration_check::<1>("drbd-migrations.1"),
    migration_check::<2>("drbd-migrations.2"),
    migration_check::<3>("drbd-migrations.3"),
    migration_check::<4>("drbd-migrations.4"),
    Check {
        name: "drbd-adding",
        label: (Release, &[Drbd, Guests], Heavy),
        description: "`guest add --copy` names what stands against it and goes on after a kill at each step, and a host without the module says so",
        run: drbd::guest_add::check,
    },
    Check {
        name: "drbd-how-to",
        label: (Release, &[Drbd], Alone),
        description: "the commands of the how-to pages replicate a guest and a file system, and print what the pages show",
        run: drbd::how_to::check,
    },
    Check {
        name: "drbd-three",
        label: (Release, &[Drbd, Guests], Alone),
        description: "three guests on DRBD lose their host together, and go on with their acknowledged writes",
        run: drbd::three_guests::check,
    },
    Check {
        name: "nfs-guest",
        label: (Release, &[Guests], Alone),
        description: "a guest on NFS 4 outlives a path and a restart of the server, and runs elsewhere with every acknowledged write when its host crashes or loses the storage",
        run: shared::check_nfs,
    },
    Check {
        name: "iscsi-guest",
        label: (Release, &[Guests], Alone),
        description: "a guest on an iSCSI LUN outlives a path and a restart of the target, and runs elsewhere with every acknowledged write when its host crashes or loses the storage",
        run: shared::check_iscsi,
    },
    Check {
        name: "drbd-many",
        label: (Release, &[Drbd], Alone),
        description: "benchmark: memory and takeovers with 64 DRBD resources, against one",
        run: drbd::many_resources::measure,
    },
    Check {
        name: "drbd-speed",
        label: (Release, &[Drbd], Alone),
        description: "benchmark: writes and the pause of a live migration, against DRBD and `virsh migrate` by hand",
        run: drbd::speed::measure,
    },
];

const fn migration_check<const SEED: u64>(name: &'static str) -> Check {
    Check {
        name,
        label: (Release, &[Drbd, Guests], Heavy),
        description: "a host, an agent or the link fails at a random moment of a migration on DRBD, ten times: the guest runs at the end, and no acknowledged write is lost",
        run: drbd::guest::check_with_faults::<SEED>,
    }
}

/// The name and the label of each check.
pub fn labels() -> impl Iterator<Item = (&'static str, TestLabel)> {
    CHECKS.iter().map(|&Check { name, label: (tier, areas, weight), .. }| {
        let mut prepare = vec!["$LAB images --guests".to_owned()];
        if name.starts_with("feeder-rounds") {
            prepare.push("sh tests/previous.sh previous".to_owned());
        }
        (name, TestLabel { tier, areas: areas.to_vec(), weight, prepare_commands: prepare })
    })
}

/// Runs these checks one after the other, each in its own isolated [`Rack`].
///
/// # Errors
/// A name is unknown, or a check fails.
pub fn run(names: &[String]) -> Result<()> {
    for name in names {
        let Some(check) = CHECKS.iter().find(|check| check.name == name) else {
            let known: Vec<&str> = CHECKS.iter().map(|check| check.name).collect();
            return Err(LabError::new(format!("no check {name}; there are: {}", known.join(", "))));
        };
        (check.run)(&Rack::new()?).context(name)?;
        println!("PASS {name}: {}", check.description);
    }
    Ok(())
}

/// Builds the images that the checks boot.
///
/// # Errors
/// An image cannot be built.
pub fn prepare() -> Result<()> {
    [GuestKernel::Stable, GuestKernel::Backport]
        .into_iter()
        .try_for_each(|kernel| Rack::ensure_image(kernel).map(drop))?;
    crate::machines::ensure_guest_disk(&nfs_server::PACKAGES).map(drop)
}

/// Fails with `message` unless `condition` is true.
fn ensure(condition: bool, message: impl FnOnce() -> String) -> Result<()> {
    if condition { Ok(()) } else { Err(LabError::new(message())) }
}
