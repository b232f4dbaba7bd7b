//! The new cluster.toml, and what the operator has to know about it. Nothing is read or changed here.

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use palisade_client::all_of;
use palisade_core::config::{Cluster, ConfigError, Edit, Workload, Written};

use super::Options;
use crate::command::Failure;
use crate::commands::copy::is_database;
use crate::commands::init::quoted;
use crate::facts::HostFacts;
use crate::files::CONFIG;
use crate::orders;

/// `systemd.unit(5)`.
const UNIT_TYPES: [&str; 11] = [
    "service",
    "socket",
    "device",
    "mount",
    "automount",
    "swap",
    "target",
    "path",
    "timer",
    "slice",
    "scope",
];

/// The hosts that have answered, by their names in the configuration.
type Facts<'a> = [(&'a str, &'a HostFacts)];

pub(super) struct Plan {
    pub(super) new: Written,
    /// The preferred one first.
    pub(super) hosts: Vec<String>,
    pub(super) data_left_behind: Vec<String>,
    lines: String,
    /// The units and containers.
    services: Vec<String>,
    warnings: Vec<String>,
}

impl Plan {
    pub(super) fn new(options: &Options, before: &Written, facts: &Facts<'_>) -> Result<Self, Failure> {
        let name = &options.name;
        if before.cluster().workload_named(name).is_some() {
            return Err(Failure::usage(format!(
                "{CONFIG} has a workload {name} already. Choose another name, or edit the workload there and run `palisade push`"
            )));
        }
        let hosts = hosts(options, before.cluster(), facts)?;
        let mut edit = Edit::of(before.text()).ok_or_else(|| {
            Failure::usage(format!("{CONFIG} is not valid TOML. Run `palisade check config`"))
        })?;
        edit.add_workload(&table(options, &hosts));
        // The place of a mistake would be a line of a file that the operator has never seen.
        let refusal = |error: &ConfigError| {
            Failure::usage(format!("the workload cannot be added: {}\n  fix: {}", error.what(), error.fix()))
        };
        let new = Written::parse(&edit.text(), CONFIG).map_err(|error| refusal(&error))?;
        if let Some(hazard) = new.cluster().hazards.first() {
            return Err(refusal(hazard.error()));
        }
        for address in new.cluster().workload_named(name).into_iter().flat_map(Workload::addresses) {
            refuse_taken(address, facts)?;
        }
        let services = [options.unit.as_slice(), options.container.as_slice()].concat();
        let warnings = warnings(options, &hosts, facts);
        let data_left_behind = facts
            .iter()
            .flat_map(|(_, its)| &its.own_data)
            .map(|(_, folder)| folder.display().to_string())
            .collect();
        Ok(Self { new, hosts, data_left_behind, lines: edit.lines(), services, warnings })
    }

    pub(super) fn in_words(&self, is_started: bool) -> String {
        let mut text = format!("{CONFIG} gets these lines on every host:\n{}", self.lines);
        if is_started && !self.services.is_empty() {
            text += &format!(
                "{} will be stopped and disabled on {}. Then the cluster starts the workload on one host.\n",
                all_of(&self.services),
                all_of(&self.hosts)
            );
        }
        text.extend(self.warnings.iter().map(|warning| format!("warning: {warning}\n")));
        text
    }
}

/// The value of `--check`.
#[derive(Clone, Debug)]
pub(super) enum Check {
    Http(String),
    Tcp(SocketAddr),
}

impl FromStr for Check {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.starts_with("http://") || text.starts_with("https://") {
            return Ok(Self::Http(text.to_owned()));
        }
        text.parse().map(Self::Tcp).map_err(
            |_| "write a URL such as http://10.0.0.50/, or an address and a port such as 10.0.0.50:6379",
        )
    }
}

/// The full name of a unit, as `systemctl` completes it.
pub(super) fn unit(name: &str) -> String {
    let has_type = name.rsplit_once('.').is_some_and(|(_, suffix)| UNIT_TYPES.contains(&suffix));
    if has_type { name.to_owned() } else { format!("{name}.service") }
}

/// By default, a service stays where it runs now, or else at that site.
fn hosts(options: &Options, cluster: &Cluster, facts: &Facts<'_>) -> Result<Vec<String>, Failure> {
    let mut all: Vec<_> = cluster.hosts.iter().collect();
    all.sort_by_key(|host| !facts.iter().any(|(name, its)| *name == host.name && !its.running.is_empty()));
    let home = all.first().and_then(|host| host.site.clone());
    all.sort_by_key(|host| host.site != home);
    let all: Vec<String> = all.iter().map(|host| host.name.clone()).collect();
    if let Some(unknown) = options.hosts.iter().find(|host| !all.contains(host)) {
        return Err(orders::unknown_name("host", unknown, &all));
    }
    Ok(if options.hosts.is_empty() { all } else { options.hosts.clone() })
}

/// The lines of the `[[workload]]` after its id.
fn table(options: &Options, hosts: &[String]) -> String {
    let hosts: Vec<String> = hosts.iter().map(|host| quoted(host)).collect();
    let check = match &options.check {
        Some(Check::Http(url)) => format!("check = {{ http = {} }}\n", quoted(url)),
        Some(Check::Tcp(address)) => format!("check = {{ tcp = \"{address}\" }}\n"),
        None => String::new(),
    };
    let mut parts = String::new();
    for (kind, values) in
        [("address", &options.address), ("systemd", &options.unit), ("podman", &options.container)]
    {
        parts.extend(values.iter().map(|value| format!("  {{ {kind} = {} }},\n", quoted(value))));
    }
    format!("name = {}\nhosts = [{}]\n{check}parts = [\n{parts}]\n", quoted(&options.name), hosts.join(", "))
}

/// The configuration knows only the addresses of the hosts' links.
fn refuse_taken(address: IpAddr, facts: &Facts<'_>) -> Result<(), Failure> {
    match facts.iter().find(|(_, its)| its.addresses.iter().any(|(own, _)| address == *own)) {
        Some((host, _)) => Err(Failure::failed(format!(
            "{host} has the address {address} already. Choose an unused one, or remove it from the network configuration of {host}"
        ))),
        None => Ok(()),
    }
}

fn warnings(options: &Options, hosts: &[String], facts: &Facts<'_>) -> Vec<String> {
    let name = &options.name;
    if let [only] = hosts {
        return vec![format!("{name} cannot fail over, because {only} is its only host")];
    }
    let chosen = || facts.iter().filter(|(host, _)| hosts.iter().any(|one| one == host));
    let own_data = |unit: &String| {
        let (_, folder) = chosen().flat_map(|(_, its)| &its.own_data).find(|(other, _)| other == unit)?;
        let way_out = match is_database(unit) {
            true => {
                format!("To replicate it, run `palisade replica setup {name}` on the host that has the data")
            }
            false => {
                "See /usr/share/doc/palisade/manual/reference/workloads.md#where-the-data-lives".to_owned()
            }
        };
        Some(format!(
            "{unit} keeps its data in {}, which does not move with {name} to another host. {way_out}",
            folder.display()
        ))
    };
    options.unit.iter().filter_map(own_data).collect()
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, Command, FromArgMatches as _};

    use super::*;

    /// `b` has these facts. The file has the line ends of Windows.
    fn plan(line: &str, b: &HostFacts) -> Result<Plan, String> {
        let mut text = "[cluster]\nname = 'x'\nkeys = [ { id = 1, file = '/k' } ]\n".to_owned();
        for (id, name) in [(1, "a"), (2, "b"), (3, "c")] {
            text += &format!(
                "[[host]]\nid = {id}\nname = '{name}'\nmachine = '4c4c4544-0051-3510-8052-b4c04f4d313{id}'\nlinks = ['10.0.0.{id}:7411']\n"
            );
        }
        text += "[[workload]]\nid = 1\nname = 'db'\nhosts = ['a']\nsystemd = 'db.service'";
        let before = Written::parse(&text.replace('\n', "\r\n"), "x").unwrap();
        let command = Options::augment_args(Command::new("add").no_binary_name(true));
        let matches = command.try_get_matches_from(line.split(' ')).map_err(|error| error.to_string())?;
        Plan::new(&Options::from_arg_matches(&matches).unwrap(), &before, &[("b", b)])
            .map_err(|failure| failure.message)
    }

    #[test]
    fn a_service_follows_its_address_and_stays_where_it_runs() {
        let b = HostFacts { running: vec!["php8.4-fpm.service".to_owned()], ..HostFacts::default() };
        let line = "web --container wiki --unit php8.4-fpm --unit web.service --address fd00::50/64 --check [fd00::50]:80";
        let lines = r#"+ [[workload]]
+ id = 2
+ name = "web"
+ hosts = ["b", "a", "c"]
+ check = { tcp = "[fd00::50]:80" }
+ parts = [
+   { address = "fd00::50/64" },
+   { systemd = "php8.4-fpm.service" },
+   { systemd = "web.service" },
+   { podman = "wiki" },
+ ]
"#;
        let shown = plan(line, &b).unwrap().lines;
        assert!(shown.contains(lines), "{shown}");
        assert_eq!(plan(&format!("{line} --hosts c,b"), &b).unwrap().hosts, ["c", "b"]);
    }

    #[test]
    fn a_mistake_is_named() {
        let b = HostFacts {
            addresses: vec![([10, 1, 0, 2].into(), [10, 1, 0, 0].into())],
            ..HostFacts::default()
        };
        for (line, named) in [
            ("web", "--unit"),
            ("db --unit nginx", "has a workload db already"),
            ("web --unit db", "db.service"),
            ("web --unit nginx --hosts a,d", "`d`"),
            ("web --unit nginx --check 80", "write a URL"),
            ("web --address 10.0.0.50", "prefix length"),
            ("web --address 10.0.0.3/24", "host `c`"),
            ("web --address 10.1.0.2/24", "b has the address"),
            ("web\"\npriority=1# --unit nginx", "cannot be added"),
        ] {
            let error = plan(line, &b).err().unwrap();
            assert!(error.contains(named), "{line}: {error}");
        }
    }

    #[test]
    fn data_that_would_stay_behind_is_warned_of() {
        let b = HostFacts {
            own_data: vec![("mariadb.service".to_owned(), "/var/lib/mysql".into())],
            ..HostFacts::default()
        };
        assert!(plan("sql --unit mariadb", &b).unwrap().in_words(true).contains("/var/lib/mysql"));
        assert!(plan("sql --unit mariadb --hosts a,c", &b).unwrap().warnings.is_empty());
    }
}
