//! Lab hosts that boot a real systemd and install the Debian packages, to test how systemd, the packages and
//! the agent interact. A scenario enables them with `[systemd]` in its `hardware.toml`.
//!
//! Such a *machine* has a power switch, a BMC and network links like any other lab host. It runs in a
//! `systemd-nspawn` container, with a private overlay on a shared root image, and uses the real machine's
//! kernel.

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

/// The first build of an image downloads about 60 MB.
const BUILD_TIMEOUT: Duration = Duration::from_secs(1800);
/// Generous: on an idle system, a machine boots within a second.
const BOOT_TIMEOUT: Duration = Duration::from_secs(60);
/// The Debian release before the default one.
pub(crate) const DEBIAN_12: &str = "bookworm";
/// The name of the machine that runs the witness.
pub const WITNESS_MACHINE: &str = "witness";
/// The witness's configuration directory on that machine.
const WITNESS_ETC: &str = "/etc/palisade-witness";
/// Where the `boot` script installs the lab's executable on each machine. The original may be under `/tmp`,
/// which the agent's unit cannot see.
pub(crate) const LAB_PROGRAM_PATH: &str = "/usr/local/bin/lab";

/// Returns the directory with the scripts and scenarios for machines.
#[must_use]
pub fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("machines")
}

/// Returns the path of the script that boots a machine.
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

/// Returns the path of the image with the Debian release and packages for `host`. Builds the image if it is
/// missing or the build script has changed.
pub(crate) fn ensure_image(systemd: &SystemdSpec, host: &str) -> Result<PathBuf> {
    let dir = crate::persistent_dir().join("machines");
    let script = folder().join("build.sh").display().to_string();
    let dir = dir.display().to_string();
    let suite = systemd.suite.get(host).or(systemd.default_suite.as_ref());
    let suite = suite.into_iter().flat_map(|suite| ["--suite", suite.as_str()]);
    let packages = systemd.packages.iter().map(String::as_str);
    let arguments = [script.as_str(), &dir].into_iter().chain(suite).chain(packages);
    let build_output = shell::try_run_within(BUILD_TIMEOUT, "sh", &arguments.collect::<Vec<_>>())?;
    // The script prints the image's path last.
    let image = build_output.text.trim().lines().last().map(PathBuf::from);
    match (build_output.exit_code, image) {
        (Some(0), Some(image)) => Ok(image),
        (_, _) => Err(LabError::new(format!("{script}: {}", build_output.text.trim()))),
    }
}

/// Returns an ext4 disk image with `packages` for a virtual machine, creating it if necessary. The image uses
/// Debian 12 to match the virtual machine's kernel.
pub(crate) fn ensure_guest_disk(packages: &[&str]) -> Result<PathBuf> {
    let packages = packages.iter().map(|&name| name.to_owned()).collect();
    let root = ensure_image(
        &SystemdSpec { packages, default_suite: Some(DEBIAN_12.into()), ..SystemdSpec::default() },
        "",
    )?;
    let disk = root.with_extension("ext4");
    if !disk.exists() {
        // Use a unique temporary name, because another lab may be creating the same disk.
        let temporary = root.with_extension(format!("{}.new", std::process::id()));
        let [from, to] = [&root, &temporary].map(|path| path.display().to_string());
        shell::run("mkfs.ext4", &["-q", "-F", "-d", &from, &to, "2G"])?;
        fs::rename(&temporary, &disk).context(disk.display())?;
    }
    Ok(disk)
}

/// Prepares a host's disk before its first boot. Creates the workloads' units, and links `etc` and `var` into
/// `dir`, where the lab expects them for every host.
pub(crate) fn lay_out_host_disk(
    dir: &Path,
    host: &str,
    hardware: &LabHardware,
    systemd: &SystemdSpec,
) -> Result<()> {
    let disk = dir.join("disk");
    for (name, path_on_disk) in [("etc", "etc/palisade"), ("var", "var/lib/palisade")] {
        shell::make_dir(&disk.join(path_on_disk))?;
        // If the host has a separate disk for `var`, the `boot` script mounts that instead.
        if name != "var" || !hardware.disk.contains_key(host) {
            symlink(disk.join(path_on_disk), dir.join(name)).context(dir.join(name).display())?;
        }
    }
    let units = disk.join("etc/systemd/system");
    shell::make_dir(&units)?;
    for workload in hardware.workload.iter().filter(|workload| workload.is_systemd_unit) {
        let name = &workload.name;
        // Like many real services, the workload depends on a socket unit and a mount unit.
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

/// Writes the witness's configuration and key to the disk of its machine.
pub(crate) fn lay_out_witness_disk(dir: &Path, cluster: &WitnessCluster<'_>) -> Result<()> {
    let etc = dir.join("disk").join(WITNESS_ETC.trim_start_matches('/'));
    shell::make_dir(&etc)?;
    shell::write(&dir.join("product_uuid"), "4c4c4544-0051-3510-80ff-b4c04f4d31ff\n", 0o400)?;
    shell::write(&etc.join("lab.key"), &format!("{}\n", cluster.key), 0o600)?;
    let config = cluster.config(&Path::new(WITNESS_ETC).join("lab.key"));
    shell::write(&etc.join("witness.toml"), &config, 0o644)
}

/// Copies the packages to the shared directory, waits for the machines to boot, and installs the packages as
/// an operator would.
pub(crate) fn install_packages(lab: &Lab, systemd: &SystemdSpec) -> Result<()> {
    let packages = lab.dir.join("shared/packages");
    shell::make_dir(&packages)?;
    for name in ["palisade", "palisade-witness"] {
        fs::copy(newest_package(name)?, packages.join(format!("{name}.deb")))
            .context(format!("copying {name}"))?;
    }
    // Copy the RPM and tar packages only if they have been built, because only one scenario needs them.
    let version = env!("CARGO_PKG_VERSION");
    for (artifact, name) in [
        (format!("rpm/palisade-{version}-1.x86_64.rpm"), "palisade.rpm"),
        (format!("rpm/palisade-witness-{version}-1.x86_64.rpm"), "palisade-witness.rpm"),
        (format!("tar/palisade-{version}-x86_64.tar.gz"), "palisade.tar.gz"),
    ] {
        let artifact = target_dir()?.join(artifact);
        if artifact.exists() {
            fs::copy(artifact, packages.join(name)).context(format!("copying {name}"))?;
        }
    }
    std::thread::scope(|scope| {
        let machines = lab.machines.iter().filter(|(_, machine)| machine.is_on());
        let install_threads: Vec<_> = machines
            .map(|(host, _)| {
                let name = if host == WITNESS_MACHINE { "palisade-witness" } else { "palisade" };
                let should_install = !systemd.bare_hosts.contains(host);
                scope.spawn(move || {
                    wait_for_boot(lab, host)?;
                    if should_install { install_on(lab, host, name) } else { Ok(()) }
                })
            })
            .collect();
        install_threads.into_iter().try_for_each(|thread| thread.join().unwrap_or(Ok(())))
    })
}

fn wait_for_boot(lab: &Lab, host: &str) -> Result<()> {
    let is_booted_command = "systemctl is-system-running --wait | grep -qx 'running\\|degraded'";
    lab.wait_until(BOOT_TIMEOUT, "systemd is not up", |lab| lab.run_shell(host, is_booted_command)).map_err(
        |error| {
            let console = lab.machine(host).and_then(|machine| shell::read(&machine.dir.join("console.log")));
            LabError::new(format!("{error}\n{}", console.unwrap_or_default()))
        },
    )
}

fn install_on(lab: &Lab, host: &str, name: &str) -> Result<()> {
    let mut folder = "packages".to_owned();
    if let Some(release) = lab.hardware.agent_release_by_host.get(host) {
        folder = format!("packages/{host}");
        let earlier_release_dir = lab.dir.join("shared").join(&folder);
        shell::make_dir(&earlier_release_dir)?;
        for file in ["palisade.deb", "palisade-witness.deb"] {
            fs::copy(earlier_release_binary(release)?.with_file_name(file), earlier_release_dir.join(file))
                .context(format!("copying {file}; build it: sh tests/previous-packages.sh {release}"))?;
        }
    }
    // The configuration is already in place, as if a provisioning tool had written it.
    lab.run_shell(host, &format!("dpkg --install {SHARED_DIR}/{folder}/{name}.deb"))?;
    lab.run_shell(host, &format!("systemctl enable --now {name}"))
}

/// Returns the systemd journal entries for the agent and the witness. Works even while the machine is off.
pub(crate) fn read_log(dir: &Path) -> String {
    let journal = dir.join("disk/var/log/journal").display().to_string();
    let arguments = ["-q", "-D", &journal, "-u", "palisade", "-u", "palisade-witness", "-o", "short-precise"];
    shell::try_run("journalctl", &arguments).map(|output| output.text).unwrap_or_default()
}

/// Returns the directory in which Cargo and the scripts in `cross/` put their output.
fn target_dir() -> Result<PathBuf> {
    let lab = shell::own_program()?;
    lab.parent().and_then(Path::parent).map(PathBuf::from).context("the target directory")
}

/// Returns the path of the most recently built Debian package with this name.
pub(crate) fn newest_package(name: &str) -> Result<PathBuf> {
    let dir = target_dir()?.join("debian");
    let entries = fs::read_dir(&dir).map(|entries| entries.flatten().map(|entry| entry.path()).collect());
    let files: Vec<PathBuf> = entries.unwrap_or_default();
    let matching = files.into_iter().filter(|path| {
        let file = path.file_name().and_then(|file| file.to_str()).unwrap_or_default();
        file.starts_with(&format!("{name}_")) && file.ends_with("_amd64.deb")
    });
    let newest = matching.max_by_key(|path| path.metadata().and_then(|data| data.modified()).ok());
    newest.context(format!("{}/{name}_*_amd64.deb; build it: sh cross/deb.sh x86_64", dir.display()))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::process::Command;

    use super::*;

    /// Running machines may still be using the older images. The test replaces `debootstrap` and `chroot`
    /// with stubs, which produce an image with a single file.
    #[test]
    fn building_an_image_keeps_the_existing_images() {
        let dir = std::env::temp_dir().join(format!("palisade-images-{}", std::process::id()));
        let programs = dir.join("bin");
        fs::create_dir_all(&programs).unwrap();
        let debootstrap =
            "#!/bin/sh\nmkdir -p new/etc/init.d new/lib/systemd/system new/usr/sbin && echo $3 >new/suite\n";
        for (name, text) in [("debootstrap", debootstrap), ("chroot", "#!/bin/sh\n")] {
            shell::write(&programs.join(name), text, 0o755).unwrap();
        }
        let changed_script = dir.join("build.sh");
        let script = folder().join("build.sh");
        fs::write(&changed_script, format!("{}\n# Changed.\n", fs::read_to_string(&script).unwrap()))
            .unwrap();
        let build = |script: &Path, arguments: &[&str]| {
            let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap());
            let mut run = Command::new("sh");
            let output =
                run.arg(script).arg(dir.join("images")).args(arguments).env("PATH", path).output().unwrap();
            let stdout = String::from_utf8(output.stdout).unwrap();
            assert!(output.status.success(), "{stdout}{}", String::from_utf8_lossy(&output.stderr));
            PathBuf::from(stdout.lines().last().unwrap())
        };
        let mut images = BTreeSet::new();
        for (script, arguments) in [
            (&script, &["rpm"][..]),
            (&script, &["--suite", "bookworm"]),
            (&script, &["--suite", "bookworm", "rpm"]),
            (&script, &[]),
            (&changed_script, &["rpm"]),
        ] {
            images.insert(build(script, arguments));
            assert!(images.iter().all(|image| image.join("suite").exists()), "{arguments:?}: {images:?}");
        }
        assert_eq!(images.len(), 5);
        assert_eq!(build(&script, &["rpm"]), build(&script, &["rpm"]));
        fs::remove_dir_all(&dir).unwrap();
    }
}
