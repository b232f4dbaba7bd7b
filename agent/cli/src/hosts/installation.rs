//! Installs the Palisade package or the witness package on a remote machine.
//!
//! If the local host has Palisade's package repository, the remote machine installs from the same repository.
//! Otherwise a host gets a repackaged copy of the local installation, and the witness gets a `.deb` file that
//! the operator has put into the current directory.

use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;

use palisade_os::program::{self, TimeLimit};

use super::{HostConnections, TargetHost, login};
use crate::command::print;
use crate::terminal;

/// For each package manager: the repository file that the manual tells operators to create, and a script that
/// installs version `$2` of package `$3`.
const REPOSITORIES: [(&str, &str); 2] = [
    (
        "/etc/apt/sources.list.d/palisade.sources",
        r#"apt-get -qq update; apt-get -qq -o DPkg::Lock::Timeout=120 install "$3=$2-*""#,
    ),
    ("/etc/yum.repos.d/palisade.repo", r#"dnf --quiet --assumeyes install "$3-$2""#),
];
/// Writes standard input to the repository file `$1`, unless that file exists.
const ADD_REPOSITORY: &str =
    r#"[ -e "$1" ] || install -m 644 /dev/stdin "$1"; export DEBIAN_FRONTEND=noninteractive;"#;
/// Installs the Debian package that arrives on standard input.
const INSTALL_FROM_STDIN: &str = r#"file=$(mktemp --suffix .deb) && trap 'rm -f "$file"' EXIT && cat >"$file" && chmod 644 "$file" &&
    DEBIAN_FRONTEND=noninteractive apt-get -qq -o DPkg::Lock::Timeout=120 --no-install-recommends install "$file""#;

/// Installs the package `palisade` on `host`. The error is a full sentence, to append to another message.
pub(super) fn install(hosts: &HostConnections, host: &TargetHost, assume_yes: bool) -> Result<(), String> {
    let name = &host.name;
    if install_from_repository(hosts, host, "palisade")? {
        return Ok(());
    }
    let mut status =
        program::command("dpkg-query", &["--show", "--showformat=${db:Status-Status}", "palisade"]);
    if !program::stdout(&mut status, TimeLimit::QUICK_QUERY).is_ok_and(|status| status.trim() == "installed")
    {
        return Err(
            "This host has neither a working Palisade repository nor a Palisade Debian package".to_owned()
        );
    }
    let question = format!(
        "{name} does not have the package palisade. Type yes to install a copy of this host's package there: "
    );
    if !assume_yes && !terminal::ask_for_yes(&question).unwrap_or(false) {
        return Err("To install a copy of this host's package there, add --yes".to_owned());
    }
    let local_host = TargetHost { name: String::new(), ssh_destination: None };
    let repackaged = hosts.run(&local_host, &["sh", "-c", include_str!("own_package.sh")], b"");
    repackaged
        .and_then(|package| hosts.run(host, &["sh", "-c", INSTALL_FROM_STDIN], &package))
        .map_err(|error| format!("Installing a copy of this host's package failed: {error}"))?;
    print(&format!("{name}: a copy of this host's package palisade was installed\n"));
    Ok(())
}

/// Installs the package `palisade-witness` on `host`. The error is a full sentence, to append to another
/// message.
pub(crate) fn install_witness(
    hosts: &HostConnections,
    host: &TargetHost,
    assume_yes: bool,
) -> Result<(), String> {
    if install_from_repository(hosts, host, "palisade-witness")? {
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
    // The current directory may be world-writable, like `/tmp`, so another user could have planted the file.
    let owner = file.metadata().map_err(unreadable)?.uid();
    if owner != 0 && login::sudo_user().is_none_or(|operator| operator.uid.as_raw() != owner) {
        return Err(format!("{path} belongs to another user. If you trust it, run `chown root {path}`"));
    }
    if !assume_yes && !terminal::confirm_optional(&format!("Type yes to install {path} on {}: ", host.name))?
    {
        return Err(format!("To install {path} there, add --yes"));
    }
    let mut package = Vec::new();
    file.read_to_end(&mut package).map_err(unreadable)?;
    let installed = hosts.run(host, &["sh", "-c", INSTALL_FROM_STDIN], &package);
    installed.map(drop).map_err(|error| format!("Installing {path} failed: {error}"))
}

/// Tries to install `package` from the repository that the local host uses. Returns whether that succeeded.
fn install_from_repository(
    hosts: &HostConnections,
    host: &TargetHost,
    package: &str,
) -> Result<bool, String> {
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
            Err(error) => print(&format!("{name}: installing from the repository failed: {error}\n")),
        }
    }
    Ok(false)
}
