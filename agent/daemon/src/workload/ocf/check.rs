//! Asks resource agents about their options before they are used.

use std::path::Path;
use std::process::{Command as Process, Output, Stdio};
use std::time::Duration;

use palisade_config::part;

use super::{OCF, base_environment, environment, parse_metadata};
use crate::workload::process::EnvVar;

/// For what only looks at the options.
const CHECK_LIMIT: Duration = Duration::from_secs(20);
/// Agents that can be promoted and serve without it, too. Every other one stays without a task until Pacemaker promotes it on one host.
const SERVE_UNPROMOTED: [&str; 6] = ["SAPInstance", "db2", "mysql", "pgsql", "portblock", "redis"];
/// Programs that Debian's agents call and its package `resource-agents` does not pull in, in packages of another name.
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

/// The problem of a part that is a resource agent.
#[derive(Debug)]
pub enum OcfCheckError {
    /// No host could run it like this, or this one lacks the agent.
    Invalid(String),
    /// The agent's own check failed. It judges more than the options: files that an earlier part mounts, a status page that the resource serves
    /// only once it runs, an address that the host does not have yet.
    AgentValidationFailed(String),
}

/// Asks the agent itself about its options, on this host. Changes nothing.
pub fn check(ocf: &part::Ocf, name: &str) -> Result<(), OcfCheckError> {
    let program = ocf.program();
    let agent = format!("ocf:{}:{}", ocf.provider, ocf.agent);
    if !program.exists() {
        return Err(OcfCheckError::Invalid(format!(
            "the resource agent {} does not exist on this host. Install its package, such as resource-agents",
            program.display()
        )));
    }
    let asked = |action: &str, environment: Vec<EnvVar>| {
        let said = ask(&program, action, environment);
        said.map_err(|error| {
            OcfCheckError::Invalid(format!("{agent}: cannot run `{} {action}`: {error}", program.display()))
        })
    };
    let metadata = asked("meta-data", base_environment(ocf, name))?;
    let metadata = String::from_utf8_lossy(&metadata.stdout).into_owned();
    understood(&metadata, ocf).map_err(|why| OcfCheckError::Invalid(format!("{agent}: {why}")))?;
    // With replication, the check of `pgsql` adds an `include` to postgresql.conf, for a file that only its start makes.
    if ocf.agent == "pgsql" && ocf.options.get("rep_mode").is_some_and(|mode| mode != "none") {
        return Ok(());
    }
    // OCF 1.1: below level 10, an agent checks only its options, and not whether this host can run the resource.
    let mut on_this_host = environment(ocf, name);
    on_this_host.push(("OCF_CHECK_LEVEL".into(), "10".to_owned()));
    let valid = asked("validate-all", on_this_host)?;
    match valid.status.code() {
        // OCF_ERR_UNIMPLEMENTED: some have nothing to check.
        Some(0 | 3) => Ok(()),
        _ => {
            let why = reason(&String::from_utf8_lossy(&valid.stderr));
            let why = why.unwrap_or_else(|| valid.status.to_string());
            let way_out = lacks(&why).unwrap_or_else(|| {
                "The resource may work all the same, for example if an earlier part of the workload mounts the missing files".to_owned()
            });
            Err(OcfCheckError::AgentValidationFailed(format!(
                "the check of {agent} failed on this host: {why}. {way_out}"
            )))
        }
    }
}

fn ask(program: &Path, action: &str, mut environment: Vec<EnvVar>) -> std::io::Result<Output> {
    environment.extend(OCF.timeout_variable.map(|name| (name.into(), CHECK_LIMIT.as_millis().to_string())));
    let environment = environment.iter().map(|(name, value)| (&**name, value));
    let limit = CHECK_LIMIT.as_secs().to_string();
    let mut limited = Process::new("timeout");
    limited.arg(limit).arg(program).arg(action).envs(environment).stdin(Stdio::null()).output()
}

/// Why an agent failed, of all that it printed: the reasons that it gives to people, else its errors, else its last line.
fn reason(printed: &str) -> Option<String> {
    let lines = || printed.lines().map(str::trim).filter(|line| !line.is_empty());
    let after = |mark: &'static str| lines().filter_map(move |line| Some(line.split_once(mark)?.1.trim()));
    let mut found: Vec<&str> = after("ocf-exit-reason:").collect();
    if found.is_empty() {
        found = after(" ERROR: ").collect();
    }
    if found.is_empty() {
        found.extend(lines().next_back());
    }
    let found: Vec<&str> = found.iter().map(|line| line.trim_end_matches(['.', '!'])).collect();
    (!found.is_empty()).then(|| found.join("; "))
}

/// How to get the program that an agent did not find.
fn lacks(why: &str) -> Option<String> {
    let program = match why.split_once("couldn't find command: ") {
        Some((_, rest)) => rest.split([';', ' ']).next()?,
        None => why.split_once(": required binary not installed")?.0.rsplit(' ').next()?,
    };
    let name = program.rsplit('/').next()?;
    let package = PACKAGES.iter().find(|(_, programs)| programs.contains(&name));
    Some(match package {
        Some((package, _)) => format!("Install the package {package}"),
        None => format!("Install the package that contains `{name}`"),
    })
}

/// Whether the agent knows each option, has all that it needs, and can be run by this agent.
fn understood(metadata: &str, ocf: &part::Ocf) -> Result<(), String> {
    let document = parse_metadata(metadata)?;
    let named = |tag: &'static str| document.descendants().filter(move |node| node.has_tag_name(tag));
    let is_promotable = named("action").any(|action| action.attribute("name") == Some("promote"));
    if is_promotable && !serves_unpromoted(ocf) {
        return Err(
            "only Pacemaker can run this resource agent, because the resource must be promoted on one host"
                .to_owned(),
        );
    }
    let known: Vec<&str> = named("parameter").filter_map(|parameter| parameter.attribute("name")).collect();
    if let Some(unknown) = ocf.options.keys().find(|name| !known.contains(&name.as_str())) {
        return Err(format!(
            "`{unknown}` is not an option of the resource agent. Valid options are: {}",
            known.join(", ")
        ));
    }
    let required = named("parameter").filter(|parameter| parameter.attribute("required") == Some("1"));
    let mut required = required.filter_map(|parameter| parameter.attribute("name"));
    match required.find(|name| !ocf.options.contains_key(*name)) {
        Some(missing) => Err(format!("the required option `{missing}` of the resource agent is missing")),
        None => Ok(()),
    }
}

fn serves_unpromoted(ocf: &part::Ocf) -> bool {
    // `pgsql` with replication between its hosts.
    let replicates =
        ocf.options.get("rep_mode").is_some_and(|mode| matches!(mode.as_str(), "async" | "sync"));
    ocf.provider == "heartbeat" && SERVE_UNPROMOTED.contains(&ocf.agent.as_str()) && !replicates
}

#[cfg(test)]
mod tests {
    use super::super::tests::ocf;
    use super::*;

    /// With the agents of Debian's package.
    #[test]
    #[ignore = "needs resource-agents and nginx"]
    fn an_agents_metadata_decides_and_its_own_check_is_a_hint() {
        let srv = [("device", "/dev/null"), ("directory", "/srv"), ("fstype", "ext4")];
        let wrong = |why| Some((true, why));
        let doubted = |why| Some((false, why));
        for (ocf, expected) in [
            (ocf("Dummy", &[("state", "/run/x.state")]), None),
            (
                ocf("Dummy", &[("stat", "/run/x.state")]),
                wrong("`stat` is not an option of the resource agent. Valid options are: state, "),
            ),
            (
                ocf("Filesystem", &srv[..2]),
                wrong("the required option `fstype` of the resource agent is missing"),
            ),
            (ocf("NoSuchAgent", &[]), wrong("does not exist on this host")),
            // Promotable, and of use without that or not.
            (ocf("Stateful", &[]), wrong("only Pacemaker can run this resource agent")),
            (ocf("pgsql", &[("rep_mode", "sync")]), wrong("only Pacemaker can run this resource agent")),
            (ocf("pgsql", &[("pgctl", "/nowhere/pg_ctl")]), doubted("that contains `pg_ctl`")),
            // Its own check would object, and with valid paths it would edit the database's configuration.
            (ocf("pgsql", &[("pgctl", "/nowhere/pg_ctl"), ("rep_mode", "slave")]), None),
            // On a file system that an earlier part mounts.
            (ocf("nginx", &[("configfile", "/nowhere/nginx.conf")]), doubted("/nowhere/nginx.conf")),
            (ocf("anything", &[("binfile", "/nowhere/app")]), doubted("binfile /nowhere/app does not exist")),
        ] {
            let (is_wrong, why) = match (check(&ocf, "x"), expected) {
                (Ok(()), None) => continue,
                (Err(OcfCheckError::Invalid(why)), _) => (true, why),
                (Err(OcfCheckError::AgentValidationFailed(why)), _) => (false, why),
                (Ok(()), Some(_)) => panic!("{} has no objection", ocf.agent),
            };
            let as_expected = expected.is_some_and(|(wrong, part)| wrong == is_wrong && why.contains(part));
            assert!(as_expected && !why.contains('\n'), "{}: {is_wrong} {why}", ocf.agent);
        }
        // The agent of Debian 12 looks for the directory first, and that of Debian 13 for its program.
        let export = ocf("exportfs", &[("directory", "/nowhere/nfs"), ("clientspec", "*"), ("fsid", "1")]);
        let Err(OcfCheckError::AgentValidationFailed(why)) = check(&export, "x") else {
            panic!("exportfs has no doubt")
        };
        let reasons = [
            "ocf:heartbeat:exportfs failed on this host: /nowhere/nfs does not exist. The resource may",
            "exportfs: required binary not installed. Install the package nfs-kernel-server",
        ];
        assert!(reasons.iter().any(|reason| why.contains(reason)), "{why}");
    }

    #[test]
    fn a_missing_program_is_named_with_its_package() {
        let printed =
            "Dec 24 08:41:12 INFO: Running\nocf-exit-reason:Setup problem: couldn't find command: fuser\n";
        let why = reason(printed).unwrap();
        assert_eq!(why, "Setup problem: couldn't find command: fuser");
        assert_eq!(lacks(&why).as_deref(), Some("Install the package psmisc"));
        assert_eq!(lacks("/srv does not exist"), None);
        assert_eq!(reason("a\nDec 24 08:41:12 ERROR: No disk!\nb\n").as_deref(), Some("No disk"));
        assert_eq!((reason("a\nb \n\n").as_deref(), reason("\n")), (Some("b"), None));
    }
}
