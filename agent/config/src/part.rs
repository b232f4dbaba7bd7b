//! The parts of a workload, which are started in their order on one host, and stopped in reverse.
//!
//! One file a kind holds its table, and what people are told of it. A new kind is that file, its driver in `agent/daemon/src/workload`, and
//! three lines: `mod` here and there, and one in `kinds!`. `raw` takes parts out of the file.

mod address;
mod command;
mod compose;
mod container;
mod copy;
mod drbd;
mod exclusive_resource;
mod libvirt;
mod ocf;
mod postgres;
mod raw;
mod systemd;

use palisade_proto::Duration;
use serde::Deserialize as _;
use serde::de::DeserializeOwned;
use toml::de::ValueDeserializer;

use crate::config_reader::ConfigReader;
use crate::error::ConfigError;
use crate::probe::Probe;
use crate::setting::Setting;

pub use container::{ContainerEngine, ContainerSet};
pub(crate) use exclusive_resource::{ExclusiveResource, ExclusiveResources};
pub(crate) use raw::PARTS_MAX;
pub(crate) use raw::{PARTS_KEY, RawPart};

/// One part of a workload.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Part {
    /// How it is started, stopped and asked.
    pub kind: PartKind,
    /// How long a start may take; `None`: as long as its unit or agent says.
    pub start_timeout: Option<Duration>,
    /// How long a graceful stop may take; `None`: as long as its unit or agent says.
    pub stop_timeout: Option<Duration>,
    /// Whether the file has that time.
    pub(crate) has_explicit_stop_timeout: bool,
    /// The check whether this part answers.
    pub check: Option<Probe>,
    /// The only site at which this part exists.
    pub site: Option<String>,
}

/// How a person hands over a part that runs without the agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HandOverInstructions {
    /// A description for people.
    pub description: String,
    /// The program that tells whether it runs, with its arguments.
    pub status_command: Vec<String>,
    /// A line that this program prints if the part runs.
    pub running_output: String,
    /// A file that exists while the part runs, for a program that fails without its daemon.
    pub running_file: Option<String>,
    /// The shell command that ends it for good.
    pub stop_command: String,
}

/// A kind of part: how its table is read and checked.
pub(crate) trait PartDefinition: Sized {
    /// Its key in `[[workload]]`.
    const NAME: &'static str;
    /// The setting that its table may be shortened to: `systemd = "db.service"`.
    const SHORTHAND_SETTING: Option<&'static str> = None;
    /// Its table as it stands in the file.
    const EXAMPLE: &'static str;
    /// A description for the reference of the settings.
    const DESCRIPTION: &'static str;
    /// How long a start and a stop may take where nothing is written; `None`: as long as the part itself says.
    const DEFAULT_TIMEOUTS: [Option<Duration>; 2] = [Some(Duration::secs(30)), Some(Duration::secs(60))];

    /// The table as it is written.
    type Raw: DeserializeOwned;

    fn from_raw(raw: &Self::Raw, source: &ConfigReader<'_>) -> Result<Self, ConfigError>;

    /// SAFE-1: what two workloads must not both start.
    fn exclusive_resources(raw: &Self::Raw) -> ExclusiveResources;

    /// Which one it is among others of its kind, for people; empty: nothing tells it from them.
    fn title(&self) -> String {
        String::new()
    }

    /// Whether it may move to another host without an end.
    fn can_migrate(&self) -> bool {
        false
    }

    /// SAFE-1: whether a host without its storage still does harm with it.
    fn is_harmful_without_storage(&self) -> bool {
        false
    }

    /// Whether each host of the workload keeps a copy of its data.
    fn is_replicated(&self) -> bool {
        false
    }

    /// `None`: only its own programs know whether it runs.
    fn hand_over_instructions(&self) -> Option<HandOverInstructions> {
        None
    }

    fn read(
        table: ValueDeserializer<'_>,
        source: &ConfigReader<'_>,
    ) -> Result<(Self, ExclusiveResources), ConfigError> {
        let raw = Self::Raw::deserialize(table).map_err(|error| source.toml_error(&error))?;
        Ok((Self::from_raw(&raw, source)?, Self::exclusive_resources(&raw)))
    }
}

type Read =
    fn(ValueDeserializer<'_>, &ConfigReader<'_>) -> Result<(PartKind, ExclusiveResources), ConfigError>;

/// A kind as the reader of the file needs it.
pub(crate) struct PartKindEntry {
    pub(crate) name: &'static str,
    pub(crate) setting: Setting,
    pub(crate) shorthand_setting: Option<&'static str>,
    default_timeouts: [Option<Duration>; 2],
    read: Read,
}

macro_rules! kinds {
    ($dollar:tt $( $module:ident::$kind:ident, )+) => {
        $( pub use $module::$kind; )+

        /// How a part is started, stopped and asked.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum PartKind {
            $( #[doc = concat!("A part of the kind [`", stringify!($kind), "`].")] $kind($kind), )+
        }

        impl PartKind {
            /// Its setting in `[[workload]]`.
            #[must_use]
            pub fn name(&self) -> &'static str {
                match self { $( Self::$kind(_) => $kind::NAME, )+ }
            }

            /// Its kind, and which one it is, for people: `ocf heartbeat:nginx`.
            #[must_use]
            pub fn title(&self) -> String {
                format!("{} {}", self.name(), self.instance_name()).trim_end().to_owned()
            }

            /// Which one it is among others of its kind: `heartbeat:nginx`.
            #[must_use]
            pub fn instance_name(&self) -> String {
                match self { $( Self::$kind(part) => part.title(), )+ }
            }

            /// Whether it may move to another host without an end.
            #[must_use]
            pub fn can_migrate(&self) -> bool {
                match self { $( Self::$kind(part) => part.can_migrate(), )+ }
            }

            /// SAFE-1: whether a host without its storage still does harm with it.
            #[must_use]
            pub fn is_harmful_without_storage(&self) -> bool {
                match self { $( Self::$kind(part) => part.is_harmful_without_storage(), )+ }
            }

            /// Whether each host of the workload keeps a copy of its data.
            #[must_use]
            pub fn is_replicated(&self) -> bool {
                match self { $( Self::$kind(part) => part.is_replicated(), )+ }
            }

            /// How a person hands it over to the agent, if it can be seen without its own programs.
            #[must_use]
            pub fn hand_over_instructions(&self) -> Option<HandOverInstructions> {
                match self { $( Self::$kind(part) => part.hand_over_instructions(), )+ }
            }
        }

        pub(crate) const KINDS: &[PartKindEntry] = &[
            $( PartKindEntry {
                name: $kind::NAME,
                setting: Setting::new($kind::NAME, "table", "none", $kind::EXAMPLE).with_description($kind::DESCRIPTION),
                shorthand_setting: $kind::SHORTHAND_SETTING,
                default_timeouts: $kind::DEFAULT_TIMEOUTS,
                read: |table, source| {
                    $kind::read(table, source).map(|(part, starts)| (PartKind::$kind(part), starts))
                },
            }, )+
        ];

        /// Does the same with a part, whatever its kind: `with_part!(part.kind(), part => ...)`.
        #[macro_export]
        macro_rules! with_part {
            ($dollar of:expr, $dollar part:ident => $dollar then:expr) => {
                match $dollar of { $( $crate::PartKind::$kind($dollar part) => $dollar then, )+ }
            };
        }
    };
}

kinds! { $
    systemd::Systemd,
    libvirt::Libvirt,
    container::Podman,
    container::Docker,
    compose::Compose,
    ocf::Ocf,
    command::Command,
    address::Address,
    postgres::Postgres,
    drbd::Drbd,
    copy::CustomReplica,
}
