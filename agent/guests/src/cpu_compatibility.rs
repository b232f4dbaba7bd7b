//! Asks libvirt whether another host's processor fits the guests that run on one host. Guests with the same processor share one question.

use std::collections::BTreeMap;
use std::time::Duration;

use palisade_client::guest_identity::libvirt_name;
use palisade_libvirt::processor::{self, GuestProcessor};
use palisade_libvirt::{connect_args, extract_errors, parse_list};
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_os::program::{self, TimeLimit};

/// libvirt may have to start QEMU to learn what the host's processor can do.
const VIRSH_TIMEOUT: TimeLimit = TimeLimit::After(Duration::from_secs(45));

/// What a processor lacks, by the name of each guest that it does not fit.
pub type CpuMismatches = BTreeMap<String, String>;

/// The libvirt of another host, as a live migration reaches it. Without a terminal, ssh asks for no password.
#[must_use]
pub fn libvirt_uri(host: &str) -> String {
    format!("qemu+ssh://{host}/system?no_tty=1")
}

/// Which of these guests run under the libvirt at the URI `from`, and cannot migrate live to the one at `to`.
///
/// # Errors
/// A libvirt does not answer, or cannot compare its processor.
pub fn find_cpu_mismatches(from: &str, to: &str, guests: &[String]) -> Result<CpuMismatches, String> {
    let mut misfits = CpuMismatches::new();
    for (GuestProcessor { hypervisor_args: hypervisor, xml }, names) in running(from, guests)? {
        let xml = xml.map_or_else(|| of_host(from, &hypervisor), Ok)?;
        let Some(why) = lacks(to, &hypervisor, &xml)? else { continue };
        // libvirt's models have features that QEMU leaves out. The guest does without what its own host lacks too.
        if lacks(from, &hypervisor, &xml)?.as_ref() != Some(&why) {
            misfits.extend(names.into_iter().map(|name| (name, why.clone())));
        }
    }
    Ok(misfits)
}

/// The guests by their processors. One `virsh` reads all of them.
fn running(uri: &str, guests: &[String]) -> Result<BTreeMap<GuestProcessor, Vec<String>>, String> {
    let list = virsh(uri, &["list", "--uuid", "--name"], &[])?;
    let domains: BTreeMap<String, &String> =
        guests.iter().map(|domain| (libvirt_name(domain), domain)).collect();
    let meant = parse_list(&list).filter(|(_, name)| domains.contains_key(*name));
    let dumps: Vec<String> = meant.map(|(domain, _)| domain.command_args(&["dumpxml"]).join(" ")).collect();
    let mut found: BTreeMap<GuestProcessor, Vec<String>> = BTreeMap::new();
    if dumps.is_empty() {
        return Ok(found);
    }
    // Only the outermost element of libvirt's XML ends at the beginning of a line.
    for xml in virsh(uri, &[&dumps.join("; ")], &[])?.trim().split_inclusive("\n</domain>") {
        let (name, processor) = GuestProcessor::from_guest_xml(xml.trim())
            .ok_or("`virsh dumpxml` has not printed a definition")?;
        found.entry(processor).or_default().extend(domains.get(&name).map(|domain| (*domain).clone()));
    }
    Ok(found)
}

fn of_host(uri: &str, hypervisor: &[String]) -> Result<String, String> {
    // This command has another name for one option.
    let options: Vec<String> =
        hypervisor.iter().map(|option| option.replace("--emulator=", "--emulatorbin=")).collect();
    let described = processor::host_processor_xml(&virsh(uri, &["domcapabilities"], &options)?);
    described.ok_or_else(|| "libvirt cannot describe the processor that it passes through".to_owned())
}

/// What the processor at `uri` lacks of the one that `xml` describes.
fn lacks(uri: &str, hypervisor: &[String], xml: &str) -> Result<Option<String>, String> {
    let scratch = crate::scratch_file("cpu.xml");
    let file = crate::libvirt::write_scratch_file(&scratch, xml)?;
    let compared = virsh(uri, &["hypervisor-cpu-compare", "--error", "--file", &file], hypervisor);
    // The next boot removes it otherwise.
    drop(PrivateFiles.remove(&scratch));
    match compared {
        Ok(_) => Ok(None),
        Err(error) => processor::missing_features(&error).map(|why| Some(why.to_owned())).ok_or(error),
    }
}

fn virsh(uri: &str, words: &[&str], options: &[String]) -> Result<String, String> {
    let mut command = program::command("virsh", &connect_args(uri));
    command.args(words).args(options).env("LC_ALL", "C");
    let output = program::output(&mut command, VIRSH_TIMEOUT).map_err(|error| error.to_string())?;
    if output.status.success() { Ok(output.stdout) } else { Err(extract_errors(&output.stderr)) }
}
