//! `podman`: a container that exists on each host, by its name.

use palisade_proto::Duration;
use serde::Deserialize;

use super::{HandOver, Kind, Starts, Thing};
use crate::error::ConfigError;
use crate::source::{Source, Text};

/// A container of root's Podman, never one that starts by itself (SAFE-9).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Podman {
    /// Its name: `[a-zA-Z0-9][a-zA-Z0-9_.-]*`.
    pub container: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Raw {
    container: Text,
}

impl Kind for Podman {
    const NAME: &'static str = "podman";
    const SHORT: Option<&'static str> = Some("container");
    const EXAMPLE: &'static str = "{ container = \"web\" }";
    const MEANING: &'static str = "a Podman container that exists on each host in `hosts`. Create it with `--restart=no`, because the agent starts it";
    /// A container has its own time for a stop (`podman create --stop-timeout`).
    const TIME_OUTS: [Option<Duration>; 2] = [Some(Duration::secs(30)), None];

    type Raw = Raw;

    fn check(raw: &Raw, source: &Source<'_>) -> Result<Self, ConfigError> {
        let container = source.label(&raw.container, "container")?;
        if !container.starts_with(|first: char| first.is_ascii_alphanumeric()) {
            let what = format!("`{container}` is not a valid container name");
            return Err(source.error(raw.container.span(), what, "begin the name with a letter or a digit"));
        }
        Ok(Self { container })
    }

    fn starts(raw: &Raw) -> Starts {
        Starts { span: raw.container.span(), things: vec![Thing::container(raw.container.get_ref())] }
    }

    fn title(&self) -> String {
        self.container.clone()
    }

    fn hand_over(&self) -> Option<HandOver> {
        let container = &self.container;
        // Unlike `inspect`, this fails only if Podman cannot tell.
        let ask = ["podman", "ps", "--format", "{{.Names}}"];
        Some(HandOver {
            what: format!("container {container}"),
            ask: ask.map(str::to_owned).to_vec(),
            runs: container.clone(),
            file: None,
            end: format!("podman stop {container}"),
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::Cluster;

    const HOST: &str = "[cluster]\nname = \"x\"\nkeys = [ { id = 1, file = \"/k\" } ]\n[[host]]\nid = 0\nname = \"a\"\n\
        machine = \"4c4c4544-0051-3510-8052-b4c04f4d3130\"\nlinks = [\"10.0.0.1:1\"]\n";

    #[test]
    fn a_container_has_a_name_that_podman_accepts_and_one_workload() {
        let parsed = |names: &[&str]| {
            let workload = |(id, name): (usize, &&str)| {
                format!(
                    "[[workload]]\nid = {id}\nname = \"w{id}\"\nhosts = [\"a\"]\npodman = {{ container = \"{name}\" }}\n"
                )
            };
            let workloads: String = names.iter().enumerate().map(workload).collect();
            Cluster::parse(&format!("{HOST}{workloads}"), "x")
        };
        assert!(parsed(&["web", "db_1.a-b"]).unwrap().hazards.is_empty());
        let twice = parsed(&["web", "web"]).unwrap();
        assert!(twice.hazards[0].error().what().starts_with("container `web` is already used in line"));
        for name in ["", "--all", ".web", "a b", "a/b", "a\u{e9}"] {
            let error = parsed(&[name]).unwrap_err();
            assert!(error.what().contains("is not a valid container name"), "{name}: {error}");
        }
    }
}
