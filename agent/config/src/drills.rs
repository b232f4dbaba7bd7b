//! The settings for drills, which cause a fault on purpose and measure the recovery.
//!
//! `[drills]` says when a drill may begin, and how often one is scheduled. The `target` of a workload says
//! which downtime and data loss are acceptable.

use std::net::SocketAddr;

use palisade_proto::Duration;
use serde::{Deserialize, Serialize};
use toml::Spanned;

use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;
use crate::order::OrderKind;
use crate::probe::digest;
use crate::setting::{Setting, SettingsTable};
use crate::time_window::{DAYS, MINUTES_PER_DAY, TimeWindow};

/// A typical interval, used as an example in error messages.
const TYPICAL_INTERVAL: Duration = Duration::secs(30 * 24 * 3600);
const DEFAULT_ANNOUNCE_BEFORE: Duration = Duration::secs(24 * 3600);
const SCHEDULABLE_KINDS: [(&str, DrillKind); 4] = [
    ("host", DrillKind::Host),
    ("link", DrillKind::Link),
    ("workload", DrillKind::Workload),
    ("site", DrillKind::Site),
];

pub(crate) const TABLE: SettingsTable = SettingsTable::new(
    "[drills]",
    "When drills may run, and their schedule.",
    &[
        Setting::new("hours", "HH:MM-HH:MM", "at any time", "\"02:00-04:00\"")
            .with_description("when drills may start, in the host's time zone"),
        Setting::new("days", "list of mon, tue, wed, thu, fri, sat and sun", "every day", "[\"tue\", \"wed\"]")
            .with_description("the days on which those `hours` start"),
        Setting::new("every", "1min to 3650days", "no schedule", "\"30d\"").with_description("the interval of automatic drills. Needs `hours`"),
        Setting::new("kinds", "list of host, link, workload and site", "[\"host\"]", "[\"host\", \"workload\"]")
            .with_description("the scheduled faults, applied to each host, workload or site in turn"),
        Setting::new("announce", "time, or never", "24h", "\"48h\"")
            .with_description("advance notice of scheduled drills. With `never`, they start at random within `hours`"),
        Setting::new("without_margin", "true or false", "false", "true")
            .with_description("allow a drill to take a host down even if the cluster could not survive losing another"),
        Setting::new("clients_on", "machine, as ssh takes it", "the host that leads the drill", "\"probe@monitor.example.org\"")
            .with_description("runs the drill's clients outside the cluster. Needs the palisade package, and passwordless login for each host's root"),
    ],
);

/// The settings for drills.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DrillSettings {
    /// When a drill may begin.
    pub hours: TimeWindow,
    /// `None` if only operators start drills.
    pub schedule: Option<DrillSchedule>,
    /// Whether a drill may take a host down even if the cluster would then not survive another host failure.
    pub allows_zero_margin: bool,
    /// The SSH destination of a machine outside the cluster, on which the drill's test clients run.
    pub client_machine: Option<String>,
}

/// The schedule for automatic drills.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DrillSchedule {
    /// The time between two drills.
    pub interval: Duration,
    /// The kinds of drill that are scheduled, at least one.
    pub kinds: Vec<DrillKind>,
    /// How far in advance a drill is announced. With `None`, drills are not announced.
    pub announce_before: Option<Duration>,
}

impl DrillSchedule {
    /// Returns the text that identifies these settings in the stored state of the schedule. The format must
    /// never change, or an upgrade would reschedule the next drill.
    #[must_use]
    pub fn storage_key(&self, hours: &TimeWindow) -> String {
        let Self { interval, kinds, announce_before } = self;
        let TimeWindow { start_minute, end_minute, weekdays } = hours;
        let end_minute = if *end_minute == 0 { MINUTES_PER_DAY } else { *end_minute };
        let days: Vec<&str> =
            DAYS.iter().filter(|(_, day)| weekdays.contains(day)).map(|(name, _)| *name).collect();
        let days = if days.is_empty() { String::new() } else { format!(" on {}", days.join(", ")) };
        let kinds = kinds.iter().map(|kind| match kind {
            DrillKind::Host => "Host",
            DrillKind::Link => "Link",
            DrillKind::Workload => "Workload",
            DrillKind::Site => "Site",
            DrillKind::SiteCut => "SiteCut",
        });
        let fields = [
            ("every", digest::format_duration(*interval)),
            ("kinds", digest::format_list(kinds.map(str::to_owned))),
            ("announce", digest::format_option(announce_before.map(digest::format_duration))),
        ];
        let settings = digest::format_struct("DrillSchedule", &fields);
        format!(
            "{:02}:{:02} to {:02}:{:02}{days} {settings}",
            start_minute / 60,
            start_minute % 60,
            end_minute / 60,
            end_minute % 60
        )
    }
}

/// The faults that a drill can cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DrillKind {
    /// A host stops sending heartbeats, and is fenced.
    Host,
    /// Each link of a host loses its heartbeats in turn.
    Link,
    /// A workload is killed.
    Workload,
    /// The workloads of a site move to the other site, and back.
    Site,
    /// A site loses the link to the other site, and gets its workloads back afterwards.
    SiteCut,
}

impl DrillKind {
    /// Every kind.
    pub const ALL: [Self; 5] = [Self::Host, Self::Link, Self::Workload, Self::Site, Self::SiteCut];

    /// Returns the operator command that starts a drill of this kind.
    #[must_use]
    pub fn order_kind(self) -> OrderKind {
        match self {
            Self::Host => OrderKind::DrillHost,
            Self::Link => OrderKind::DrillLink,
            Self::Workload => OrderKind::DrillWorkload,
            Self::Site => OrderKind::DrillSite,
            Self::SiteCut => OrderKind::DrillSiteCut,
        }
    }
}

/// The recovery objectives of a workload, and how a drill measures them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveryTarget {
    /// The longest time for which clients may get no answer (RTO).
    pub max_downtime: Option<Duration>,
    /// The longest period whose writes may be lost (RPO).
    pub max_loss: Option<Duration>,
    /// The address to which a drill connects as a client. Overrides the address in the workload's `check`.
    pub client_address: Option<SocketAddr>,
    /// A program that acts as the client, and succeeds if the workload works. Never set together with
    /// `client_address`.
    pub client_program: Option<Vec<String>>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct RawDrills {
    hours: Option<SpannedText>,
    days: Option<Spanned<Vec<SpannedText>>>,
    every: Option<SpannedText>,
    kinds: Option<Spanned<Vec<SpannedText>>>,
    announce: Option<SpannedText>,
    #[serde(default)]
    without_margin: bool,
    clients_on: Option<SpannedText>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct RawRecoveryTarget {
    recovery: Option<SpannedText>,
    loss: Option<SpannedText>,
    client: Option<SpannedText>,
    program: Option<Spanned<Vec<SpannedText>>>,
}

impl ConfigReader<'_> {
    pub(crate) fn read_drills(&self, raw: &RawDrills) -> Result<DrillSettings, ConfigError> {
        let hours = self.read_time_window(raw.hours.as_ref(), raw.days.as_ref())?;
        let client_machine =
            raw.clients_on.as_ref().map(|text| self.read_client_machine(text)).transpose()?;
        Ok(DrillSettings {
            hours,
            schedule: self.read_drill_schedule(raw)?,
            allows_zero_margin: raw.without_margin,
            client_machine,
        })
    }

    fn read_client_machine(&self, text: &SpannedText) -> Result<String, ConfigError> {
        let name = text.get_ref();
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-@:".contains(&byte);
        if name.is_empty() || name.starts_with('-') || !name.bytes().all(is_allowed) {
            let help = "write the machine as for ssh, such as \"probe@monitor.example.org\". Put options in root's ~/.ssh/config";
            return Err(self.error(
                text.span(),
                format!("`{}` is not a valid machine", printable(name)),
                help,
            ));
        }
        Ok(name.clone())
    }

    fn read_drill_schedule(&self, raw: &RawDrills) -> Result<Option<DrillSchedule>, ConfigError> {
        let Some(every) = &raw.every else {
            if let Some(span) =
                raw.kinds.as_ref().map(Spanned::span).or(raw.announce.as_ref().map(Spanned::span))
            {
                let message = "`kinds` and `announce` need a schedule";
                return Err(self.error(span, message, "add `every`, such as every = \"30d\""));
            }
            return Ok(None);
        };
        if raw.hours.is_none() {
            let help =
                "add `hours`, such as hours = \"02:00-04:00\". For any time of day, write \"00:00-24:00\"";
            return Err(self.error(every.span(), "a drill schedule needs `hours`", help));
        }
        let kinds = raw
            .kinds
            .as_ref()
            .map(|kinds| self.read_choices(kinds, "kind of drill", &SCHEDULABLE_KINDS))
            .transpose()?;
        let announce_before = match &raw.announce {
            Some(text) if text.get_ref().eq_ignore_ascii_case("never") => None,
            Some(text) => Some(self.read_long_duration(text, DEFAULT_ANNOUNCE_BEFORE)?),
            None => Some(DEFAULT_ANNOUNCE_BEFORE),
        };
        Ok(Some(DrillSchedule {
            interval: self.read_long_duration(every, TYPICAL_INTERVAL)?,
            kinds: kinds.unwrap_or_else(|| vec![DrillKind::Host]),
            announce_before,
        }))
    }

    /// Reads the `target` of a workload. `max_loss` is the data loss that the workload allows in a failover.
    pub(crate) fn read_recovery_target(
        &self,
        raw: &RawRecoveryTarget,
        max_loss: Duration,
    ) -> Result<RecoveryTarget, ConfigError> {
        if let Some(client) = &raw.client
            && raw.program.is_some()
        {
            return Err(self.error(
                client.span(),
                "a target cannot have both `client` and `program`",
                "remove one of them",
            ));
        }
        Ok(RecoveryTarget {
            client_program: raw.program.as_ref().map(|words| self.read_command(words)).transpose()?,
            max_downtime: raw.recovery.as_ref().map(|text| self.read_duration(text)).transpose()?,
            max_loss: raw.loss.as_ref().map(|text| self.read_target_loss(text, max_loss)).transpose()?,
            client_address: raw
                .client
                .as_ref()
                .map(|text| self.read_address(text, "address of a service"))
                .transpose()?,
        })
    }

    fn read_target_loss(&self, text: &SpannedText, max_loss: Duration) -> Result<Duration, ConfigError> {
        let loss = self.read_duration_allowing_zero(text)?;
        if loss < max_loss {
            let message = format!(
                "the target allows a loss of {loss}, but `max_loss` lets a host take over after a loss of {max_loss}"
            );
            return Err(self.error(text.span(), message, "lower `max_loss`, or raise `loss`"));
        }
        Ok(loss)
    }
}
