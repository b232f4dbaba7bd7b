//! Checks whether running guests could migrate live to another host's processor.
//!
//! A guest can only migrate to a host that has all CPU features that the guest has seen. libvirt makes the
//! comparison. Guests with the same virtual processor are grouped, so that libvirt is asked once for each
//! group.

use std::collections::BTreeMap;
use std::time::Duration;

use palisade_client::guest_identity::libvirt_name;
use palisade_libvirt::processor::{self, GuestProcessor};
use palisade_libvirt::{connect_args, extract_errors, parse_list};
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_os::program::{self, TimeLimit};

/// The time limit for `virsh`. libvirt may have to start QEMU to detect the host's CPU features.
const VIRSH_TIMEOUT: TimeLimit = TimeLimit::After(Duration::from_secs(45));

/// The CPU features that the destination lacks, by the name of each affected guest.
pub type CpuMismatches = BTreeMap<String, String>;

/// Returns the URI by which a live migration reaches another host's libvirt. `no_tty` keeps ssh from asking
/// for a password.
#[must_use]
pub fn libvirt_uri(host: &str) -> String {
    format!("qemu+ssh://{host}/system?no_tty=1")
}

/// Finds the `guests` that run at `source_uri` and cannot migrate live to `destination_uri`.
///
/// # Errors
/// Fails if either libvirt does not answer, or cannot compare its processor.
pub fn find_cpu_mismatches(
    source_uri: &str,
    destination_uri: &str,
    guests: &[String],
) -> Result<CpuMismatches, String> {
    let mut mismatches = CpuMismatches::new();
    for (GuestProcessor { hypervisor_args, xml }, names) in group_running_guests(source_uri, guests)? {
        let xml = match xml {
            Some(xml) => xml,
            None => host_cpu_xml(source_uri, &hypervisor_args)?,
        };
        let Some(features) = missing_features(destination_uri, &hypervisor_args, &xml)? else { continue };
        // libvirt's CPU models include features that QEMU leaves out. If the source host lacks the same
        // features, the guest is not using them.
        if missing_features(source_uri, &hypervisor_args, &xml)?.as_ref() != Some(&features) {
            mismatches.extend(names.into_iter().map(|name| (name, features.clone())));
        }
    }
    Ok(mismatches)
}

/// Groups the running `guests` by their virtual processor, with a single call of `virsh dumpxml`.
fn group_running_guests(
    uri: &str,
    guests: &[String],
) -> Result<BTreeMap<GuestProcessor, Vec<String>>, String> {
    let list = virsh(uri, &["list", "--uuid", "--name"], &[])?;
    let domains: BTreeMap<String, &String> =
        guests.iter().map(|domain| (libvirt_name(domain), domain)).collect();
    let selected = parse_list(&list).filter(|(_, name)| domains.contains_key(*name));
    let dump_commands: Vec<String> =
        selected.map(|(domain, _)| domain.command_args(&["dumpxml"]).join(" ")).collect();
    let mut guests_by_processor: BTreeMap<GuestProcessor, Vec<String>> = BTreeMap::new();
    if dump_commands.is_empty() {
        return Ok(guests_by_processor);
    }
    // Only the outermost element of libvirt's XML ends at the beginning of a line.
    for xml in virsh(uri, &[&dump_commands.join("; ")], &[])?.trim().split_inclusive("\n</domain>") {
        let (name, processor) =
            GuestProcessor::from_guest_xml(xml.trim()).ok_or("`virsh dumpxml` did not print a definition")?;
        guests_by_processor
            .entry(processor)
            .or_default()
            .extend(domains.get(&name).map(|domain| (*domain).clone()));
    }
    Ok(guests_by_processor)
}

fn host_cpu_xml(uri: &str, hypervisor_args: &[String]) -> Result<String, String> {
    // `virsh domcapabilities` has a different name for this option.
    let options: Vec<String> =
        hypervisor_args.iter().map(|option| option.replace("--emulator=", "--emulatorbin=")).collect();
    let cpu_xml = processor::host_processor_xml(&virsh(uri, &["domcapabilities"], &options)?);
    cpu_xml.ok_or_else(|| "libvirt cannot describe the processor that it passes through".to_owned())
}

/// Returns the features of the processor described by `xml` that the host at `uri` lacks.
fn missing_features(uri: &str, hypervisor_args: &[String], xml: &str) -> Result<Option<String>, String> {
    let scratch = crate::scratch_file("cpu.xml");
    let file = crate::libvirt::write_scratch_file(&scratch, xml)?;
    let result = virsh(uri, &["hypervisor-cpu-compare", "--error", "--file", &file], hypervisor_args);
    // A leftover file is harmless, because `/run` is emptied at boot.
    drop(PrivateFiles.remove(&scratch));
    match result {
        Ok(_) => Ok(None),
        Err(error) => {
            processor::missing_features(&error).map(|features| Some(features.to_owned())).ok_or(error)
        }
    }
}

fn virsh(uri: &str, args: &[&str], options: &[String]) -> Result<String, String> {
    let mut command = program::command("virsh", &connect_args(uri));
    command.args(args).args(options).env("LC_ALL", "C");
    let output = program::output(&mut command, VIRSH_TIMEOUT).map_err(|error| error.to_string())?;
    if output.status.success() { Ok(output.stdout) } else { Err(extract_errors(&output.stderr)) }
}
