//! The list of all fuzz targets. Each target takes arbitrary bytes and panics if the code under test violates
//! one of the properties in `README.md`.
//!
//! The `fuzz` binary runs a target under libFuzzer. The `corpus` test runs all targets on the committed
//! inputs.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::wildcard_enum_match_arm,
    reason = "a broken property ends the run"
)]

mod cluster_config;
mod engine_heartbeat;
mod heartbeat_wire;

use palisade_devices::fuzz as devices;

/// The name and entry point of a fuzz target. The name is also that of its directory in `corpus`.
pub type Target = (&'static str, fn(&[u8]));

/// All fuzz targets.
pub const TARGETS: &[Target] = &[
    ("agent_reply", devices::agent_reply),
    ("cluster_config", cluster_config::target),
    ("engine_heartbeat", engine_heartbeat::target),
    ("fence_certificate", palisade_journal::fuzz::fence_certificate),
    ("heartbeat_sealed", palisade_agent::fuzz::heartbeat_sealed),
    ("heartbeat_wire", heartbeat_wire::target),
    ("host_request", palisade_agent::fuzz::host_request),
    ("hypervisor_reply", devices::hypervisor_reply),
    ("ipmi_dialogue", devices::ipmi_dialogue),
    ("ipmi_reply", devices::ipmi_reply),
    ("lun_reply", devices::lun_reply),
    ("nft_reply", devices::nft_reply),
    ("redfish_reply", devices::redfish_reply),
    ("scsi_reply", devices::scsi_reply),
    ("nvme_reply", devices::nvme_reply),
    ("haproxy_reply", devices::haproxy_reply),
    ("switch_reply", devices::switch_reply),
    ("journal_file", palisade_agent::fuzz::journal_file),
    ("journal_line", palisade_journal::fuzz::journal_line),
    ("remote_order", palisade_agent::fuzz::remote_order),
    ("local_api", palisade_agent::fuzz::local_api),
    ("route_reply", devices::route_reply),
    ("ssh_words", devices::ssh_reply),
    ("state_file", palisade_agent::fuzz::state_file),
    ("witness_answer", palisade_agent::fuzz::witness_answer),
    ("witness_ask", palisade_witness::fuzz::fuzz_witness_request),
    ("witness_config", palisade_witness::fuzz::fuzz_witness_config),
];

/// Looks up a target by name.
#[must_use]
pub fn find_target(name: &str) -> Option<fn(&[u8])> {
    TARGETS.iter().find(|(known, _)| *known == name).map(|(_, target)| *target)
}
