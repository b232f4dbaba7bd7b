//! Installs the package on a host that lacks it: from this host's repository, or else as a copy of this host's own package.

use palisade_os::program::{self, TimeLimit};

use super::{Host, Hosts};
use crate::command::print;
use crate::terminal;

/// Where the manual puts the repository's file, and the commands that install the version `$2` from it.
const REPOSITORIES: [(&str, &str); 2] = [
    (
        "/etc/apt/sources.list.d/palisade.sources",
        r#"apt-get -qq update; apt-get -qq -o DPkg::Lock::Timeout=120 install "palisade=$2-*""#,
    ),
    ("/etc/yum.repos.d/palisade.repo", r#"dnf --quiet --assumeyes install "palisade-$2""#),
];
/// A repository that the host has already stays as it is.
const ADD_REPOSITORY: &str =
    r#"[ -e "$1" ] || install -m 644 /dev/stdin "$1"; export DEBIAN_FRONTEND=noninteractive;"#;
const INSTALL_COPY: &str = r#"file=$(mktemp --suffix .deb) && trap 'rm -f "$file"' EXIT && cat >"$file" && chmod 644 "$file" &&
    DEBIAN_FRONTEND=noninteractive apt-get -qq -o DPkg::Lock::Timeout=120 --no-install-recommends install "$file""#;

/// Fails with a sentence that says why the host still lacks the package.
pub(super) fn install(hosts: &Hosts, host: &Host, yes: bool) -> Result<(), String> {
    let name = &host.name;
    let mut why = "This host has neither Palisade's repository nor its Debian package".to_owned();
    for (path, commands) in REPOSITORIES {
        let Ok(repository) = std::fs::read(path) else { continue };
        print(&format!("{name}: installing the package palisade from the repository\n"));
        let script = format!("{ADD_REPOSITORY} {commands}");
        match hosts.run(host, &["sh", "-c", &script, "sh", path, env!("CARGO_PKG_VERSION")], &repository) {
            Ok(_) => return Ok(()),
            Err(error) => why = format!("The installation from the repository has failed: {error}"),
        }
        print(&format!("{name}: {why}\n"));
    }
    let mut status =
        program::command("dpkg-query", &["--show", "--showformat=${db:Status-Status}", "palisade"]);
    if !program::stdout(&mut status, TimeLimit::QUESTION).is_ok_and(|status| status.trim() == "installed") {
        return Err(why);
    }
    let question = format!(
        "{name} does not have the package palisade. Type yes to install a copy of this host's package there: "
    );
    if !yes && !terminal::agrees(&question).unwrap_or(false) {
        return Err("To install a copy of this host's package there, add --yes".to_owned());
    }
    let this = Host { name: String::new(), at: None };
    let copied = hosts.run(&this, &["sh", "-c", include_str!("own_package.sh")], b"");
    copied
        .and_then(|package| hosts.run(host, &["sh", "-c", INSTALL_COPY], &package))
        .map_err(|error| format!("The copy of this host's package has failed: {error}"))?;
    print(&format!("{name}: a copy of this host's package palisade was installed\n"));
    Ok(())
}
