//! Emulates an iSCSI storage array with real persistent reservations. A guest serves RAM disks through LIO,
//! the Linux kernel's SCSI target.
//!
//! A [`Rack`] is the isolated environment of one test's virtual machines (*guests*), with its own network
//! namespace.

use super::{GuestHardware, QemuGuest, Rack};
use crate::lab::error::{Context, LabError, Result};

/// The port on which the target listens inside the guest.
const ISCSI_PORT: u16 = 3260;
/// The target's name.
const IQN: &str = "iqn.2026-11.lab:array";
/// The number of leading digits of the serial number that LIO puts into the WWID.
const SERIAL_DIGITS: usize = 25;

/// A logical unit, known by its unit serial number.
#[derive(Clone, Copy, Debug)]
pub struct Lun {
    /// The serial number: 25 to 32 hexadecimal digits, of which the first 25 appear in the WWID.
    pub serial: &'static str,
}

impl Lun {
    /// Returns the WWID as sysfs shows it (VPD page 0x83, NAA 6, LIO's company id 001405).
    #[must_use]
    pub fn wwid(&self) -> String {
        format!("naa.6001405{}", self.serial.chars().take(SERIAL_DIGITS).collect::<String>())
    }
}

/// A running array.
#[derive(Debug)]
pub struct LioArray {
    guest: QemuGuest,
    port: u16,
}

impl LioArray {
    /// Starts an array with these logical units of 16 MiB each, numbered from 0. Every initiator may log in, write and reserve.
    ///
    /// # Errors
    /// The guest does not come up, or its kernel refuses the disks.
    pub fn start(rack: &Rack, name: &str, luns: &[Lun]) -> Result<Self> {
        Self::start_with(rack, name, luns, GuestHardware::default())
    }

    /// Like [`LioArray::start`], with additional hardware or files.
    ///
    /// # Errors
    /// The guest does not come up, or its kernel refuses the disks.
    pub fn start_with(rack: &Rack, name: &str, luns: &[Lun], mut hardware: GuestHardware) -> Result<Self> {
        for lun in luns {
            let digits = lun.serial.len();
            let is_hexadecimal = lun.serial.chars().all(|digit| matches!(digit, '0'..='9' | 'a'..='f'));
            if !(SERIAL_DIGITS..=32).contains(&digits) || !is_hexadecimal {
                let message = format!("serial {}: want 25 to 32 lower-case hexadecimal digits", lun.serial);
                return Err(LabError::new(message));
            }
        }
        hardware.forwarded_port = Some(ISCSI_PORT);
        let mut guest = QemuGuest::start(rack, name, hardware)?;
        guest.run("modprobe virtio_pci && modprobe virtio_net && ip link set eth0 up && ip addr add 10.0.2.15/24 dev eth0")?;
        guest.run(&format!("modprobe brd rd_nr={} rd_size=16384", luns.len()))?;
        let disks: Vec<String> =
            luns.iter().enumerate().map(|(number, lun)| format!("/dev/ram{number}={}", lun.serial)).collect();
        guest.run(&format!("sh /lib/guest/lio {IQN} {}", disks.join(" ")))?;
        let port = guest.forwarded_port().context("the array's port")?;
        Ok(Self { guest, port })
    }

    /// The address at which initiators in the rack log in: `127.0.0.1:PORT`.
    #[must_use]
    pub fn portal(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// The target's name.
    #[must_use]
    pub fn iqn(&self) -> &'static str {
        IQN
    }

    /// Returns the URL of a logical unit for libiscsi's tools.
    #[must_use]
    pub fn url(&self, lun: usize) -> String {
        format!("iscsi://{}/{IQN}/{lun}", self.portal())
    }

    /// Returns the array's own listing of a logical unit's registrations and reservation.
    ///
    /// # Errors
    /// The guest does not answer.
    pub fn reservations(&mut self, lun: usize) -> Result<String> {
        let folder = format!("/sys/kernel/config/target/core/iblock_{lun}/disk/pr");
        self.guest
            .run(&format!("cd {folder} && cat res_holder res_type res_pr_registered_i_pts res_pr_generation"))
    }

    /// The guest that runs the target.
    pub fn guest(&mut self) -> &mut QemuGuest {
        &mut self.guest
    }
}
