//! `postgres`: a PostgreSQL cluster of Debian, of which each host of the workload keeps a copy.

use palisade_proto::Duration;
use serde::Deserialize;

use super::{ExclusiveResource, ExclusiveResources, HandOverInstructions, PartDefinition};
use crate::config_reader::{ConfigReader, SpannedText};
use crate::error::ConfigError;

/// A PostgreSQL cluster as `pg_lsclusters` lists it. It accepts writes where the workload runs, and follows them on the other hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Postgres {
    /// The major version, such as `15`.
    pub version: u32,
    /// The name, such as `main`.
    pub name: String,
    /// Whether writes wait whenever no other host can store them.
    pub synchronous_strict: bool,
    /// How long the primary may write nothing before it is killed.
    pub hang_timeout: Duration,
    /// After this time, a primary with a quorum goes on without a silent standby that is not confirmed off. `None`: it waits.
    pub standby_timeout: Option<Duration>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Raw {
    cluster: SpannedText,
    #[serde(default)]
    synchronous_strict: bool,
    hang_timeout: Option<SpannedText>,
    standby_timeout: Option<SpannedText>,
}

/// The oldest version of a supported Debian.
const OLDEST: u32 = 15;

impl Postgres {
    /// The default of `hang_timeout`.
    pub const DEFAULT_HANG_TIMEOUT: Duration = Duration::secs(10);
    /// The test write comes once a second, and its login may take 3 s.
    const HANG_TIMEOUT_MIN: Duration = Duration::secs(5);
    /// When its primary dies, a standby can be without a quorum for some seconds. It must still take over then.
    const STANDBY_TIMEOUT_MIN: Duration = Duration::secs(10);
}

impl PartDefinition for Postgres {
    const NAME: &'static str = "postgres";
    const SHORTHAND_SETTING: Option<&'static str> = Some("cluster");
    const EXAMPLE: &'static str = "{ cluster = \"15/main\", synchronous_strict = true }";
    const DESCRIPTION: &'static str = "a PostgreSQL cluster, as `pg_lsclusters` lists it. Each host in `hosts` keeps a replica of the data. The database accepts writes on the host that runs the workload. With `synchronous_strict = true`, writes wait whenever no standby is in sync. A primary that can write nothing for `hang_timeout` (by default 10s, at least 5s) is killed, and starts again. With `standby_timeout` (at least 10s), a primary with a quorum goes on after this time without a silent standby that cannot be confirmed off";
    /// A database that recovers after a crash needs minutes.
    const DEFAULT_TIMEOUTS: [Option<Duration>; 2] = [Some(Duration::secs(300)), Some(Duration::secs(60))];

    type Raw = Raw;

    fn from_raw(raw: &Raw, source: &ConfigReader<'_>) -> Result<Self, ConfigError> {
        let hang_timeout = source.read_duration_or(raw.hang_timeout.as_ref(), Self::DEFAULT_HANG_TIMEOUT)?;
        if let Some(text) = raw.hang_timeout.as_ref().filter(|_| hang_timeout < Self::HANG_TIMEOUT_MIN) {
            let what = format!("a `hang_timeout` of {hang_timeout} would kill a database that is only busy");
            return Err(source.error(text.span(), what, "write at least \"5s\""));
        }
        let standby_timeout = read_standby_timeout(raw.standby_timeout.as_ref(), source)?;
        let written = raw.cluster.get_ref();
        let parts = written.split_once('/').and_then(|(version, name)| Some((version.parse().ok()?, name)));
        let is_name = |name: &str| {
            !name.is_empty()
                && name.chars().all(|one| one.is_ascii_alphanumeric() || one == '_' || one == '-')
                && !name.starts_with('-')
        };
        match parts {
            Some((version, name)) if version >= OLDEST && is_name(name) => Ok(Self {
                version,
                name: name.to_owned(),
                synchronous_strict: raw.synchronous_strict,
                hang_timeout,
                standby_timeout,
            }),
            Some((version, name)) if is_name(name) => {
                let what =
                    format!("PostgreSQL {version} is too old: Palisade needs version {OLDEST} or newer");
                Err(source.error(raw.cluster.span(), what, "upgrade the cluster with `pg_upgradecluster`"))
            }
            Some(_) | None => {
                let what = format!("`{written}` is not a valid PostgreSQL cluster");
                let help = "write the version and the name that `pg_lsclusters` prints, such as \"15/main\"";
                Err(source.error(raw.cluster.span(), what, help))
            }
        }
    }

    fn exclusive_resources(raw: &Raw) -> ExclusiveResources {
        let cluster = raw.cluster.get_ref();
        let thing = ExclusiveResource::new(
            Self::NAME,
            cluster,
            format!("PostgreSQL cluster `{cluster}`"),
            "PostgreSQL cluster",
        );
        ExclusiveResources { span: raw.cluster.span(), resources: vec![thing] }
    }

    fn title(&self) -> String {
        format!("{}/{}", self.version, self.name)
    }

    fn is_replicated(&self) -> bool {
        true
    }

    fn hand_over_instructions(&self) -> Option<HandOverInstructions> {
        let cluster = self.title();
        let unit = format!("postgresql@{}-{}.service", self.version, self.name);
        Some(HandOverInstructions {
            description: format!("PostgreSQL cluster {cluster}"),
            status_command: ["systemctl", "is-active", &unit].map(str::to_owned).to_vec(),
            running_output: "active".to_owned(),
            running_file: None,
            stop_command: format!("systemctl disable --now '{unit}'"),
        })
    }
}

fn read_standby_timeout(
    text: Option<&SpannedText>,
    source: &ConfigReader<'_>,
) -> Result<Option<Duration>, ConfigError> {
    let Some(text) = text else { return Ok(None) };
    let timeout = source.read_duration(text)?;
    if timeout < Postgres::STANDBY_TIMEOUT_MIN {
        let what =
            format!("a `standby_timeout` of {timeout} could keep the standby from an ordinary failover");
        return Err(source.error(text.span(), what, "write at least \"10s\", or remove the setting"));
    }
    Ok(Some(timeout))
}
