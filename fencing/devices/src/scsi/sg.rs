//! Sends commands to a SCSI disk with Linux's `SG_IO` ioctl (see `include/scsi/sg.h` in the kernel).

use std::fs::File;
use std::os::fd::AsRawFd as _;

use palisade_ladder::DeviceError;

use super::codec::{RESERVATION_CONFLICT, ScsiReply, ScsiRequest};
use super::io_path::{ScsiPath, kernel_timeout_ms};

/// The maximum length of sense data (SPC-4 section 4.5.1).
const MAX_SENSE_LEN: usize = 252;

/// An open SCSI block device, such as `/dev/sda`.
pub(super) struct ScsiDisk {
    name: String,
    file: File,
}

impl ScsiDisk {
    pub(super) fn new(name: String, file: File) -> Self {
        Self { name, file }
    }
}

/// The kernel's `struct sg_io_hdr`.
#[repr(C)]
struct SgIoHeader {
    interface_id: i32,
    dxfer_direction: i32,
    cmd_len: u8,
    mx_sb_len: u8,
    iovec_count: u16,
    dxfer_len: u32,
    dxferp: *mut u8,
    cmdp: *const u8,
    sbp: *mut u8,
    timeout: u32,
    flags: u32,
    pack_id: i32,
    usr_ptr: *mut u8,
    status: u8,
    masked_status: u8,
    msg_status: u8,
    sb_len_wr: u8,
    host_status: u16,
    driver_status: u16,
    resid: i32,
    duration: u32,
    info: u32,
}

mod ioctls {
    // `SG_IO` is a legacy request number, which does not encode a direction or a size.
    nix::ioctl_readwrite_bad!(sg_io, 0x2285, super::SgIoHeader);
}

const SG_DXFER_TO_DEV: i32 = -2;
const SG_DXFER_FROM_DEV: i32 = -3;
/// The driver status which only indicates that sense data is available. Kernels before 5.14 define it in
/// `include/scsi/scsi.h`.
const DRIVER_SENSE: u16 = 0x08;
/// The host status of a command that has reached the disk and was answered.
const DID_OK: u16 = 0x00;
/// The host status with which kernels before 6.0 report a reservation conflict (see
/// `drivers/scsi/scsi_error.c`).
const DID_NEXUS_FAILURE: u16 = 0x11;

impl ScsiPath for ScsiDisk {
    fn name(&self) -> &str {
        &self.name
    }

    fn execute(&mut self, request: &ScsiRequest) -> Result<ScsiReply, DeviceError> {
        let path_error =
            |reason: String| DeviceError::Unreachable { error: format!("{}: {reason}", self.name) };
        let mut cdb = request.cdb.clone();
        let sends_data = !request.data_out.is_empty();
        let mut data = if sends_data { request.data_out.clone() } else { vec![0; request.max_reply_len] };
        let mut sense = vec![0; MAX_SENSE_LEN];
        let mut header = SgIoHeader {
            interface_id: i32::from(b'S'),
            dxfer_direction: if sends_data { SG_DXFER_TO_DEV } else { SG_DXFER_FROM_DEV },
            cmd_len: u8::try_from(cdb.len()).unwrap_or_default(),
            mx_sb_len: u8::try_from(sense.len()).unwrap_or_default(),
            iovec_count: 0,
            dxfer_len: u32::try_from(data.len()).unwrap_or_default(),
            dxferp: data.as_mut_ptr(),
            cmdp: cdb.as_mut_ptr(),
            sbp: sense.as_mut_ptr(),
            timeout: kernel_timeout_ms(request.timeout),
            flags: 0,
            pack_id: 0,
            usr_ptr: core::ptr::null_mut(),
            status: 0,
            masked_status: 0,
            msg_status: 0,
            sb_len_wr: 0,
            host_status: 0,
            driver_status: 0,
            resid: 0,
            duration: 0,
            info: 0,
        };

        // SAFETY: `SgIoHeader` has the layout that the kernel expects. Each pointer is either null or refers
        // to a buffer of the stated length. The buffers outlive the call, which blocks until the command has
        // ended.
        unsafe { ioctls::sg_io(self.file.as_raw_fd(), &raw mut header) }
            .map_err(|errno| path_error(format!("SG_IO: {}", errno.desc())))?;

        let answered = header.host_status == DID_OK
            || (header.host_status == DID_NEXUS_FAILURE && header.status == RESERVATION_CONFLICT);
        if !answered || header.driver_status & !DRIVER_SENSE != 0 {
            return Err(path_error(format!(
                "the disk did not answer (host status {:02x}h, driver status {:02x}h)",
                header.host_status, header.driver_status
            )));
        }

        sense.truncate(usize::from(header.sb_len_wr));
        let untransferred_len = usize::try_from(header.resid).unwrap_or_default();
        data.truncate(data.len().saturating_sub(untransferred_len));
        if sends_data {
            data.clear();
        }
        Ok(ScsiReply { status: header.status, sense, data })
    }
}
