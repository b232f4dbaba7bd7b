//! `copy`: data that an administrator's own programs copy between the hosts.

use palisade_proto::Duration;
use serde::{Deserialize, Serialize};
use toml::Spanned;

use super::{ExclusiveResource, ExclusiveResources, PartDefinition};
use crate::config_reader::{ConfigReader, SpannedText};
use crate::error::ConfigError;

/// Data with programs of its own, each by its absolute path with its arguments. The program that keeps the copy gets this as a JSON text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CustomReplica {
    /// A folder on the disk with the data. A file in it says what the copy is worth, so another disk is noticed.
    pub folder: String,
    /// Lets the data accept writes on this host.
    pub promote: Vec<String>,
    /// Copies the data of the primary, or begins to.
    pub follow: Vec<String>,
    /// Ends all writes on this host.
    pub stop: Vec<String>,
    /// Exit 0: the data accepts writes on this host; 3: it does not; anything else: unknown.
    pub state: Vec<String>,
    /// How often `follow` runs. `None`: once for each primary.
    #[serde(rename = "every")]
    pub follow_interval: Option<Duration>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Raw {
    folder: SpannedText,
    promote: Spanned<Vec<SpannedText>>,
    follow: Spanned<Vec<SpannedText>>,
    stop: Spanned<Vec<SpannedText>>,
    state: Spanned<Vec<SpannedText>>,
    every: Option<SpannedText>,
}

impl PartDefinition for CustomReplica {
    const NAME: &'static str = "copy";
    const EXAMPLE: &'static str = "{ folder = \"/srv/x\", promote = [\"/srv/x.sh\", \"promote\"], follow = [\"/srv/x.sh\", \"follow\"], stop = [\"/srv/x.sh\", \"stop\"], state = [\"/srv/x.sh\", \"state\"] }";
    const DESCRIPTION: &'static str = "your own programs, which replicate the workload's data between its hosts: see /usr/share/doc/palisade/manual/reference/replication.md. With `every`, `follow` runs regularly";
    /// A program that recovers after a crash needs minutes.
    const DEFAULT_TIMEOUTS: [Option<Duration>; 2] = [Some(Duration::secs(300)), Some(Duration::secs(60))];

    type Raw = Raw;

    fn from_raw(raw: &Raw, source: &ConfigReader<'_>) -> Result<Self, ConfigError> {
        Ok(Self {
            folder: source.read_absolute_path(&raw.folder)?.display().to_string(),
            promote: source.read_command(&raw.promote)?,
            follow: source.read_command(&raw.follow)?,
            stop: source.read_command(&raw.stop)?,
            state: source.read_command(&raw.state)?,
            follow_interval: raw.every.as_ref().map(|every| source.read_duration(every)).transpose()?,
        })
    }

    fn exclusive_resources(raw: &Raw) -> ExclusiveResources {
        let folder = raw.folder.get_ref();
        let thing =
            ExclusiveResource::new(Self::NAME, folder, format!("replicated folder `{folder}`"), "folder");
        ExclusiveResources { span: raw.folder.span(), resources: vec![thing] }
    }

    fn title(&self) -> String {
        self.folder.clone()
    }

    fn is_replicated(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use crate::{Cluster, PartKind};

    const HOST: &str = "[cluster]\nname = \"x\"\nkeys = [ { id = 1, file = \"/k\" } ]\n[[host]]\nid = 0\nname = \"a\"\n\
        machine = \"4c4c4544-0051-3510-8052-b4c04f4d3130\"\nlinks = [\"10.0.0.1:1\"]\n";

    #[test]
    fn own_programs_are_read_and_checked() {
        let parsed = |more: &str| {
            let workload = "[[workload]]\nid = 1\nname = \"shop\"\nhosts = [\"a\"]\nmax_loss = \"1min\"\n";
            let programs = "promote = [\"/x\", \"promote\"], follow = [\"/x\"], state = [\"/x\"]";
            Cluster::parse(
                &format!("{HOST}{workload}parts = [ {{ copy = {{ {programs}, {more} }} }} ]\n"),
                "x",
            )
        };
        let cluster = parsed("folder = \"/srv/x\", stop = [\"/x\"], every = \"1min\"").unwrap();
        assert!(cluster.workloads[0].is_replicated() && !cluster.workloads[0].can_migrate());
        let kind = &cluster.workloads[0].parts[0].kind;
        assert_eq!(kind.title(), "copy /srv/x");
        let PartKind::CustomReplica(copy) = kind else { panic!("{kind:?}") };
        assert_eq!((copy.promote.len(), copy.follow_interval.map(|every| every.0)), (2, Some(60_000)));
        for (more, why) in [
            ("folder = \"srv\", stop = [\"/x\"]", "srv"),
            ("folder = \"/srv\", stop = []", "the command is empty"),
            ("folder = \"/srv\", stop = [\"x\"]", "x"),
            ("folder = \"/srv\"", "`stop` is missing"),
            ("stop = [\"/x\"]", "`folder` is missing"),
        ] {
            let error = parsed(more).unwrap_err().to_string();
            assert!(error.contains(why), "{more}: {error}");
        }
    }
}
