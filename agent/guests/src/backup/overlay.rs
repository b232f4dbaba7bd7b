//! Recognises a disk that `palisade restore --live` has not finished filling.
//!
//! Such a disk is a qcow2 overlay whose backing file is an NBD server on the restoring host. The overlay's
//! header stores the path of that server's socket, which contains the name of the host. QEMU removes the
//! backing file from the header when the copy is complete. So the disk itself tells where its guest can run,
//! and no other record has to be kept consistent with it.

use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use palisade_libvirt::definition::GuestDefinition;
use palisade_os::destroy::unused_path;

use crate::image_staleness::backing_name;
use crate::requirements::GuestHost;
use crate::unique_token;

/// The folder for the sockets. QEMU's user must be able to reach it, and it must not be removed when
/// Palisade's agent stops.
pub const SOCKETS_FOLDER: &str = "/run/palisade-restore";
const URI_PREFIX: &str = "nbd+unix:///";
const SOCKET_PARAMETER: &str = "?socket=";
/// Appended to the name of a raw file to form the name of its overlay.
const RAW_OVERLAY_SUFFIX: &str = ".restoring.qcow2";

/// A disk of a guest that still reads from a backup.
pub(crate) struct DiskOnBackup<'a> {
    pub(crate) target: &'a str,
    socket: PathBuf,
}

/// Returns a unique path for the socket of a new live restore on this host.
///
/// # Errors
/// Fails if the kernel provides no random numbers.
pub fn new_socket_path(host: &str) -> Result<PathBuf, String> {
    Ok(Path::new(SOCKETS_FOLDER).join(format!("{}.{host}", unique_token()?)))
}

/// Returns an unused path next to a raw image, for the overlay on which the guest runs until it can move to
/// that image.
#[must_use]
pub fn overlay_beside(raw_file: &Path) -> PathBuf {
    let mut name = raw_file.as_os_str().to_owned();
    name.push(RAW_OVERLAY_SUFFIX);
    unused_path(Path::new(&name))
}

/// The reverse of [`overlay_beside`].
#[must_use]
pub fn raw_file_of(overlay: &Path) -> Option<PathBuf> {
    let (name, number) = overlay.file_name()?.to_str()?.rsplit_once(RAW_OVERLAY_SUFFIX)?;
    let is_overlay = number.bytes().all(|byte| byte == b'.' || byte.is_ascii_digit());
    if is_overlay { Some(overlay.with_file_name(name)) } else { None }
}

/// Returns the URI under which the server at `socket` offers the disk `target`.
#[must_use]
pub fn backing_uri(target: &str, socket: &Path) -> String {
    format!("{URI_PREFIX}{target}{SOCKET_PARAMETER}{}", socket.display())
}

/// Returns the socket of the live restore that a qcow2 image reads from, if any.
///
/// # Errors
/// Fails if the image cannot be read.
pub fn needed_socket(image: &Path) -> io::Result<Option<PathBuf>> {
    Ok(backing_name(image)?.as_deref().and_then(parse_socket_path))
}

/// Lists a guest's writable images and their backing files, according to both the definition and the image
/// headers.
#[must_use]
pub fn image_layers(guest: &GuestDefinition) -> Vec<PathBuf> {
    let mut layers = Vec::new();
    for (disk, image) in GuestHost::default().images(guest) {
        layers.extend(disk.backing_files.iter().cloned().chain(image.backing_chain()));
        layers.push(image.path);
    }
    layers
}

/// Whether a server is listening at this socket.
#[must_use]
pub fn is_served(socket: &Path) -> bool {
    UnixStream::connect(socket).is_ok()
}

fn parse_socket_path(uri: &str) -> Option<PathBuf> {
    let (_, socket) = uri.strip_prefix(URI_PREFIX)?.split_once(SOCKET_PARAMETER)?;
    let socket = Path::new(socket);
    if socket.parent() == Some(Path::new(SOCKETS_FOLDER)) { Some(socket.to_owned()) } else { None }
}

/// Finds the disks that still read from a backup. An unreadable image is left out, because it is reported as
/// an obstacle of its own.
pub(crate) fn disks_on_backup<'a>(host: &GuestHost, guest: &'a GuestDefinition) -> Vec<DiskOnBackup<'a>> {
    let mut disks = Vec::new();
    for (disk, image) in host.images(guest) {
        // A snapshot may have been taken on top of the overlay. A raw image is not parsed, because the guest
        // controls its first bytes.
        let lowest = image.lowest_layer();
        if lowest.is_qcow2
            && let Ok(Some(socket)) = needed_socket(&lowest.path)
        {
            disks.push(DiskOnBackup { target: &disk.target, socket });
        }
    }
    disks
}

/// Returns a message if a disk needs a backup that this host does not serve.
pub(crate) fn start_obstacle(host: &GuestHost, guest: &GuestDefinition) -> Option<String> {
    let disk = disks_on_backup(host, guest).into_iter().find(|disk| !is_served(&disk.socket))?;
    let (_, restoring_host) = disk.socket.file_name()?.to_str()?.split_once('.')?;
    Some(format!(
        "{restoring_host} is still copying its disks from a backup. Until that finishes, it can start only on that host, and only if the repository is reachable"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_an_overlay_leads_back_to_its_raw_file() {
        let raw = Path::new("/missing/erp.raw");
        assert_eq!(raw_file_of(&overlay_beside(raw)).as_deref(), Some(raw));
        assert_eq!(raw_file_of(Path::new("/missing/erp.raw.restoring.qcow2.2")).as_deref(), Some(raw));
        assert_eq!(raw_file_of(Path::new("/missing/erp.raw.restoring.qcow2.copy")), None);
    }

    #[test]
    fn only_a_socket_of_a_live_restore_is_recognised() {
        let socket = new_socket_path("a.example").unwrap();
        assert_eq!(parse_socket_path(&backing_uri("vda", &socket)), Some(socket));
        for other in ["base.qcow2", "nbd://nas/vda", "nbd+unix:///vda?socket=/run/nbd", "nbd+unix:///vda"] {
            assert_eq!(parse_socket_path(other), None, "{other}");
        }
    }
}
