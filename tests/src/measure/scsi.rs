//! Compares how long Palisade's driver and `fence_scsi` take to cut a host off from a disk and verify the
//! result. Both run in the same virtual machine against the same array.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::guests::{GuestHardware, LioArray, Lun, QemuGuest, Rack, binaries};
use crate::lab::error::{Context, LabError, Result};
use crate::lab::shell;

const LUN: Lun = Lun { serial: "b1000000000000000000000000000007" };
const RUNS: usize = 5;
/// An interpreter starts slowly on an emulated processor.
const FENCE_SCSI_TIMEOUT: Duration = Duration::from_secs(120);
/// The keys of the host that runs `fence_scsi`, and of its victim.
const FENCE_SCSI_KEYS: (&str, &str) = ("b2", "a1");

/// Runs the comparison, and prints a table.
///
/// # Errors
/// The guests do not boot, or one of the two programs fails to fence the victim.
pub fn run() -> Result<()> {
    let rack = Rack::new()?;
    let bench = binaries::build_release_example(&rack, "palisade-devices", "scsi_bench")?;
    let key = shell::run(&bench.display().to_string(), &["key"])?.trim().to_owned();
    let array = LioArray::start(&rack, "array", &[LUN])?;
    let mut victim = start_host(&rack, "victim", &array, |_| Ok(()))?;
    let mut fencer = start_host(&rack, "fencer", &array, |hardware| {
        hardware.files.add_program(&bench, "/opt/scsi_bench")?;
        add_fence_scsi(hardware)
    })?;
    let register = |guest: &mut QemuGuest, key: &str| {
        // The first command after a preemption may only return a unit attention, so try twice.
        let command = format!("sg_persist --out --register-ignore --param-sark={key} /dev/sda");
        guest.run(&format!("{command} || {command}")).map(drop)
    };
    let (mut warm, mut cold, mut fence_scsi_times) = (Vec::new(), Vec::new(), Vec::new());
    let fence_scsi_command = format!("fence_scsi -o off -d /dev/sda -k {}", FENCE_SCSI_KEYS.1);
    // Alternate between the programs, so that other load on the machine affects both equally.
    for _ in 0..RUNS {
        register(&mut victim, &key)?;
        let bench_output = fencer.run(&format!("scsi_bench {}", LUN.wwid()))?;
        let times: Vec<f64> = bench_output.split_whitespace().filter_map(|word| word.parse().ok()).collect();
        let [warm_ms, cold_ms] = times.as_slice() else {
            return Err(LabError::new(format!("scsi_bench: {bench_output}")));
        };
        warm.push(*warm_ms);
        cold.push(*cold_ms);

        register(&mut victim, FENCE_SCSI_KEYS.1)?;
        fencer.run(&format!("mkdir -p /var/run && echo {} >/var/run/cluster.key", FENCE_SCSI_KEYS.0))?;
        register(&mut fencer, FENCE_SCSI_KEYS.0)?;
        let start = Instant::now();
        let output = fencer.try_run_within(FENCE_SCSI_TIMEOUT, &fence_scsi_command)?;
        let took = start.elapsed().as_secs_f64() * 1000.0;
        let keys = fencer.run("sg_persist --in --read-keys /dev/sda")?;
        let is_fenced = output.exit_code == Some(0) && !keys.contains(&format!("0x{}", FENCE_SCSI_KEYS.1));
        if !is_fenced {
            return Err(LabError::new(format!("{fence_scsi_command}: {output:?}, then {keys}")));
        }
        fence_scsi_times.push(took);
    }
    println!(
        "\na host cut from a disk of LIO and read back, in a virtual machine, {RUNS} runs, median (least-most), ms"
    );
    for (name, mut times) in
        [("palisade, warm", warm), ("palisade, cold", cold), ("fence_scsi -o off", fence_scsi_times)]
    {
        times.sort_by(f64::total_cmp);
        let at = |index: usize| times.get(index).copied().unwrap_or_default();
        println!("  {name:<32} {:>9.1} ({:.1}-{:.1})", at(RUNS / 2), at(0), at(RUNS - 1));
    }
    Ok(())
}

fn start_host(
    rack: &Rack,
    name: &str,
    array: &LioArray,
    customise: impl FnOnce(&mut GuestHardware) -> Result<()>,
) -> Result<QemuGuest> {
    let mut hardware = GuestHardware::default();
    hardware.add_scsi_path(array, 0, &format!("iqn.2026-11.lab:{name}"));
    hardware.files.add_program(Path::new("/usr/bin/sg_persist"), "/usr/bin/sg_persist")?;
    customise(&mut hardware)?;
    let mut guest = QemuGuest::start(rack, name, hardware)?;
    guest.load_disks(1)?;
    guest.run("mkdir -p /opt && ln -sf /usr/bin/sg_persist /opt/sg_persist")?;
    Ok(guest)
}

/// Adds `fence_scsi`, Python, and the modules that they import.
fn add_fence_scsi(hardware: &mut GuestHardware) -> Result<()> {
    let files = &mut hardware.files;
    files.add_program(Path::new("/usr/bin/python3"), "/usr/bin/python3")?;
    files.add_program(Path::new("/usr/bin/sg_turs"), "/usr/bin/sg_turs")?;
    files
        .add_file(Path::new("/usr/sbin/fence_scsi"), "/opt/fence_scsi")
        .context("fence_scsi (package fence-agents)")?;
    files.add_tree(Path::new("/usr/share/fence"), &[])?;
    let script = "import os, pycurl, sysconfig
print(sysconfig.get_path('stdlib'), os.path.basename(sysconfig.get_config_var('LIBPL')), pycurl.__file__)";
    let paths = shell::run("/usr/bin/python3", &["-c", script])?;
    let [library, config, curl] = paths.split_whitespace().collect::<Vec<_>>()[..] else {
        return Err(LabError::new(format!("expected three places from python3, and got: {paths}")));
    };
    let excluded = [config, "test", "lib2to3", "pydoc_data", "distutils", "unittest", "tkinter"];
    files.add_tree(Path::new(library), &excluded)?;
    let packages = Path::new("/usr/lib/python3/dist-packages");
    for package in ["pexpect", "ptyprocess"] {
        files.add_tree(&packages.join(package), &[])?;
    }
    files.add_program(Path::new(curl), curl)?;
    Ok(())
}
