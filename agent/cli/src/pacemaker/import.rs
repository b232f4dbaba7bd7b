//! Converts Pacemaker's XML configuration (the CIB) into a `cluster.toml`, and parses the state of
//! Pacemaker's resources.
//!
//! [`convert`] drives the import. `cib` and `constraints` parse the XML, `workloads` and `devices` translate
//! it, and `config_file` renders the result. Anything that cannot be translated is reported in a message, and
//! never dropped silently.

mod cib;
mod config_file;
mod constraints;
pub(crate) mod convert;
mod devices;
mod element;
mod for_init;
pub(crate) mod input;
mod messages;
mod parts;
mod resource_state;
mod resource_units;
mod rules;
mod settings;
mod toml_format;
mod topology;
mod unconverted;
mod valid_config;
mod values;
mod workloads;

pub(crate) use self::for_init::{BmcLogin, InitImport, import_for_init, virtual_ips};
pub(crate) use self::resource_state::{ActiveResource, parse_active_resources};
