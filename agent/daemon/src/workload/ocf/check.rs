//! Validates the options of an OCF resource agent before it is used.
//!
//! The options are first compared with the resource agent's metadata, where a mismatch is an error. Then its
//! `validate-all` action runs. A failure of that action is only a warning, because it may depend on things
//! that exist only while the workload runs.

use std::path::Path;
use std::process::{Command as Process, Output, Stdio};
use std::time::Duration;

use palisade_config::part;

use super::{OCF, base_environment, environment, parse_metadata};
use crate::workload::process::EnvVar;

/// The timeout for `meta-data` and `validate-all`.
const ACTION_TIMEOUT: Duration = Duration::from_secs(20);
/// The promotable resource agents that also provide their service without a promotion. All others stay idle
/// until Pacemaker promotes them on one host.
const USABLE_UNPROMOTED: [&str; 6] = ["SAPInstance", "db2", "mysql", "pgsql", "portblock", "redis"];
/// Debian packages, each with the programs in it that resource agents call. A package is listed only if its
/// name is not obvious from the program, and if `resource-agents` does not depend on it.
const PACKAGES: [(&str, &[&str]); 17] = [
    ("bind9-dnsutils", &["dig", "nsupdate"]),
    ("bridge-utils", &["brctl"]),
    ("docker.io", &["docker"]),
    ("iputils-arping", &["arping"]),
    ("iputils-ping", &["ping"]),
    ("kmod", &["modprobe"]),
    ("lvm2", &["lvm", "lvs", "pvs", "vgchange", "vgdisplay", "vgs", "vgscan"]),
    ("lvm2-lockd", &["lvmlockctl", "lvmlockd"]),
    ("lxc", &["lxc-info", "lxc-start", "lxc-stop"]),
    ("multipath-tools", &["mpathpersist", "multipath"]),
    ("net-tools", &["ifconfig", "route"]),
    ("nfs-kernel-server", &["exportfs"]),
    ("openvswitch-switch", &["ovs-appctl", "ovs-ofctl", "ovs-vsctl"]),
    ("procps", &["pgrep", "pkill"]),
    ("psmisc", &["fuser", "killall"]),
    ("sg3-utils", &["sg_persist"]),
    ("targetcli-fb", &["targetcli"]),
];

/// A problem with a part that is a resource agent.
#[derive(Debug)]
pub enum OcfCheckError {
    /// The options are invalid on every host, or the resource agent is missing on this one.
    Invalid(String),
    /// The action `validate-all` has failed. This may be harmless, because the action also checks things that
    /// exist only later, such as files that an earlier part mounts, a status page or a virtual IP.
    AgentValidationFailed(String),
}

/// Validates the options of the resource `name` on this host, without changing anything.
pub fn check(ocf: &part::Ocf, name: &str) -> Result<(), OcfCheckError> {
    let program = ocf.program();
    let agent = format!("ocf:{}:{}", ocf.provider, ocf.agent);
    if !program.exists() {
        return Err(OcfCheckError::Invalid(format!(
            "the resource agent {} does not exist on this host. Install its package, such as resource-agents",
            program.display()
        )));
    }
    let run = |action: &str, environment: Vec<EnvVar>| {
        let output = run_action(&program, action, environment);
        output.map_err(|error| {
            OcfCheckError::Invalid(format!("{agent}: cannot run `{} {action}`: {error}", program.display()))
        })
    };
    let metadata = run("meta-data", base_environment(ocf, name))?;
    let metadata = String::from_utf8_lossy(&metadata.stdout).into_owned();
    check_against_metadata(&metadata, ocf)
        .map_err(|reason| OcfCheckError::Invalid(format!("{agent}: {reason}")))?;
    // `validate-all` is skipped for `pgsql` with replication. It would edit postgresql.conf to include a file
    // that does not exist until the resource has started.
    if ocf.agent == "pgsql" && ocf.options.get("rep_mode").is_some_and(|mode| mode != "none") {
        return Ok(());
    }
    // OCF 1.1: below check level 10, a resource agent checks only its options, and not whether this host can
    // run the resource.
    let mut validation_environment = environment(ocf, name);
    validation_environment.push(("OCF_CHECK_LEVEL".into(), "10".to_owned()));
    let validation = run("validate-all", validation_environment)?;
    match validation.status.code() {
        // Status 3 is OCF_ERR_UNIMPLEMENTED, which resource agents without a validation return.
        Some(0 | 3) => Ok(()),
        _ => {
            let reason = failure_reason(&String::from_utf8_lossy(&validation.stderr));
            let reason = reason.unwrap_or_else(|| validation.status.to_string());
            let hint = install_hint(&reason).unwrap_or_else(|| {
                "The resource may still work, for example if an earlier part of the workload mounts the missing files".to_owned()
            });
            Err(OcfCheckError::AgentValidationFailed(format!(
                "the check of {agent} failed on this host: {reason}. {hint}"
            )))
        }
    }
}

fn run_action(program: &Path, action: &str, mut environment: Vec<EnvVar>) -> std::io::Result<Output> {
    environment
        .extend(OCF.timeout_variable.map(|name| (name.into(), ACTION_TIMEOUT.as_millis().to_string())));
    let environment = environment.iter().map(|(name, value)| (&**name, value));
    let limit = ACTION_TIMEOUT.as_secs().to_string();
    let mut command = Process::new("timeout");
    command.arg(limit).arg(program).arg(action).envs(environment).stdin(Stdio::null()).output()
}

/// Extracts the reason for a failure from a resource agent's output. Prefers explicit exit reasons, then
/// error lines, and then the last line.
fn failure_reason(printed: &str) -> Option<String> {
    let lines = || printed.lines().map(str::trim).filter(|line| !line.is_empty());
    let text_after =
        |prefix: &'static str| lines().filter_map(move |line| Some(line.split_once(prefix)?.1.trim()));
    let mut reasons: Vec<&str> = text_after("ocf-exit-reason:").collect();
    if reasons.is_empty() {
        reasons = text_after(" ERROR: ").collect();
    }
    if reasons.is_empty() {
        reasons.extend(lines().next_back());
    }
    let reasons: Vec<&str> = reasons.iter().map(|line| line.trim_end_matches(['.', '!'])).collect();
    if reasons.is_empty() { None } else { Some(reasons.join("; ")) }
}

/// If `reason` is about a missing program, returns advice on which package to install.
fn install_hint(reason: &str) -> Option<String> {
    let program = match reason.split_once("couldn't find command: ") {
        Some((_, rest)) => rest.split([';', ' ']).next()?,
        None => reason.split_once(": required binary not installed")?.0.rsplit(' ').next()?,
    };
    let name = program.rsplit('/').next()?;
    let package = PACKAGES.iter().find(|(_, programs)| programs.contains(&name));
    Some(match package {
        Some((package, _)) => format!("Install the package {package}"),
        None => format!("Install the package that contains `{name}`"),
    })
}

/// Checks that Palisade can run the resource agent, that it knows every configured option, and that no
/// required option is missing.
fn check_against_metadata(metadata: &str, ocf: &part::Ocf) -> Result<(), String> {
    let document = parse_metadata(metadata)?;
    let elements = |tag: &'static str| document.descendants().filter(move |node| node.has_tag_name(tag));
    let is_promotable = elements("action").any(|action| action.attribute("name") == Some("promote"));
    if is_promotable && !is_usable_unpromoted(ocf) {
        return Err(
            "only Pacemaker can run this resource agent, because the resource must be promoted on one host"
                .to_owned(),
        );
    }
    let known: Vec<&str> =
        elements("parameter").filter_map(|parameter| parameter.attribute("name")).collect();
    if let Some(unknown) = ocf.options.keys().find(|name| !known.contains(&name.as_str())) {
        return Err(format!(
            "`{unknown}` is not an option of the resource agent. Valid options are: {}",
            known.join(", ")
        ));
    }
    let required = elements("parameter").filter(|parameter| parameter.attribute("required") == Some("1"));
    let mut required = required.filter_map(|parameter| parameter.attribute("name"));
    match required.find(|name| !ocf.options.contains_key(*name)) {
        Some(missing) => Err(format!("the required option `{missing}` of the resource agent is missing")),
        None => Ok(()),
    }
}

fn is_usable_unpromoted(ocf: &part::Ocf) -> bool {
    // With replication between its hosts, `pgsql` does need a promotion.
    let replicates =
        ocf.options.get("rep_mode").is_some_and(|mode| matches!(mode.as_str(), "async" | "sync"));
    ocf.provider == "heartbeat" && USABLE_UNPROMOTED.contains(&ocf.agent.as_str()) && !replicates
}

#[cfg(test)]
mod tests {
    use super::super::tests::ocf;
    use super::*;

    /// Uses the real resource agents from Debian's package.
    #[test]
    #[ignore = "needs resource-agents and nginx"]
    fn a_metadata_mismatch_is_an_error_and_a_failed_validation_is_a_warning() {
        let srv = [("device", "/dev/null"), ("directory", "/srv"), ("fstype", "ext4")];
        let invalid = |reason| Some((true, reason));
        let failed_validation = |reason| Some((false, reason));
        for (ocf, expected) in [
            (ocf("Dummy", &[("state", "/run/x.state")]), None),
            (
                ocf("Dummy", &[("stat", "/run/x.state")]),
                invalid("`stat` is not an option of the resource agent. Valid options are: state, "),
            ),
            (
                ocf("Filesystem", &srv[..2]),
                invalid("the required option `fstype` of the resource agent is missing"),
            ),
            (ocf("NoSuchAgent", &[]), invalid("does not exist on this host")),
            // The next four cases use promotable resource agents, but only the first two need a promotion.
            (ocf("Stateful", &[]), invalid("only Pacemaker can run this resource agent")),
            (ocf("pgsql", &[("rep_mode", "sync")]), invalid("only Pacemaker can run this resource agent")),
            (ocf("pgsql", &[("pgctl", "/nowhere/pg_ctl")]), failed_validation("that contains `pg_ctl`")),
            // `validate-all` is skipped here. It would fail, and with valid paths it would edit the
            // database's configuration.
            (ocf("pgsql", &[("pgctl", "/nowhere/pg_ctl"), ("rep_mode", "slave")]), None),
            // These files could be on a file system that an earlier part mounts.
            (
                ocf("nginx", &[("configfile", "/nowhere/nginx.conf")]),
                failed_validation("/nowhere/nginx.conf"),
            ),
            (
                ocf("anything", &[("binfile", "/nowhere/app")]),
                failed_validation("binfile /nowhere/app does not exist"),
            ),
        ] {
            let (is_invalid, reason) = match (check(&ocf, "x"), expected) {
                (Ok(()), None) => continue,
                (Err(OcfCheckError::Invalid(reason)), _) => (true, reason),
                (Err(OcfCheckError::AgentValidationFailed(reason)), _) => (false, reason),
                (Ok(()), Some(_)) => panic!("{} accepted invalid options", ocf.agent),
            };
            let as_expected =
                expected.is_some_and(|(invalid, part)| invalid == is_invalid && reason.contains(part));
            assert!(as_expected && !reason.contains('\n'), "{}: {is_invalid} {reason}", ocf.agent);
        }
        // On Debian 12, the resource agent first checks that the directory exists. On Debian 13, it first
        // checks that `exportfs` is installed.
        let export = ocf("exportfs", &[("directory", "/nowhere/nfs"), ("clientspec", "*"), ("fsid", "1")]);
        let Err(OcfCheckError::AgentValidationFailed(reason)) = check(&export, "x") else {
            panic!("exportfs accepted a missing directory")
        };
        let reasons = [
            "ocf:heartbeat:exportfs failed on this host: /nowhere/nfs does not exist. The resource may",
            "exportfs: required binary not installed. Install the package nfs-kernel-server",
        ];
        assert!(reasons.iter().any(|failure_reason| reason.contains(failure_reason)), "{reason}");
    }

    #[test]
    fn the_hint_for_a_missing_program_gives_its_package() {
        let printed =
            "Dec 24 08:41:12 INFO: Running\nocf-exit-reason:Setup problem: couldn't find command: fuser\n";
        let reason = failure_reason(printed).unwrap();
        assert_eq!(reason, "Setup problem: couldn't find command: fuser");
        assert_eq!(install_hint(&reason).as_deref(), Some("Install the package psmisc"));
        assert_eq!(install_hint("/srv does not exist"), None);
        assert_eq!(failure_reason("a\nDec 24 08:41:12 ERROR: No disk!\nb\n").as_deref(), Some("No disk"));
        assert_eq!((failure_reason("a\nb \n\n").as_deref(), failure_reason("\n")), (Some("b"), None));
    }
}
