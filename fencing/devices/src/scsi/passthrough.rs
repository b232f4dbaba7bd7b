//! Sends commands to an NVMe namespace with Linux's passthrough ioctls (see
//! `include/uapi/linux/nvme_ioctl.h` in the kernel).
//!
//! With native multipath, the kernel chooses a working path for each command. The kernel does not retry a
//! failed passthrough command on another path, so that is left to the caller.

use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::path::Path;

use nix::errno::Errno;
use palisade_ladder::DeviceError;

use super::io_path::{NvmePath, kernel_timeout_ms};
use super::nvme::{NvmeQueue, NvmeReply, NvmeRequest};

/// An open NVMe block device, such as `/dev/nvme0n1`.
pub(super) struct NvmeNamespace {
    name: String,
    file: File,
    id: u32,
}

/// The kernel's `struct nvme_passthru_cmd`.
#[repr(C)]
struct PassthroughCommand {
    opcode: u8,
    flags: u8,
    rsvd1: u16,
    nsid: u32,
    cdw2: u32,
    cdw3: u32,
    metadata: u64,
    addr: u64,
    metadata_len: u32,
    data_len: u32,
    cdw10: u32,
    cdw11: u32,
    cdw12: u32,
    cdw13: u32,
    cdw14: u32,
    cdw15: u32,
    timeout_ms: u32,
    result: u32,
}

mod ioctls {
    nix::ioctl_none!(namespace_id, b'N', 0x40);
    nix::ioctl_readwrite!(admin_command, b'N', 0x41, super::PassthroughCommand);
    nix::ioctl_readwrite!(io_command, b'N', 0x43, super::PassthroughCommand);
}

impl NvmeNamespace {
    /// Wraps `file`, which was opened from the device node `node`, and queries its namespace id.
    pub(super) fn new(node: &Path, file: File) -> Result<Self, DeviceError> {
        let name = node.display().to_string();
        // SAFETY: the file descriptor is open, and this ioctl takes no argument.
        let id =
            unsafe { ioctls::namespace_id(file.as_raw_fd()) }.map_err(|errno| ioctl_error(&name, errno))?;
        let id = u32::try_from(id).map_err(|_| ioctl_error(&name, Errno::EINVAL))?;
        Ok(Self { name, file, id })
    }
}

impl NvmePath for NvmeNamespace {
    fn name(&self) -> &str {
        &self.name
    }

    fn execute(&mut self, request: &NvmeRequest) -> Result<NvmeReply, DeviceError> {
        let sends_data = !request.data_out.is_empty();
        let mut data = if sends_data { request.data_out.clone() } else { vec![0; request.reply_len] };
        let [cdw10, cdw11] = request.dwords;
        let mut command = PassthroughCommand {
            opcode: request.opcode,
            flags: 0,
            rsvd1: 0,
            nsid: if request.targets_namespace { self.id } else { 0 },
            cdw2: 0,
            cdw3: 0,
            metadata: 0,
            addr: data.as_mut_ptr() as u64,
            metadata_len: 0,
            data_len: u32::try_from(data.len()).unwrap_or_default(),
            cdw10,
            cdw11,
            cdw12: 0,
            cdw13: 0,
            cdw14: 0,
            cdw15: 0,
            timeout_ms: kernel_timeout_ms(request.timeout),
            result: 0,
        };
        let ioctl = match request.queue {
            NvmeQueue::Admin => ioctls::admin_command,
            NvmeQueue::Io => ioctls::io_command,
        };

        // SAFETY: `PassthroughCommand` has the layout that the kernel expects, and `addr` points to a buffer
        // of `data_len` bytes. The command and the buffer outlive the call, which blocks until the command
        // has ended.
        let status = unsafe { ioctl(self.file.as_raw_fd(), &raw mut command) }
            .map_err(|errno| ioctl_error(&self.name, errno))?;
        if sends_data {
            data.clear();
        }
        // A successful ioctl returns the Status Field of the command's completion.
        let status = u16::try_from(status).map_err(|_| ioctl_error(&self.name, Errno::EPROTO))?;
        Ok(NvmeReply { status, data })
    }
}

fn ioctl_error(name: &str, errno: Errno) -> DeviceError {
    if [Errno::EACCES, Errno::EPERM].contains(&errno) {
        let detail = format!(
            "{name}: NVMe commands need CAP_SYS_ADMIN. Add CAP_SYS_ADMIN to CapabilityBoundingSet= in the agent's unit"
        );
        return DeviceError::PrivilegeTooLow { detail };
    }

    let reason = if errno == Errno::EINTR {
        "the command was cancelled, because the controller is not responding or is being reset"
    } else if errno == Errno::EAGAIN {
        "no path to the disk works"
    } else {
        errno.desc()
    };
    DeviceError::Unreachable { error: format!("{name}: NVMe passthrough: {reason}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_privilege_is_distinguished_from_an_unreachable_disk() {
        let error_for = |errno| ioctl_error("/dev/nvme0n1", errno);
        for errno in [Errno::EACCES, Errno::EPERM] {
            let error = error_for(errno);
            assert!(
                matches!(&error, DeviceError::PrivilegeTooLow { detail } if detail.contains("CAP_SYS_ADMIN"))
            );
        }
        for errno in [Errno::EINTR, Errno::EAGAIN, Errno::ENODEV] {
            assert!(matches!(error_for(errno), DeviceError::Unreachable { .. }), "{errno}");
        }
    }

    /// The expected values are those of `struct nvme_passthru_cmd`.
    #[test]
    fn the_command_has_the_layout_that_the_kernel_expects() {
        assert_eq!(size_of::<PassthroughCommand>(), 72);
        assert_eq!(core::mem::offset_of!(PassthroughCommand, addr), 24);
        assert_eq!(core::mem::offset_of!(PassthroughCommand, cdw10), 40);
        assert_eq!(core::mem::offset_of!(PassthroughCommand, timeout_ms), 64);
    }
}
