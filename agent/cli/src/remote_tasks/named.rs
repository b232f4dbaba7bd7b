//! The tasks that run through `palisade remote task NAME`, with arguments and results in JSON.
//!
//! Both hosts must have the same version of Palisade. A function's name is sent as `NAME`, and its arguments
//! are sent by position.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use palisade_client::guest_identity::GuestIdentity;
use palisade_client::guests::GuestSpec;
use palisade_core::guest::GuestStateLocation;
use palisade_guests::adoption::{self, AdoptionCandidate, DiscoveredGuest, HostFitness};
use palisade_guests::cpu_compatibility::{self, CpuMismatches};
use palisade_guests::deletion::{self, DeletedGuest, GuestLeftovers};
use palisade_guests::disk_replication::{self, DiskCopyProgress, DrbdLayout, GuestFacts};
use palisade_jobs::backup::LocalBackup;
use palisade_os::config_file::accepted;
use palisade_postgres::PgCluster;
use palisade_proto::HostId;
use palisade_replication::setup::{
    self, DatabaseFacts, DatabaseRequirements, ReplicationRoute, SetupFindings,
};
use palisade_replication::upgrade::{self, MajorUpgrade};
use zeroize::Zeroizing;

use super::RemoteTask;
use crate::bmc_login::redfish;
use crate::config_files::{CONFIG_PATH, load_config};
use crate::containers::{self, ContainerSource, ContainerSurvey};
use crate::host_watchdog::{self, WatchdogFacts};
use crate::hosts::root_keys::{self, KeyRevocation};
use crate::port_probe::{self, ProbeTarget};
use crate::service_hand_back::{self, ServiceStates};
use crate::{host_cleanup, keys, local_data, service_release, this_host};

/// Defines remote tasks. Each entry generates a function that builds a [`RemoteTask`] on the calling host,
/// and an arm of `carry_out` that runs the entry's body on the remote host.
macro_rules! tasks {
    ($($(#[$doc:meta])* fn $name:ident($($argument:ident: &$type:ty),*) -> $answer:ty $body:block)*) => {
        $($(#[$doc])* pub(crate) fn $name($($argument: &$type),*) -> RemoteTask<$answer> {
            let input = serde_json::to_vec(&($($argument,)*)).map(Zeroizing::new).map_err(|error| error.to_string());
            RemoteTask { input, ..RemoteTask::new(&["task", stringify!($name)]) }
        })*

        /// Runs the task `name` on this host, and returns its result as JSON.
        pub(crate) fn carry_out(name: &str, input: &[u8]) -> Result<String, String> {
            let answer = match name {
                $(stringify!($name) => {
                    fn work($($argument: &$type),*) -> Result<$answer, String> $body
                    let ($($argument,)*): ($(<$type as ToOwned>::Owned,)*) =
                        serde_json::from_slice(input).map_err(|error| format!("the task {name} is not valid: {error}"))?;
                    serde_json::to_string(&work($(&$argument),*)?)
                })*
                _ => return Err(format!("there is no task {name}. Install the same build of palisade on all hosts")),
            };
            answer.map_err(|error| error.to_string())
        }
    };
}

tasks! {
    /// Returns the source address that the host would use to reach each of `peers`.
    fn links(peers: &[IpAddr]) -> Vec<Option<IpAddr>> { Ok(peers.iter().map(|peer| this_host::source_address_for(*peer).ok()).collect()) }
    /// Answers probes on the agent's ports at the addresses `links`, until [`end_stand_in`] is called.
    fn stand_in_for_agent(links: &[SocketAddr]) -> () { port_probe::start_responder(links) }
    /// Stops answering the probes.
    fn end_stand_in(links: &[SocketAddr]) -> () { port_probe::stop_responder(links) }
    /// Returns the ports that do not answer within the timeout.
    fn silent_ports(ports: &[ProbeTarget], timeout: &Duration) -> Vec<ProbeTarget> { port_probe::unreachable_ports(ports, *timeout) }
    /// Fails unless the host can log in to all others.
    fn reach_hosts() -> () {
        let hosts = load_config(Path::new(CONFIG_PATH)).and_then(|cluster| crate::hosts::from_cluster(&cluster));
        hosts.and_then(crate::hosts::HostConnections::connect_all).map(drop).map_err(|failure| failure.message)
    }
    /// Fails if the host could not take over workloads with this configuration, for example because one of
    /// their units starts at boot.
    fn check_armed(configuration: &str) -> () { crate::start_checks::check_would_be_armed(configuration) }
    /// Whether the host has a file of workloads imported from Pacemaker.
    fn has_import() -> bool { palisade_os::file::exists(crate::pacemaker::IMPORTED_WORKLOADS_PATH.as_ref()).map_err(String::from) }
    fn runs_pacemaker() -> bool { crate::pacemaker::is_running() }
    fn find_watchdog(never_paused: &bool) -> PathBuf { host_watchdog::find_device(*never_paused) }
    fn watchdog_facts(configuration: &str) -> WatchdogFacts { host_watchdog::read_facts(configuration) }
    fn keep_watchdog_on_reboot() -> () { host_watchdog::add_kernel_parameter() }
    fn running_guests() -> Vec<String> { host_watchdog::running_guests() }
    /// Lets the watchdog reset the host. Returns only if that fails.
    fn test_watchdog(configuration: &str) -> () { host_watchdog::run_reset_test(configuration) }
    /// Fetches the certificate of a BMC that the calling host cannot reach.
    fn certificate(address: &SocketAddr) -> redfish::BmcCertificate { redfish::fetch_certificate(*address) }
    fn remove_key(path: &Path, digest: &[u8]) -> bool { keys::remove_key(path, digest) }

    fn survey_containers(sources: &[ContainerSource], units: &[String]) -> ContainerSurvey { containers::survey(sources, units) }
    fn root_public_key() -> Option<String> { root_keys::local_files::public_key() }
    /// Revokes root's SSH logins from other hosts. Returns the hosts that may still log in through a key that
    /// an administrator has added.
    fn revoke_root_logins(revocations: &[KeyRevocation]) -> Vec<String> { root_keys::local_files::revoke(revocations) }
    fn revoke_all_root_logins(hosts: &[KeyRevocation]) -> () { root_keys::local_files::revoke_all(hosts) }
    fn delete_accepted_configuration() -> () { accepted::delete().map_err(|error| format!("{}: {error}", accepted::ACCEPTED_CONFIG_PATH)) }
    /// Returns the name of the host's cluster, and the machine UUIDs of its hosts.
    fn cluster_machines() -> Option<(String, Vec<String>)> { host_cleanup::cluster_machines() }
    /// Fails unless the agent was stopped cleanly or has not run since boot.
    fn check_agent_has_left() -> () { host_cleanup::check_agent_stopped() }
    /// Removes the cluster from the host.
    fn clean_host(revocations: &[KeyRevocation]) -> host_cleanup::CleanupReport { host_cleanup::remove_cluster(revocations) }

    /// Stops and disables the workload's services, so that only the cluster starts them.
    fn release_workload(configuration: &str, name: &str) -> () { service_release::stop_and_disable_workload(configuration, name) }
    fn local_data(configuration: &str, name: &str) -> Vec<String> { local_data::find_for_workload(&service_hand_back::workload_in(configuration, name)?) }
    fn prepare_containers(configuration: &str, name: &str) -> () { service_hand_back::prepare_containers(configuration, name) }
    fn forget_containers(configuration: &str, name: &str) -> () { service_hand_back::forget_container_settings(configuration, name) }
    fn read_services(configuration: &str, name: &str) -> ServiceStates { ServiceStates::read(configuration, name) }
    /// Enables and starts the workload's services outside the cluster's control.
    fn return_services(configuration: &str, name: &str, states: &ServiceStates) -> () { states.apply(configuration, name) }

    fn database_facts(cluster: &PgCluster) -> DatabaseFacts { DatabaseFacts::read(cluster) }
    fn check_database_needs(cluster: &PgCluster, requirements: &DatabaseRequirements) -> SetupFindings { requirements.check(cluster) }
    fn listen(route: &ReplicationRoute) -> () { route.listen() }
    fn connect(route: &ReplicationRoute) -> () { route.connect() }
    fn save_database_configuration(cluster: &PgCluster) -> () { setup::save_config(cluster) }
    fn prepare_database(cluster: &PgCluster, requirements: &DatabaseRequirements) -> () { setup::prepare(cluster, requirements) }
    fn discard_replica(cluster: &PgCluster, host: &HostId) -> () { setup::discard_replica(cluster, *host) }
    fn restore_database_configuration(cluster: &PgCluster) -> () { setup::restore_config(cluster) }
    fn start_database(cluster: &PgCluster) -> () { setup::start(cluster) }
    fn remove_database_settings(cluster: &PgCluster, is_primary: &bool) -> () { setup::remove_settings(cluster, *is_primary) }
    fn enable_database(cluster: &PgCluster) -> () { setup::set_autostart(cluster, true) }
    fn prove_database_writes(cluster: &PgCluster) -> Option<String> { setup::verify_writes(cluster) }

    fn check_upgrade(upgrade: &MajorUpgrade) -> () {
        upgrade.check_programs()?;
        if upgrade.has_backup {
            LocalBackup::check_version_supported(upgrade.new.version)?;
        }
        upgrade.check_folders()
    }
    fn create_upgrade(upgrade: &MajorUpgrade) -> () { local_host_id(upgrade).and_then(|_| upgrade.create_cluster()) }
    /// Runs the upgrade's compatibility check.
    fn rehearse_upgrade(upgrade: &MajorUpgrade) -> Option<String> { upgrade.run_upgrade_check() }
    fn reserve_upgrade(upgrade: &MajorUpgrade) -> () { upgrade.reserve_new_cluster(local_host_id(upgrade)?) }
    /// Waits until PostgreSQL has stopped.
    fn await_database_end(cluster: &PgCluster) -> () { upgrade::wait_until_stopped(cluster) }
    fn convert_data(upgrade: &MajorUpgrade) -> Option<String> { upgrade.convert_data(local_host_id(upgrade)?) }
    fn analyze_data(cluster: &PgCluster) -> () { upgrade::analyze(cluster) }
    fn may_have_writes(upgrade: &MajorUpgrade) -> bool { upgrade.may_have_writes(local_host_id(upgrade)?) }
    fn release_upgrade(upgrade: &MajorUpgrade) -> () { upgrade.release_new_cluster() }
    fn remove_upgrade(upgrade: &MajorUpgrade) -> () { upgrade.remove_cluster() }
    fn forget_upgrade(upgrade: &MajorUpgrade) -> () { upgrade.remove_record() }

    fn survey_guests() -> Vec<DiscoveredGuest> { adoption::discover_guests() }
    fn identify_guest(domain: &str, identity: &GuestIdentity) -> () { adoption::record_identity(domain, identity) }
    fn examine_guests(guests: &[GuestSpec]) -> Vec<AdoptionCandidate> { map_guests(guests, adoption::examine_candidate) }
    /// Checks whether the host could run each of these guests (VMs).
    fn judge_guests(there: &str, candidates: &[AdoptionCandidate], same_disks: &[PathBuf]) -> Vec<HostFitness> { adoption::check_host_fitness(there, candidates, same_disks) }
    fn unmark_guests(candidates: &[AdoptionCandidate]) -> () {
        candidates.iter().for_each(adoption::remove_markers);
        Ok(())
    }
    fn adopt_guests(host: &str, guests: &[GuestSpec], same_disks: &[PathBuf]) -> Vec<GuestStateLocation> {
        map_guests(guests, |guest| adoption::adopt(host, guest, same_disks))
    }
    /// Records where the state of each guest is stored.
    fn learn_places(locations: &[GuestStateLocation]) -> () { locations.iter().try_for_each(adoption::record_state_location) }
    /// Takes the guests out of the cluster's control.
    fn hand_guests_back(host: &str, guests: &[GuestSpec]) -> Vec<Option<bool>> { map_guests(guests, |guest| adoption::unprotect(host, guest)) }
    fn ignore_guest(name: &str, is_ignored: &bool) -> () { adoption::set_marked_unprotected(name, *is_ignored) }
    /// Finds what is left of each guest on the host.
    fn remains_of_guests(guests: &[GuestSpec]) -> Vec<GuestLeftovers> { map_guests(guests, deletion::find_leftovers) }
    fn discard_guest(deleted: &DeletedGuest) -> () { deleted.discard() }
    /// Compares the CPU features of `guests` with the CPU of the host `to`. A failed comparison is returned
    /// as the inner error, so that the caller can treat it as a warning.
    fn compare_processors(guests: &[String], to: &str) -> Result<CpuMismatches, String> {
        Ok(cpu_compatibility::find_cpu_mismatches(palisade_libvirt::SYSTEM_URI, &cpu_compatibility::libvirt_uri(to), guests))
    }

    fn guest_facts(name: &str) -> GuestFacts { disk_replication::read_guest_facts(name) }
    fn volume_facts(name: &str, xml: &Option<String>) -> disk_replication::HostStorageFacts { disk_replication::read_storage_facts(name, xml.as_deref()) }
    fn make_volumes(layout: &DrbdLayout, host: &str) -> () { disk_replication::ensure_volumes(layout, host) }
    fn replace_volumes(layout: &DrbdLayout, host: &str) -> () { disk_replication::replace_volumes(layout, host) }
    /// Makes sure that `disk` has an LVM volume group, and returns the group's name.
    fn group_on_disk(disk: &str, preferred_name: &str) -> String { disk_replication::ensure_volume_group(disk, preferred_name) }
    fn are_volumes_unused(layout: &DrbdLayout, group: &str) -> bool { disk_replication::are_volumes_unused(layout, group) }
    fn connect_volumes(layout: &DrbdLayout) -> bool { disk_replication::skip_initial_sync(layout) }
    fn configure_volumes(layout: &DrbdLayout) -> () { disk_replication::write_resource_config(layout) }
    fn copy_disks(name: &str, destinations: &[(String, PathBuf)], is_first_call: &bool) -> DiskCopyProgress { disk_replication::copy_disks(name, destinations, *is_first_call) }
    fn zero_new_blocks(layout: &DrbdLayout, disk: &str) -> () { disk_replication::zero_new_blocks(layout, disk) }
    /// Attaches a disk to the guest or resizes it, and returns the disk's name in the guest.
    fn offer_disk(layout: &DrbdLayout, disk: &str) -> String { disk_replication::attach_or_resize(layout, disk) }
    /// Returns the name and the destination path of each of the guest's disks.
    fn places_of_disks(name: &str, files: &[(u32, PathBuf)]) -> Vec<(String, PathBuf)> { disk_replication::disk_destinations(name, files) }
    /// Removes the DRBD resource.
    fn retire_volumes(layout: &DrbdLayout) -> () { disk_replication::remove_resource(layout) }
    fn start_guest(name: &str) -> () { disk_replication::start_guest(name) }
}

/// Returns this host's id. Fails unless the configuration has the workload that is being upgraded.
fn local_host_id(upgrade: &MajorUpgrade) -> Result<HostId, String> {
    let cluster = load_config(Path::new(CONFIG_PATH)).map_err(|failure| failure.message)?;
    cluster.workload_named(&upgrade.workload).ok_or("cluster.toml does not have the workload")?;
    Ok(palisade_agent::identity::find_local_host(&cluster).ok_or("this host is not in the configuration")?.id)
}

fn map_guests<T>(
    guests: &[GuestSpec],
    step: impl Fn(&GuestSpec) -> Result<T, String>,
) -> Result<Vec<T>, String> {
    guests
        .iter()
        .map(|guest| step(guest).map_err(|reason| format!("VM {}: {reason}", guest.domain)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_and_results_survive_the_round_trip() {
        let run_locally = |argv: &[&str], input: &[u8]| carry_out(argv[3], input).map(String::into_bytes);
        let loopback = IpAddr::from([127, 0, 0, 1]);
        assert_eq!(links(&[loopback]).run_with(run_locally), Ok(vec![Some(loopback)]));
        assert_eq!(unmark_guests(&[]).run_with(run_locally), Ok(()));
        // An empty or malformed result must be an error, and never be read as `false`.
        for answer in ["", "\"PostgreSQL has been started\""] {
            assert!(remove_key(Path::new("/k"), &[]).run_with(|_, _| Ok(answer.into())).is_err());
        }
        assert!(carry_out("links", b"[7]").is_err() && carry_out("unknown", b"null").is_err());
    }
}
