//! The new cluster.toml, and what the operator has to know about it. Nothing is read or changed here.

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use palisade_client::join_with_and;
use palisade_config::{Cluster, ConfigError, ConfigWithText, Workload, quote_toml};

use super::containers::{ContainerPart, HostSurveys};
use super::{Options, fail_on_obstacles};
use crate::command::CommandError;
use crate::config_change::{ConfigChange, EditError, apply_edit};
use crate::config_files::CONFIG_PATH;
use crate::containers::WrapperUnit;
use crate::database_unit::is_postgres_unit;
use crate::host_facts::HostFacts;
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

pub(super) struct WorkloadAddPlan {
    pub(super) new_config: ConfigWithText,
    /// The preferred one first.
    pub(super) hosts: Vec<String>,
    /// The folders and volumes whose data would not move with the workload, each as an operator would name it.
    pub(super) host_local_data: Vec<String>,
    lines: String,
    /// The units and containers.
    services: Vec<String>,
    has_containers: bool,
    warnings: Vec<String>,
}

impl WorkloadAddPlan {
    pub(super) fn new(
        options: &Options,
        before: &ConfigWithText,
        facts: &Facts<'_>,
    ) -> Result<Self, CommandError> {
        let name = &options.name;
        if before.cluster().workload_named(name).is_some() {
            return Err(CommandError::usage(format!(
                "{CONFIG_PATH} has a workload {name} already. Choose another name, or edit the workload there and run `palisade push`"
            )));
        }
        let hosts = hosts(options, before.cluster(), facts)?;
        let chosen: Vec<_> =
            facts.iter().copied().filter(|(host, _)| hosts.iter().any(|one| one == host)).collect();
        let surveys: Vec<_> = chosen.iter().map(|(host, facts)| (*host, &facts.containers)).collect();
        let containers: Vec<ContainerPart<'_>> = options
            .container_sources()
            .into_iter()
            .map(|subject| ContainerPart::new(subject, &surveys))
            .collect();
        fail_on_obstacles(containers.iter().flat_map(|part| part.obstacles(name)).collect())?;
        // The place of a mistake would be a line of a file that the operator has never seen.
        let refusal = |error: &ConfigError| {
            CommandError::usage(format!(
                "the workload cannot be added: {}\n  fix: {}",
                error.message(),
                error.help()
            ))
        };
        let edited =
            apply_edit(before, CONFIG_PATH, |edit| edit.add_workload(&table(options, &hosts, &containers)));
        let ConfigChange { config: new, diff: lines } = edited.map_err(|error| match error {
            EditError::InvalidToml => {
                CommandError::usage(format!("{CONFIG_PATH} is not valid TOML. Run `palisade check config`"))
            }
            EditError::InvalidResult(error) => refusal(&error),
        })?;
        if let Some(hazard) = new.cluster().hazards.first() {
            return Err(refusal(hazard.error()));
        }
        for address in new.cluster().workload_named(name).into_iter().flat_map(Workload::addresses) {
            refuse_taken(address, facts)?;
        }
        let mut services = options.unit.clone();
        for part in &containers {
            services.extend(part.wrapper_units());
            services.push(part.title());
        }
        let data = local_data(options, &chosen, &containers);
        let mut warnings = wrapper_warnings(&surveys);
        warnings.extend(containers.iter().flat_map(ContainerPart::image_warnings));
        if let [only] = hosts.as_slice() {
            warnings.push(format!("{name} cannot fail over, because {only} is its only host"));
        } else {
            warnings.extend(data.iter().map(|data| data.warning(name)));
        }
        Ok(Self {
            new_config: new,
            hosts,
            host_local_data: data.into_iter().flat_map(|data| data.places).collect(),
            lines,
            services,
            has_containers: !containers.is_empty(),
            warnings,
        })
    }

    pub(super) fn describe(&self, is_started: bool) -> String {
        let mut text = format!("{CONFIG_PATH} gets these lines on every host:\n{}", self.lines);
        if is_started && !self.services.is_empty() {
            text += &format!(
                "{} will be stopped and disabled on {}. Then the cluster starts the workload on one host.\n",
                join_with_and(&self.services),
                join_with_and(&self.hosts)
            );
        }
        if self.has_containers {
            text += "The restart policies of the containers will be turned off, so that only the cluster starts them.\n";
        }
        text.extend(self.warnings.iter().map(|warning| format!("warning: {warning}\n")));
        if !self.host_local_data.is_empty() && self.hosts.len() > 1 {
            text += "To share or replicate data, see /usr/share/doc/palisade/manual/reference/workloads.md#where-the-data-lives\n";
        }
        text
    }
}

/// The value of `--check`.
#[derive(Clone, Debug)]
pub(super) enum HealthCheckOption {
    Http(String),
    Tcp(SocketAddr),
}

impl FromStr for HealthCheckOption {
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
pub(super) fn full_unit_name(name: &str) -> String {
    let has_type = name.rsplit_once('.').is_some_and(|(_, suffix)| UNIT_TYPES.contains(&suffix));
    if has_type { name.to_owned() } else { format!("{name}.service") }
}

/// By default, a service stays where it runs now, or else at that site.
fn hosts(options: &Options, cluster: &Cluster, facts: &Facts<'_>) -> Result<Vec<String>, CommandError> {
    let mut all: Vec<_> = cluster.hosts.iter().collect();
    all.sort_by_key(|host| {
        !facts.iter().any(|(name, its)| *name == host.name && !its.running_units.is_empty())
    });
    let home = all.first().and_then(|host| host.site.clone());
    all.sort_by_key(|host| host.site != home);
    let all: Vec<String> = all.iter().map(|host| host.name.clone()).collect();
    if let Some(unknown) = options.hosts.iter().find(|host| !all.contains(host)) {
        return Err(orders::unknown_name_error("host", unknown, &all));
    }
    Ok(if options.hosts.is_empty() { all } else { options.hosts.clone() })
}

/// The lines of the `[[workload]]` after its id.
fn table(options: &Options, hosts: &[String], containers: &[ContainerPart<'_>]) -> String {
    let hosts: Vec<String> = hosts.iter().map(|host| quote_toml(host)).collect();
    let check = match &options.check {
        Some(HealthCheckOption::Http(url)) => format!("check = {{ http = {} }}\n", quote_toml(url)),
        Some(HealthCheckOption::Tcp(address)) => format!("check = {{ tcp = \"{address}\" }}\n"),
        None => String::new(),
    };
    let mut parts = String::new();
    for (kind, values) in [("address", &options.address), ("systemd", &options.unit)] {
        parts.extend(values.iter().map(|value| format!("  {{ {kind} = {} }},\n", quote_toml(value))));
    }
    parts.extend(containers.iter().map(|part| format!("  {{ {} }},\n", part.config_entry())));
    format!(
        "name = {}\nhosts = [{}]\n{check}parts = [\n{parts}]\n",
        quote_toml(&options.name),
        hosts.join(", ")
    )
}

/// The configuration knows only the addresses of the hosts' links.
fn refuse_taken(address: IpAddr, facts: &Facts<'_>) -> Result<(), CommandError> {
    match facts.iter().find(|(_, its)| its.addresses.iter().any(|(own, _)| address == *own)) {
        Some((host, _)) => Err(CommandError::failed(format!(
            "{host} has the address {address} already. Choose an unused one, or remove it from the network configuration of {host}"
        ))),
        None => Ok(()),
    }
}

/// The data of one unit, container or project that only its host has.
struct LocalData {
    owner: String,
    places: Vec<String>,
    is_database: bool,
}

impl LocalData {
    fn warning(&self, workload: &str) -> String {
        let mut warning = format!(
            "{} keeps its data in {}. This data does not move with {workload} to another host",
            self.owner,
            join_with_and(&self.places)
        );
        if self.is_database {
            warning += &format!(
                ". To replicate it, run `palisade replica setup {workload}` on the host that has the data"
            );
        }
        warning
    }
}

fn local_data(options: &Options, chosen: &Facts<'_>, containers: &[ContainerPart<'_>]) -> Vec<LocalData> {
    let mut data = Vec::new();
    for unit in &options.unit {
        let folder = chosen
            .iter()
            .flat_map(|(_, facts)| &facts.units_with_local_data)
            .find(|(other, _)| other == unit);
        let mut places = Vec::from_iter(folder.map(|(_, folder)| folder.display().to_string()));
        // The volumes behind a unit are not known.
        if chosen
            .iter()
            .flat_map(|(_, facts)| &facts.containers.wrapper_units)
            .any(|wrapper| wrapper.unit == *unit)
        {
            places.push(crate::local_data::UNKNOWN_VOLUMES_LABEL.to_owned());
        }
        data.push(LocalData { owner: unit.clone(), places, is_database: is_postgres_unit(unit) });
    }
    for part in containers {
        data.push(LocalData {
            owner: part.title(),
            places: Vec::from_iter(part.host_local_data()),
            is_database: false,
        });
    }
    data.retain(|data| !data.places.is_empty());
    data
}

/// A warning for each unit that only has an engine start containers.
fn wrapper_warnings(surveys: &HostSurveys<'_>) -> Vec<String> {
    let mut warnings = Vec::new();
    for WrapperUnit { unit, suggested_add_options: better_options } in
        surveys.iter().flat_map(|(_, survey)| &survey.wrapper_units)
    {
        let Some(better_options) = better_options else { continue };
        let warning = format!(
            "{unit} only starts containers, which the cluster cannot see through the unit. A container with a restart policy would run on \
             two hosts after a failover. Use `{better_options}` instead of `--unit {unit}`"
        );
        if !warnings.contains(&warning) {
            warnings.push(warning);
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, Command, FromArgMatches as _};

    use palisade_config::part::ContainerEngine;

    use super::*;
    use crate::containers::{ContainerSource, ContainerSurvey, EngineFinding};

    /// `b` has these facts. The file has the line ends of Windows.
    fn plan(line: &str, b: &HostFacts) -> Result<WorkloadAddPlan, String> {
        let mut text = "[cluster]\nname = 'x'\nkeys = [ { id = 1, file = '/k' } ]\n".to_owned();
        for (id, name) in [(1, "a"), (2, "b"), (3, "c")] {
            text += &format!(
                "[[host]]\nid = {id}\nname = '{name}'\nmachine = '4c4c4544-0051-3510-8052-b4c04f4d313{id}'\nlinks = ['10.0.0.{id}:7411']\n"
            );
        }
        text += "[[workload]]\nid = 1\nname = 'db'\nhosts = ['a']\nsystemd = 'db.service'";
        let before = ConfigWithText::parse(&text.replace('\n', "\r\n"), "x").unwrap();
        let command = Options::augment_args(Command::new("add").no_binary_name(true));
        let matches = command.try_get_matches_from(line.split(' ')).map_err(|error| error.to_string())?;
        WorkloadAddPlan::new(&Options::from_arg_matches(&matches).unwrap(), &before, &[("b", b)])
            .map_err(|failure| failure.message)
    }

    fn with_finding(finding: EngineFinding) -> HostFacts {
        HostFacts {
            containers: ContainerSurvey { findings: vec![finding], ..ContainerSurvey::default() },
            ..HostFacts::default()
        }
    }

    #[test]
    fn a_project_is_planned_with_its_data_and_its_unit() {
        let b = with_finding(EngineFinding {
            project: Some("docs".to_owned()),
            local_data: ["/opt/wiki/data".to_owned(), "volume docs_db".to_owned()].into(),
            wrapper_units: ["wiki.service".to_owned()].into(),
            missing_images: ["wiki:1".to_owned()].into(),
            ..EngineFinding::new(
                ContainerSource::ComposeFile("/opt/wiki/compose.yaml".into()),
                ContainerEngine::Docker,
            )
        });
        let plan = plan("wiki --compose /opt/wiki/compose.yaml", &b).unwrap();
        assert_eq!(plan.host_local_data, ["/opt/wiki/data", "volume docs_db"]);
        let shown = plan.describe(true);
        for expected in [
            r#"{ compose = { file = "/opt/wiki/compose.yaml", project = "docs", engine = "docker" } },"#,
            "wiki.service and Compose project docs will be stopped",
            "keeps its data in /opt/wiki/data and volume docs_db",
            "b has to download wiki:1",
        ] {
            assert!(shown.contains(expected), "{shown}");
        }
    }

    #[test]
    fn a_unit_that_only_starts_containers_is_warned_of() {
        let wrapper = WrapperUnit {
            unit: "wiki.service".to_owned(),
            suggested_add_options: Some("--compose /c.yaml".to_owned()),
        };
        let b = HostFacts {
            containers: ContainerSurvey { wrapper_units: vec![wrapper], ..ContainerSurvey::default() },
            ..HostFacts::default()
        };
        let plan = plan("wiki --unit wiki", &b).unwrap();
        assert!(plan.describe(true).contains("Use `--compose /c.yaml` instead"));
        assert_eq!(plan.host_local_data.len(), 1);
    }

    #[test]
    fn a_service_follows_its_address_and_stays_where_it_runs() {
        let wiki = EngineFinding::new(ContainerSource::Container("wiki".to_owned()), ContainerEngine::Podman);
        let b = HostFacts { running_units: vec!["php8.4-fpm.service".to_owned()], ..with_finding(wiki) };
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
            ("web --container wiki", "cannot run on b: neither Docker nor Podman"),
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
            units_with_local_data: vec![("mariadb.service".to_owned(), "/var/lib/mysql".into())],
            ..HostFacts::default()
        };
        assert!(plan("sql --unit mariadb", &b).unwrap().describe(true).contains("/var/lib/mysql"));
        assert_eq!(plan("sql --unit mariadb", &b).unwrap().host_local_data, ["/var/lib/mysql"]);
        assert!(plan("sql --unit mariadb --hosts a,c", &b).unwrap().warnings.is_empty());
    }
}
