//! Installs a package on a machine that lacks it, from this host's repository. Without one, a host gets a copy of this host's own package,
//! and the witness a file of the operator.

use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;

use palisade_os::program::{self, TimeLimit};

use super::{HostConnections, TargetHost, login};
use crate::command::print;
use crate::terminal;

/// Where the manual puts the repository's file, and the commands that install the version `$2` of the package `$3` from it.
const REPOSITORIES: [(&str, &str); 2] = [
    (
        "/etc/apt/sources.list.d/palisade.sources",
        r#"apt-get -qq update; apt-get -qq -o DPkg::Lock::Timeout=120 install "$3=$2-*""#,
    ),
    ("/etc/yum.repos.d/palisade.repo", r#"dnf --quiet --assumeyes install "$3-$2""#),
];
/// A repository that the host has already stays as it is.
const ADD_REPOSITORY: &str =
    r#"[ -e "$1" ] || install -m 644 /dev/stdin "$1"; export DEBIAN_FRONTEND=noninteractive;"#;
const INSTALL_COPY: &str = r#"file=$(mktemp --suffix .deb) && trap 'rm -f "$file"' EXIT && cat >"$file" && chmod 644 "$file" &&
    DEBIAN_FRONTEND=noninteractive apt-get -qq -o DPkg::Lock::Timeout=120 --no-install-recommends install "$file""#;

/// Fails with a sentence that says why the host still lacks the package.
pub(super) fn install(hosts: &HostConnections, host: &TargetHost, yes: bool) -> Result<(), String> {
    let name = &host.name;
    if from_repository(hosts, host, "palisade")? {
        return Ok(());
    }
    let mut status =
        program::command("dpkg-query", &["--show", "--showformat=${db:Status-Status}", "palisade"]);
    if !program::stdout(&mut status, TimeLimit::QUICK_QUERY).is_ok_and(|status| status.trim() == "installed")
    {
        return Err(
            "This host has neither a working repository of Palisade nor its Debian package".to_owned()
        );
    }
    let question = format!(
        "{name} does not have the package palisade. Type yes to install a copy of this host's package there: "
    );
    if !yes && !terminal::ask_for_yes(&question).unwrap_or(false) {
        return Err("To install a copy of this host's package there, add --yes".to_owned());
    }
    let this = TargetHost { name: String::new(), ssh_destination: None };
    let copied = hosts.run(&this, &["sh", "-c", include_str!("own_package.sh")], b"");
    copied
        .and_then(|package| hosts.run(host, &["sh", "-c", INSTALL_COPY], &package))
        .map_err(|error| format!("The copy of this host's package has failed: {error}"))?;
    print(&format!("{name}: a copy of this host's package palisade was installed\n"));
    Ok(())
}

/// Fails with a sentence that says why the machine still lacks the witness.
pub(crate) fn install_witness(hosts: &HostConnections, host: &TargetHost, yes: bool) -> Result<(), String> {
    if from_repository(hosts, host, "palisade-witness")? {
        return Ok(());
    }
    let architecture = hosts.run(host, &["dpkg", "--print-architecture"], b"");
    let architecture = architecture.map_err(|_| "Install it there, then run the same command again")?;
    let path = format!(
        "./palisade-witness_{}-1_{}.deb",
        env!("CARGO_PKG_VERSION"),
        String::from_utf8_lossy(&architecture).trim()
    );
    let unreadable = |error| {
        format!("{path}: {error}. Copy this file into the current directory, then run the same command again")
    };
    let mut file = std::fs::File::open(&path).map_err(unreadable)?;
    // Every user can write to a folder such as /tmp.
    let owner = file.metadata().map_err(unreadable)?.uid();
    if owner != 0 && login::sudo_user().is_none_or(|operator| operator.uid.as_raw() != owner) {
        return Err(format!("{path} belongs to another user. If you trust it, run `chown root {path}`"));
    }
    if !yes && !terminal::confirm_optional(&format!("Type yes to install {path} on {}: ", host.name))? {
        return Err(format!("To install {path} there, add --yes"));
    }
    let mut package = Vec::new();
    file.read_to_end(&mut package).map_err(unreadable)?;
    let installed = hosts.run(host, &["sh", "-c", INSTALL_COPY], &package);
    installed.map(drop).map_err(|error| format!("The installation of {path} has failed: {error}"))
}

/// Whether this host has a repository, and the package was installed from it.
fn from_repository(hosts: &HostConnections, host: &TargetHost, package: &str) -> Result<bool, String> {
    let name = &host.name;
    for (path, commands) in REPOSITORIES {
        let Some(repository) = palisade_os::file::read_if_exists(path.as_ref())? else { continue };
        print(&format!("{name}: installing the package {package} from the repository\n"));
        let script = format!("{ADD_REPOSITORY} {commands}");
        match hosts.run(
            host,
            &["sh", "-c", &script, "sh", path, env!("CARGO_PKG_VERSION"), package],
            &repository,
        ) {
            Ok(_) => return Ok(true),
            Err(error) => {
                print(&format!("{name}: The installation from the repository has failed: {error}\n"))
            }
        }
    }
    Ok(false)
}
