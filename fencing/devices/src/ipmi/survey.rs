//! What a BMC says about itself over IPMI. None of these answers has an address, a GUID or a serial number.

use ipmi_rs_core::connection::{Message, NetFn};
use serde::{Deserialize, Serialize};
use tokio::time::{self, Instant};

use super::driver::{IpmiDriver, parse_power_status};
use super::message::GetChassisStatus;
use crate::survey::{self, BmcDescription, BmcSurveyor};

/// Each answer begins with its completion code. It is empty if there was none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpmiAnswers {
    /// Get Device ID (section 20.1).
    device_id: Vec<u8>,
    /// Get Chassis Status (section 28.2).
    chassis_status: Vec<u8>,
}

impl BmcSurveyor for IpmiDriver {
    async fn collect_answers(&mut self, deadline: Instant) -> survey::SurveyAnswers {
        let mut ask = async |question: fn() -> Message| {
            let answer =
                time::timeout_at(deadline, self.query(|_| question())).await.ok().and_then(Result::ok);
            answer.map(|answer| [vec![answer.completion], answer.data].concat()).unwrap_or_default()
        };
        let chassis_status = ask(|| GetChassisStatus.into()).await;
        survey::SurveyAnswers::Ipmi(IpmiAnswers {
            device_id: ask(|| Message::new_request(NetFn::App, 0x01, Vec::new())).await,
            chassis_status,
        })
    }
}

impl IpmiAnswers {
    pub(crate) fn describe_bmc(&self) -> BmcDescription {
        let reads = self
            .chassis_status
            .split_first()
            .and_then(|(completion, data)| parse_power_status(*completion, data)?.ok());
        let mut findings = BmcDescription { power_reading: reads, ..BmcDescription::default() };
        if let [0, _, _, major, minor, version, _, maker_0, maker_1, maker_2, product_0, product_1, ..] =
            *self.device_id
        {
            findings.maker = u32::from_le_bytes([maker_0, maker_1, maker_2 & 0x0f, 0]).to_string();
            findings.product = format!("product {:#06x}", u16::from_le_bytes([product_0, product_1]));
            // The minor number and the version are decimal digits in four bits each.
            findings.firmware = format!("{}.{minor:02x}", major & 0x7f);
            findings.protocol = format!("IPMI {}.{}", version & 0x0f, version >> 4);
        }
        // Bits 6 and 5 are the power restore policy.
        if matches!(*self.chassis_status, [0, state, ..] if state & 0x60 == 0) {
            findings.notes.push("after a power failure, the host stays off. To change that, run `ipmitool chassis policy always-on` on it".to_owned());
        }
        findings
    }
}
