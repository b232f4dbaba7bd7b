//! The parts of a workload, such as a service, a VM or a virtual IP. Parts start in order on one host, and
//! stop in reverse order.
//!
//! Each kind of part has a module that implements `PartDefinition`, and `raw` extracts the parts from the
//! file. To add a kind, write its module and its driver in `agent/daemon/src/workload`, and list it in
//! `kinds!` below.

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
    /// The kind of part, with its settings.
    pub kind: PartKind,
    /// How long a start may take. With `None`, the timeout of the systemd unit or resource agent applies.
    pub start_timeout: Option<Duration>,
    /// How long a graceful stop may take. With `None`, the timeout of the systemd unit or resource agent
    /// applies.
    pub stop_timeout: Option<Duration>,
    /// Whether `stop_timeout` is written in the file.
    pub(crate) has_explicit_stop_timeout: bool,
    /// The health check of this part.
    pub check: Option<Probe>,
    /// The only site at which this part exists.
    pub site: Option<String>,
}

/// Tells an administrator how to find and stop an instance of a part that was started without the agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HandOverInstructions {
    /// A human-readable description of the part.
    pub description: String,
    /// The command that shows whether the part runs.
    pub status_command: Vec<String>,
    /// A line that `status_command` prints if the part runs.
    pub running_output: String,
    /// A file that exists whenever the part runs. Set if `status_command` fails while its daemon is stopped.
    pub running_file: Option<String>,
    /// The shell command that stops the part permanently.
    pub stop_command: String,
}

/// Describes one kind of part: how its table is validated, and which properties it has.
pub(crate) trait PartDefinition: Sized {
    /// The kind's key in `[[workload]]`.
    const NAME: &'static str;
    /// The setting whose value can be written in place of the whole table, as in `systemd = "db.service"`.
    const SHORTHAND_SETTING: Option<&'static str> = None;
    /// An example of the table, in TOML.
    const EXAMPLE: &'static str;
    /// A description for the reference of the settings.
    const DESCRIPTION: &'static str;
    /// The default start and stop timeouts. With `None`, the part's own timeout applies.
    const DEFAULT_TIMEOUTS: [Option<Duration>; 2] = [Some(Duration::secs(30)), Some(Duration::secs(60))];

    /// The table before validation.
    type Raw: DeserializeOwned;

    fn from_raw(raw: &Self::Raw, reader: &ConfigReader<'_>) -> Result<Self, ConfigError>;

    /// SAFE-1: returns the resources that this part must not share with another workload.
    fn exclusive_resources(raw: &Self::Raw) -> ExclusiveResources;

    /// The name that distinguishes this part from others of its kind in messages. Empty if it has none.
    fn title(&self) -> String {
        String::new()
    }

    /// Whether the part can migrate live to another host.
    fn can_migrate(&self) -> bool {
        false
    }

    /// SAFE-1: whether the part can still do harm on a host that has lost its storage, as a virtual IP can.
    fn is_harmful_without_storage(&self) -> bool {
        false
    }

    /// Whether each host of the workload keeps a replica of the part's data.
    fn is_replicated(&self) -> bool {
        false
    }

    /// Returns how to find and stop an instance that was started without the agent, or `None` if only the
    /// part's own programs can tell whether it runs.
    fn hand_over_instructions(&self) -> Option<HandOverInstructions> {
        None
    }

    fn read(
        table: ValueDeserializer<'_>,
        reader: &ConfigReader<'_>,
    ) -> Result<(Self, ExclusiveResources), ConfigError> {
        let raw = Self::Raw::deserialize(table).map_err(|error| reader.toml_error(&error))?;
        Ok((Self::from_raw(&raw, reader)?, Self::exclusive_resources(&raw)))
    }
}

type ReadPartFn =
    fn(ValueDeserializer<'_>, &ConfigReader<'_>) -> Result<(PartKind, ExclusiveResources), ConfigError>;

/// An entry of [`KINDS`]: the name, defaults and parser of one kind of part.
pub(crate) struct PartKindEntry {
    pub(crate) name: &'static str,
    pub(crate) setting: Setting,
    pub(crate) shorthand_setting: Option<&'static str>,
    default_timeouts: [Option<Duration>; 2],
    read: ReadPartFn,
}

// The first argument is a `$` token, which the nested macro needs for its own variables.
macro_rules! kinds {
    ($dollar:tt $( $module:ident::$kind:ident, )+) => {
        $( pub use $module::$kind; )+

        /// The kind of a part, with its settings.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum PartKind {
            $( #[doc = concat!("A part of the kind [`", stringify!($kind), "`].")] $kind($kind), )+
        }

        impl PartKind {
            /// The kind's key in `[[workload]]`.
            #[must_use]
            pub fn name(&self) -> &'static str {
                match self { $( Self::$kind(_) => $kind::NAME, )+ }
            }

            /// The kind and the instance name, for messages: `ocf heartbeat:nginx`.
            #[must_use]
            pub fn title(&self) -> String {
                format!("{} {}", self.name(), self.instance_name()).trim_end().to_owned()
            }

            /// The name that distinguishes this part from others of its kind: `heartbeat:nginx`.
            #[must_use]
            pub fn instance_name(&self) -> String {
                match self { $( Self::$kind(part) => part.title(), )+ }
            }

            /// Whether the part can migrate live to another host.
            #[must_use]
            pub fn can_migrate(&self) -> bool {
                match self { $( Self::$kind(part) => part.can_migrate(), )+ }
            }

            /// SAFE-1: whether the part can still do harm on a host that has lost its storage, as a virtual
            /// IP can.
            #[must_use]
            pub fn is_harmful_without_storage(&self) -> bool {
                match self { $( Self::$kind(part) => part.is_harmful_without_storage(), )+ }
            }

            /// Whether each host of the workload keeps a replica of the part's data.
            #[must_use]
            pub fn is_replicated(&self) -> bool {
                match self { $( Self::$kind(part) => part.is_replicated(), )+ }
            }

            /// Returns how to find and stop an instance that was started without the agent, or `None` if only
            /// the part's own programs can tell whether it runs.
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
                read: |table, reader| {
                    $kind::read(table, reader).map(|(part, resources)| (PartKind::$kind(part), resources))
                },
            }, )+
        ];

        /// Evaluates an expression with the settings of a part, whatever its kind:
        /// `with_part!(&part.kind, settings => ...)`.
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
