//! Machines: hosts that boot a real systemd, with the Debian packages installed, for what happens between it, the packages and the
//! agent: `[systemd]` in a scenario's `hardware.toml`.
//!
//! Each is a host of the lab as any other, with a power switch, a BMC and wires; its first process runs in a container of its own
//! (`systemd-nspawn`), on a disk of its own over an image that all share. All of them share this machine's kernel.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::guests::binaries;
use crate::lab::error::{Context, LabError, Result};
use crate::lab::hardware::{LabHardware, SystemdSpec};
use crate::lab::host_init::SHARED_DIR;
use crate::lab::services::WitnessCluster;
use crate::lab::{Lab, earlier_release_binary, shell};

/// Building the image downloads some 60 MB when it is done for the first time.
const BUILD_LIMIT: Duration = Duration::from_secs(1800);
/// Up within a second, alone.
const BOOT_LIMIT: Duration = Duration::from_secs(60);
/// The release before the default one.
pub(crate) const DEBIAN_12: &str = "bookworm";
/// The board that the witness runs on.
pub const WITNESS_MACHINE: &str = "witness";
/// The witness's folder on it.
const WITNESS_ETC: &str = "/etc/palisade-witness";
/// Where `boot` puts the lab's program on each machine. Its own place may be below /tmp, which the agent's unit does not see.
pub(crate) const LAB_PROGRAM_PATH: &str = "/usr/local/bin/lab";

/// The folder with the image's script and the scenarios.
#[must_use]
pub fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("machines")
}

/// What boots a machine.
pub(crate) fn boot_script() -> PathBuf {
    folder().join("boot")
}

/// Builds the images that these scenarios boot.
///
/// # Errors
/// A scenario cannot be read, or an image cannot be built.
pub fn prepare(names: &[String]) -> Result<()> {
    for name in names {
        let hardware = LabHardware::read(&folder().join(name).join("hardware.toml"))?;
        let Some(systemd) = &hardware.systemd else { continue };
        let hosts =
            hardware.hosts.iter().map(String::as_str).chain(hardware.witness.then_some(WITNESS_MACHINE));
        for host in hosts {
            ensure_image(systemd, host)?;
        }
    }
    Ok(())
}

/// Where the image is that has this host's release and packages. Builds it if it is not there or its script changed.
pub(crate) fn ensure_image(systemd: &SystemdSpec, host: &str) -> Result<PathBuf> {
    let dir = crate::persistent_dir().join("machines");
    let script = folder().join("build.sh").display().to_string();
    let dir = dir.display().to_string();
    let suite = systemd.suite.get(host).or(systemd.default_suite.as_ref());
    let suite = suite.into_iter().flat_map(|suite| ["--suite", suite.as_str()]);
    let packages = systemd.packages.iter().map(String::as_str);
    let arguments = [script.as_str(), &dir].into_iter().chain(suite).chain(packages);
    let built = shell::try_run_within(BUILD_LIMIT, "sh", &arguments.collect::<Vec<_>>())?;
    // The last thing that it says is where.
    let image = built.text.trim().lines().last().map(PathBuf::from);
    match (built.exit_code, image) {
        (Some(0), Some(image)) => Ok(image),
        (_, _) => Err(LabError::new(format!("{script}: {}", built.text.trim()))),
    }
}

/// A disk with these packages for a guest, of Debian 12 like the guest's kernel. It is kept beside the folder that it is made from.
pub(crate) fn ensure_guest_disk(packages: &[&str]) -> Result<PathBuf> {
    let packages = packages.iter().map(|&name| name.to_owned()).collect();
    let root = ensure_image(
        &SystemdSpec { packages, default_suite: Some(DEBIAN_12.into()), ..SystemdSpec::default() },
        "",
    )?;
    let disk = root.with_extension("ext4");
    if !disk.exists() {
        // Another lab may make the same one now.
        let new = root.with_extension(format!("{}.new", std::process::id()));
        let [from, to] = [&root, &new].map(|path| path.display().to_string());
        shell::run("mkfs.ext4", &["-q", "-F", "-d", &from, &to, "2G"])?;
        fs::rename(&new, &disk).context(disk.display())?;
    }
    Ok(disk)
}

/// Lays out a host's disk before it has power: its folders, where the lab finds those of any host, and its units.
pub(crate) fn lay_out_host_disk(
    dir: &Path,
    host: &str,
    hardware: &LabHardware,
    systemd: &SystemdSpec,
) -> Result<()> {
    let disk = dir.join("disk");
    for (name, place) in [("etc", "etc/palisade"), ("var", "var/lib/palisade")] {
        shell::make_dir(&disk.join(place))?;
        // The script `boot` binds a disk of the host's own there.
        if name != "var" || !hardware.disk.contains_key(host) {
            symlink(disk.join(place), dir.join(name)).context(dir.join(name).display())?;
        }
    }
    let units = disk.join("etc/systemd/system");
    shell::make_dir(&units)?;
    for workload in hardware.workload.iter().filter(|workload| workload.is_systemd_unit) {
        let name = &workload.name;
        // With a socket and a mount of its own, as many services have them.
        let program = format!("{LAB_PROGRAM_PATH} workload {name} run");
        for (kind, unit) in [
            (
                "service",
                format!(
                    "[Unit]\nRequires={name}.socket\nRequiresMountsFor=/run/{name}\n[Service]\nExecStart={program}\n"
                ),
            ),
            ("socket", format!("[Socket]\nListenStream=/run/{name}.socket\n")),
        ] {
            shell::write(&units.join(format!("{name}.{kind}")), &unit, 0o644)?;
        }
        let mount = format!("[Mount]\nWhat=tmpfs\nWhere=/run/{name}\nType=tmpfs\n");
        shell::write(&units.join(format!("run-{name}.mount")), &mount, 0o644)?;
    }
    if systemd.has_unit_tests {
        shell::make_dir(&disk.join("opt"))?;
        binaries::build_tests_at(&disk.join("opt/unit"), "palisade_agent")?;
    }
    Ok(())
}

/// Lays out the disk of the witness's board.
pub(crate) fn lay_out_witness_disk(dir: &Path, cluster: &WitnessCluster<'_>) -> Result<()> {
    let etc = dir.join("disk").join(WITNESS_ETC.trim_start_matches('/'));
    shell::make_dir(&etc)?;
    shell::write(&dir.join("product_uuid"), "4c4c4544-0051-3510-80ff-b4c04f4d31ff\n", 0o400)?;
    shell::write(&etc.join("lab.key"), &format!("{}\n", cluster.key), 0o600)?;
    let config = cluster.config(&Path::new(WITNESS_ETC).join("lab.key"));
    shell::write(&etc.join("witness.toml"), &config, 0o644)
}

/// Lays the packages where every machine finds them, waits until the machines are up, and installs them as a person does.
pub(crate) fn install_packages(lab: &Lab, systemd: &SystemdSpec) -> Result<()> {
    let packages = lab.dir.join("shared/packages");
    shell::make_dir(&packages)?;
    for name in ["palisade", "palisade-witness"] {
        fs::copy(newest_package(name)?, packages.join(format!("{name}.deb")))
            .context(format!("copying {name}"))?;
    }
    // Only one scenario needs these: the others run without them.
    let version = env!("CARGO_PKG_VERSION");
    for (built, name) in [
        (format!("rpm/palisade-{version}-1.x86_64.rpm"), "palisade.rpm"),
        (format!("rpm/palisade-witness-{version}-1.x86_64.rpm"), "palisade-witness.rpm"),
        (format!("tar/palisade-{version}-x86_64.tar.gz"), "palisade.tar.gz"),
    ] {
        let built = target()?.join(built);
        if built.exists() {
            fs::copy(built, packages.join(name)).context(format!("copying {name}"))?;
        }
    }
    std::thread::scope(|scope| {
        let machines = lab.machines.iter().filter(|(_, machine)| machine.is_on());
        let installing: Vec<_> = machines
            .map(|(host, _)| {
                let name = if host == WITNESS_MACHINE { "palisade-witness" } else { "palisade" };
                let wanted = !systemd.bare_hosts.contains(host);
                scope.spawn(move || {
                    is_up(lab, host)?;
                    if wanted { install_on(lab, host, name) } else { Ok(()) }
                })
            })
            .collect();
        installing.into_iter().try_for_each(|one| one.join().unwrap_or(Ok(())))
    })
}

fn is_up(lab: &Lab, host: &str) -> Result<()> {
    let ask = "systemctl is-system-running --wait | grep -qx 'running\\|degraded'";
    lab.wait_until(BOOT_LIMIT, "systemd is not up", |lab| lab.run_shell(host, ask)).map_err(|trouble| {
        let console = lab.machine(host).and_then(|machine| shell::read(&machine.dir.join("console.log")));
        LabError::new(format!("{trouble}\n{}", console.unwrap_or_default()))
    })
}

fn install_on(lab: &Lab, host: &str, name: &str) -> Result<()> {
    let mut folder = "packages".to_owned();
    if let Some(release) = lab.hardware.agent_release_by_host.get(host) {
        folder = format!("packages/{host}");
        let earlier = lab.dir.join("shared").join(&folder);
        shell::make_dir(&earlier)?;
        for file in ["palisade.deb", "palisade-witness.deb"] {
            fs::copy(earlier_release_binary(release)?.with_file_name(file), earlier.join(file))
                .context(format!("copying {file}; build it: sh tests/previous-packages.sh {release}"))?;
        }
    }
    // The configuration is there already, as a tool that lays out hosts has it.
    lab.run_shell(host, &format!("dpkg --install {SHARED_DIR}/{folder}/{name}.deb"))?;
    lab.run_shell(host, &format!("systemctl enable --now {name}"))
}

/// What agent and witness said on a machine, and systemd of them, also when it has no power.
pub(crate) fn read_log(dir: &Path) -> String {
    let journal = dir.join("disk/var/log/journal").display().to_string();
    let lines = ["-q", "-D", &journal, "-u", "palisade", "-u", "palisade-witness", "-o", "short-precise"];
    shell::try_run("journalctl", &lines).map(|said| said.text).unwrap_or_default()
}

/// Where cargo and the scripts in `cross/` put what they build.
fn target() -> Result<PathBuf> {
    let lab = shell::own_program()?;
    lab.parent().and_then(Path::parent).map(PathBuf::from).context("the target directory")
}

/// The newest package of this name.
pub(crate) fn newest_package(name: &str) -> Result<PathBuf> {
    let dir = target()?.join("debian");
    let entries = fs::read_dir(&dir).map(|entries| entries.flatten().map(|entry| entry.path()).collect());
    let files: Vec<PathBuf> = entries.unwrap_or_default();
    let ours = files.into_iter().filter(|path| {
        let file = path.file_name().and_then(|file| file.to_str()).unwrap_or_default();
        file.starts_with(&format!("{name}_")) && file.ends_with("_amd64.deb")
    });
    let newest = ours.max_by_key(|path| path.metadata().and_then(|data| data.modified()).ok());
    newest.context(format!("{}/{name}_*_amd64.deb; build it: sh cross/deb.sh x86_64", dir.display()))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::process::Command;

    use super::*;

    /// Machines run on the images meanwhile. Programs in place of the real ones make an image of one file.
    #[test]
    fn an_image_stays_when_another_one_is_built() {
        let dir = std::env::temp_dir().join(format!("palisade-images-{}", std::process::id()));
        let programs = dir.join("bin");
        fs::create_dir_all(&programs).unwrap();
        let debootstrap =
            "#!/bin/sh\nmkdir -p new/etc/init.d new/lib/systemd/system new/usr/sbin && echo $3 >new/suite\n";
        for (name, text) in [("debootstrap", debootstrap), ("chroot", "#!/bin/sh\n")] {
            shell::write(&programs.join(name), text, 0o755).unwrap();
        }
        let later = dir.join("build.sh");
        let script = folder().join("build.sh");
        fs::write(&later, format!("{}\n# Changed.\n", fs::read_to_string(&script).unwrap())).unwrap();
        let build = |script: &Path, wanted: &[&str]| {
            let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap());
            let mut run = Command::new("sh");
            let ended =
                run.arg(script).arg(dir.join("images")).args(wanted).env("PATH", path).output().unwrap();
            let said = String::from_utf8(ended.stdout).unwrap();
            assert!(ended.status.success(), "{said}{}", String::from_utf8_lossy(&ended.stderr));
            PathBuf::from(said.lines().last().unwrap())
        };
        let mut images = BTreeSet::new();
        for (script, wanted) in [
            (&script, &["rpm"][..]),
            (&script, &["--suite", "bookworm"]),
            (&script, &["--suite", "bookworm", "rpm"]),
            (&script, &[]),
            (&later, &["rpm"]),
        ] {
            images.insert(build(script, wanted));
            assert!(images.iter().all(|image| image.join("suite").exists()), "{wanted:?}: {images:?}");
        }
        assert_eq!(images.len(), 5);
        assert_eq!(build(&script, &["rpm"]), build(&script, &["rpm"]));
        fs::remove_dir_all(&dir).unwrap();
    }
}
