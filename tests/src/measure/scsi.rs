//! A host cut from a disk and the proof of it: this driver and `fence_scsi`, by turns, in the same virtual machine at the same array.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::guests::{GuestHardware, LioArray, Lun, QemuGuest, Rack, binaries};
use crate::lab::error::{Context, LabError, Result};
use crate::lab::shell;

const LUN: Lun = Lun { serial: "b1000000000000000000000000000007" };
const RUNS: usize = 5;
/// An interpreter starts slowly on an emulated processor.
const SLOW: Duration = Duration::from_secs(120);
/// The key of `fence_scsi`'s own host, and of its victim.
const THEIR_KEYS: (&str, &str) = ("b2", "a1");

/// Prints a table.
///
/// # Errors
/// The guests do not come up, or one of the two does not cut.
pub fn run() -> Result<()> {
    let rack = Rack::new()?;
    let bench = binaries::build_release_example(&rack, "palisade-devices", "scsi_bench")?;
    let key = shell::run(&bench.display().to_string(), &["key"])?.trim().to_owned();
    let array = LioArray::start(&rack, "array", &[LUN])?;
    let mut victim = host(&rack, "victim", &array, |_| Ok(()))?;
    let mut fencer = host(&rack, "fencer", &array, |hardware| {
        hardware.files.add_program(&bench, "/opt/scsi_bench")?;
        fence_scsi(hardware)
    })?;
    let register = |guest: &mut QemuGuest, key: &str| {
        // The first command after another's cut may only be told of it.
        let command = format!("sg_persist --out --register-ignore --param-sark={key} /dev/sda");
        guest.run(&format!("{command} || {command}")).map(drop)
    };
    let (mut warm, mut cold, mut theirs) = (Vec::new(), Vec::new(), Vec::new());
    let their_cut = format!("fence_scsi -o off -d /dev/sda -k {}", THEIR_KEYS.1);
    // By turns, so that whatever else the machine does strikes all alike.
    for _ in 0..RUNS {
        register(&mut victim, &key)?;
        let words = fencer.run(&format!("scsi_bench {}", LUN.wwid()))?;
        let times: Vec<f64> = words.split_whitespace().filter_map(|word| word.parse().ok()).collect();
        let [ordered, began] = times.as_slice() else {
            return Err(LabError::new(format!("scsi_bench: {words}")));
        };
        warm.push(*ordered);
        cold.push(*began);

        register(&mut victim, THEIR_KEYS.1)?;
        fencer.run(&format!("mkdir -p /var/run && echo {} >/var/run/cluster.key", THEIR_KEYS.0))?;
        register(&mut fencer, THEIR_KEYS.0)?;
        let start = Instant::now();
        let done = fencer.try_run_within(SLOW, &their_cut)?;
        let took = start.elapsed().as_secs_f64() * 1000.0;
        let keys = fencer.run("sg_persist --in --read-keys /dev/sda")?;
        let cut = done.exit_code == Some(0) && !keys.contains(&format!("0x{}", THEIR_KEYS.1));
        if !cut {
            return Err(LabError::new(format!("{their_cut}: {done:?}, then {keys}")));
        }
        theirs.push(took);
    }
    println!(
        "\na host cut from a disk of LIO and read back, in a virtual machine, {RUNS} runs, median (least-most), ms"
    );
    for (name, mut times) in
        [("palisade, warm", warm), ("palisade, cold", cold), ("fence_scsi -o off", theirs)]
    {
        times.sort_by(f64::total_cmp);
        let at = |index: usize| times.get(index).copied().unwrap_or_default();
        println!("  {name:<32} {:>9.1} ({:.1}-{:.1})", at(RUNS / 2), at(0), at(RUNS - 1));
    }
    Ok(())
}

fn host(
    rack: &Rack,
    name: &str,
    array: &LioArray,
    more: impl FnOnce(&mut GuestHardware) -> Result<()>,
) -> Result<QemuGuest> {
    let mut hardware = GuestHardware::default();
    hardware.add_scsi_path(array, 0, &format!("iqn.2026-11.lab:{name}"));
    hardware.files.add_program(Path::new("/usr/bin/sg_persist"), "/usr/bin/sg_persist")?;
    more(&mut hardware)?;
    let mut guest = QemuGuest::start(rack, name, hardware)?;
    guest.load_disks(1)?;
    guest.run("mkdir -p /opt && ln -sf /usr/bin/sg_persist /opt/sg_persist")?;
    Ok(guest)
}

/// The agent, its interpreter and what both import.
fn fence_scsi(hardware: &mut GuestHardware) -> Result<()> {
    let files = &mut hardware.files;
    files.add_program(Path::new("/usr/bin/python3"), "/usr/bin/python3")?;
    files.add_program(Path::new("/usr/bin/sg_turs"), "/usr/bin/sg_turs")?;
    files
        .add_file(Path::new("/usr/sbin/fence_scsi"), "/opt/fence_scsi")
        .context("fence_scsi (package fence-agents)")?;
    files.add_tree(Path::new("/usr/share/fence"), &[])?;
    let ask = "import os, pycurl, sysconfig
print(sysconfig.get_path('stdlib'), os.path.basename(sysconfig.get_config_var('LIBPL')), pycurl.__file__)";
    let places = shell::run("/usr/bin/python3", &["-c", ask])?;
    let [library, config, curl] = places.split_whitespace().collect::<Vec<_>>()[..] else {
        return Err(LabError::new(format!("expected three places from python3, and got: {places}")));
    };
    let heavy = [config, "test", "lib2to3", "pydoc_data", "distutils", "unittest", "tkinter"];
    files.add_tree(Path::new(library), &heavy)?;
    let packages = Path::new("/usr/lib/python3/dist-packages");
    for package in ["pexpect", "ptyprocess"] {
        files.add_tree(&packages.join(package), &[])?;
    }
    files.add_program(Path::new(curl), curl)?;
    Ok(())
}
