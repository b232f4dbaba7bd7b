//! The part kind `copy`: data that the administrator's own programs replicate between the hosts.
//!
//! The host that runs the workload is the primary, and accepts writes. The other hosts follow it.

use palisade_proto::Duration;
use serde::{Deserialize, Serialize};
use toml::Spanned;

use super::{ExclusiveResource, ExclusiveResources, PartDefinition};
use crate::config_reader::{ConfigReader, SpannedText};
use crate::error::ConfigError;

/// The commands that manage a replica. Each is the absolute path of a program, followed by its arguments. The
/// process that manages the replica on a host receives these settings as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CustomReplica {
    /// A directory on the same disk as the data. Palisade stores the replica's state in a file there, so that
    /// it notices if the disk is replaced.
    pub folder: String,
    /// Makes this host the primary.
    pub promote: Vec<String>,
    /// Copies the data from the primary, or starts continuous replication.
    pub follow: Vec<String>,
    /// Ends all writes on this host.
    pub stop: Vec<String>,
    /// Exits with 0 if this host accepts writes, and with 3 if it does not. Any other status means "unknown".
    pub state: Vec<String>,
    /// How often `follow` runs. With `None`, it runs once for each new primary.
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
    const DESCRIPTION: &'static str = "your own replication programs: see /usr/share/doc/palisade/manual/reference/replication.md. With `every`, `follow` runs periodically";
    /// A program that recovers after a crash needs minutes.
    const DEFAULT_TIMEOUTS: [Option<Duration>; 2] = [Some(Duration::secs(300)), Some(Duration::secs(60))];

    type Raw = Raw;

    fn from_raw(raw: &Raw, reader: &ConfigReader<'_>) -> Result<Self, ConfigError> {
        Ok(Self {
            folder: reader.read_absolute_path(&raw.folder)?.display().to_string(),
            promote: reader.read_command(&raw.promote)?,
            follow: reader.read_command(&raw.follow)?,
            stop: reader.read_command(&raw.stop)?,
            state: reader.read_command(&raw.state)?,
            follow_interval: raw.every.as_ref().map(|every| reader.read_duration(every)).transpose()?,
        })
    }

    fn exclusive_resources(raw: &Raw) -> ExclusiveResources {
        let folder = raw.folder.get_ref();
        let resource =
            ExclusiveResource::new(Self::NAME, folder, format!("replicated folder `{folder}`"), "folder");
        ExclusiveResources { span: raw.folder.span(), resources: vec![resource] }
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

    const BASE_CONFIG: &str = "[cluster]\nname = \"x\"\nkeys = [ { id = 1, file = \"/k\" } ]\n[[host]]\nid = 0\nname = \"a\"\n\
        machine = \"4c4c4544-0051-3510-8052-b4c04f4d3130\"\nlinks = [\"10.0.0.1:1\"]\n";

    #[test]
    fn replication_commands_are_parsed_and_validated() {
        let parse = |settings: &str| {
            let workload = "[[workload]]\nid = 1\nname = \"shop\"\nhosts = [\"a\"]\nmax_loss = \"1min\"\n";
            let programs = "promote = [\"/x\", \"promote\"], follow = [\"/x\"], state = [\"/x\"]";
            Cluster::parse(
                &format!("{BASE_CONFIG}{workload}parts = [ {{ copy = {{ {programs}, {settings} }} }} ]\n"),
                "x",
            )
        };
        let cluster = parse("folder = \"/srv/x\", stop = [\"/x\"], every = \"1min\"").unwrap();
        assert!(cluster.workloads[0].is_replicated() && !cluster.workloads[0].can_migrate());
        let kind = &cluster.workloads[0].parts[0].kind;
        assert_eq!(kind.title(), "copy /srv/x");
        let PartKind::CustomReplica(copy) = kind else { panic!("{kind:?}") };
        assert_eq!((copy.promote.len(), copy.follow_interval.map(|every| every.0)), (2, Some(60_000)));
        for (settings, expected) in [
            ("folder = \"srv\", stop = [\"/x\"]", "srv"),
            ("folder = \"/srv\", stop = []", "the command is empty"),
            ("folder = \"/srv\", stop = [\"x\"]", "x"),
            ("folder = \"/srv\"", "`stop` is missing"),
            ("stop = [\"/x\"]", "`folder` is missing"),
        ] {
            let error = parse(settings).unwrap_err().to_string();
            assert!(error.contains(expected), "{settings}: {error}");
        }
    }
}
