//! Collects and interprets the IPMI responses that describe a BMC, for `palisade check hardware`. The
//! responses contain no address, GUID or serial number, so users can share them.

use ipmi_rs_core::connection::{Message, NetFn};
use serde::{Deserialize, Serialize};
use tokio::time::{self, Instant};

use super::driver::{IpmiDriver, parse_power_status};
use super::message::GetChassisStatus;
use crate::survey::{self, BmcDescription, BmcSurveyor};

/// The command number of Get Device ID (IPMI 2.0 section 20.1).
const GET_DEVICE_ID: u8 = 0x01;
/// The bits of the chassis status that hold the power restore policy. Zero means "stay off".
const POWER_RESTORE_POLICY_MASK: u8 = 0x60;

/// The raw responses of a BMC. Each response begins with its completion code, and is empty if the BMC did not
/// respond.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpmiAnswers {
    /// The response to Get Device ID (section 20.1).
    device_id: Vec<u8>,
    /// The response to Get Chassis Status (section 28.2).
    chassis_status: Vec<u8>,
}

impl BmcSurveyor for IpmiDriver {
    async fn collect_answers(&mut self, deadline: Instant) -> survey::SurveyAnswers {
        let mut fetch = async |build_request: fn() -> Message| match time::timeout_at(
            deadline,
            self.query(|_| build_request()),
        )
        .await
        {
            Ok(Ok(response)) => [vec![response.completion], response.data].concat(),
            Ok(Err(_)) | Err(_) => Vec::new(),
        };
        let chassis_status = fetch(|| GetChassisStatus.into()).await;
        let device_id = fetch(|| Message::new_request(NetFn::App, GET_DEVICE_ID, Vec::new())).await;
        survey::SurveyAnswers::Ipmi(IpmiAnswers { device_id, chassis_status })
    }
}

impl IpmiAnswers {
    pub(crate) fn describe_bmc(&self) -> BmcDescription {
        let power_reading = self
            .chassis_status
            .split_first()
            .and_then(|(completion, data)| parse_power_status(*completion, data)?.ok());
        let mut description = BmcDescription { power_reading, ..BmcDescription::default() };
        if let [0, _, _, major, minor, version, _, maker_0, maker_1, maker_2, product_0, product_1, ..] =
            *self.device_id
        {
            description.maker = u32::from_le_bytes([maker_0, maker_1, maker_2 & 0x0f, 0]).to_string();
            description.product = format!("product {:#06x}", u16::from_le_bytes([product_0, product_1]));
            // The minor revision and the IPMI version are binary-coded decimal.
            description.firmware = format!("{}.{minor:02x}", major & 0x7f);
            description.protocol = format!("IPMI {}.{}", version & 0x0f, version >> 4);
        }
        if matches!(*self.chassis_status, [0, state, ..] if state & POWER_RESTORE_POLICY_MASK == 0) {
            description.notes.push("after a power failure, the host stays off. To change that, run `ipmitool chassis policy always-on` on it".to_owned());
        }
        description
    }
}
