//! Sets up the namespaces of a sandbox, and supervises the confined program until it exits.
//!
//! The host may mount and unmount file systems in the meantime, so the supervisor also keeps new mounts
//! read-only and releases those that the host has removed.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{FileTypeExt, PermissionsExt, symlink};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::poll::{PollFd, PollFlags, poll};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl::{set_no_new_privs, set_pdeathsig};
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{Gid, Uid, setgid, setgroups, setuid};
use nix::{NixPath, libc};
use palisade_os::file;
use palisade_os::host::{self, MOUNTINFO_PATH, Mount};

use super::Sandbox;
use crate::with_path;

/// A tmpfs that disappears with the sandbox.
pub(super) const TEMPORARY_FOLDER: &str = "/dev/shm";
const HARMLESS_DEVICES: [&str; 5] = ["/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom"];
/// Root keeps `CHOWN`, `DAC_OVERRIDE`, `FOWNER`, `FSETID`, `KILL`, `SETGID`, `SETUID` and `NET_BIND_SERVICE`,
/// so that a check can start a service as the service's user. `DAC_READ_SEARCH` is dropped, because it would
/// allow opening any file of a file system through its one writable folder (open_by_handle_at(2)).
const KEPT_CAPABILITIES: [libc::c_ulong; 8] = [0, 1, 3, 4, 5, 6, 7, 10];
const CAP_SETPCAP: libc::c_ulong = 8;
/// PID 1 of the namespace. The shell survives the signals that are meant for the program. When it exits, the
/// kernel kills all other processes in the namespace.
const INIT_SCRIPT: &str = r#"trap : INT QUIT TERM; "$@"; exit $?"#;
/// How often the supervisor checks whether the program has exited.
const POLL_INTERVAL_MS: u8 = 10;
/// How many levels below /run are searched for sockets and named pipes.
const MAX_SEARCH_DEPTH: usize = 3;
// Flags of mount_setattr(2).
const MOUNT_ATTR_RDONLY: u64 = 0x1;
const MOUNT_ATTR_NODEV: u64 = 0x4;

/// Runs `argv` in the sandbox, and returns its exit status.
pub(super) fn run(sandbox: &Sandbox, argv: &[OsString]) -> Result<u8, String> {
    // A file that is opened before `unshare` keeps showing the host's mounts.
    let mut host_mountinfo = File::open(MOUNTINFO_PATH).map_err(with_path(Path::new(MOUNTINFO_PATH)))?;
    let mut known_mounts = read_mounts(&mut host_mountinfo)?;
    let ipc_paths = find_sockets_and_fifos()?;

    unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWIPC)
        .map_err(syscall_error("unshare"))?;
    // Slave rather than private propagation: a file system that the host unmounts must not stay mounted here
    // while another host takes it over.
    let flags = MsFlags::MS_REC | MsFlags::MS_SLAVE;
    mount(None::<&str>, "/", None::<&str>, flags, None::<&str>).map_err(syscall_error("mount"))?;
    set_up_mounts(sandbox, &ipc_paths)?;
    let loopback_status =
        Command::new("ip").args(["link", "set", "lo", "up"]).status().map_err(with_path(Path::new("ip")))?;
    if !loopback_status.success() {
        return Err(format!("`ip link set lo up` has failed ({loopback_status})"));
    }

    let signals: SigSet = [Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM].into_iter().collect();
    signals
        .thread_block()
        .and_then(|()| unshare(CloneFlags::CLONE_NEWPID))
        .map_err(syscall_error("unshare"))?;
    let mut program = spawn_confined(sandbox, argv).map_err(|error| format!("the first process: {error}"))?;
    loop {
        if let Some(status) = program.try_wait().map_err(|error| error.to_string())? {
            let code = status.code().or(status.signal().map(|signal| 128 + signal));
            return Ok(code.and_then(|code| code.try_into().ok()).unwrap_or(u8::MAX));
        }
        if poll(&mut [PollFd::new(host_mountinfo.as_fd(), PollFlags::POLLPRI)], POLL_INTERVAL_MS)
            .is_ok_and(|count| count > 0)
        {
            let current_mounts = read_mounts(&mut host_mountinfo)?;
            apply_host_mount_changes(&known_mounts, &current_mounts);
            known_mounts = current_mounts;
        }
    }
}

fn read_mounts(file: &mut File) -> Result<Vec<Mount>, String> {
    let mut text = Vec::new();
    file.rewind().and_then(|()| file.read_to_end(&mut text)).map_err(with_path(Path::new(MOUNTINFO_PATH)))?;
    Ok(host::parse_mounts(&text))
}

/// Reacts to a change of the host's mounts. Mounts propagated from the host arrive writable, so they are made
/// read-only. A mount that the host has removed stays here if the sandbox has another mount on top of it, so
/// it is detached.
fn apply_host_mount_changes(previous_mounts: &[Mount], current_mounts: &[Mount]) {
    // Errors are ignored, because both calls fail for a mount that is not visible in the sandbox.
    for removed in previous_mounts
        .iter()
        .filter(|old| !current_mounts.iter().any(|mount| mount.mount_point == old.mount_point))
    {
        let _ = umount2(&removed.mount_point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW);
    }
    for added in current_mounts.iter().filter(|mount| !previous_mounts.contains(mount)) {
        drop(set_mount_attributes(
            &added.mount_point,
            libc::AT_RECURSIVE,
            MOUNT_ATTR_RDONLY | MOUNT_ATTR_NODEV,
            0,
        ));
    }
}

/// Finds the host's sockets and named pipes. These have to be hidden, because a read-only mount does not
/// prevent writing to them.
fn find_sockets_and_fifos() -> Result<BTreeSet<PathBuf>, String> {
    let socket_table = file::read_text_or_empty(Path::new("/proc/net/unix"))?;
    let parse_path = |line: &str| Some(PathBuf::from(line.get(line.find(" /")? + 1..)?));
    let mut found: BTreeSet<PathBuf> = socket_table.lines().filter_map(parse_path).collect();
    // A path such as /proc/self/fd/5/socket is only valid in the process that bound the socket.
    found.retain(|path| !path.starts_with("/proc"));

    // The table lacks named pipes and the sockets of containers, so search /run as well.
    let mut folders = vec![(PathBuf::from("/run"), 0)];
    while let Some((folder, depth)) = folders.pop() {
        // Errors are ignored. Folders may vanish during the search, and a folder that root cannot list, such
        // as a user's FUSE mount, is not accessible from the sandbox either.
        for entry in file::entries(&folder).flatten() {
            match entry.file_type() {
                Ok(file_type) if file_type.is_dir() && depth < MAX_SEARCH_DEPTH => {
                    folders.push((entry.path(), depth + 1))
                }
                Ok(file_type) if file_type.is_socket() || file_type.is_fifo() => {
                    found.insert(entry.path());
                }
                Ok(_) | Err(_) => {}
            }
        }
    }
    Ok(found)
}

/// Hides `ipc_paths`, makes everything read-only, and then mounts what the sandbox is allowed to use.
fn set_up_mounts(sandbox: &Sandbox, ipc_paths: &BTreeSet<PathBuf>) -> Result<(), String> {
    let folders = std::iter::once((&sandbox.work_folder, &sandbox.work_folder))
        .chain(sandbox.bind_mounts.iter().map(|(source, target)| (source, target)));
    // Open all sources first, because mounting one folder may hide the source of another.
    let opened = folders.map(|(source, target)| Ok((File::open(source).map_err(with_path(source))?, target)));
    let opened = opened.collect::<Result<Vec<_>, String>>()?;

    let is_socket_or_fifo = |path: &&PathBuf| {
        path.metadata().is_ok_and(|file| file.file_type().is_socket() || file.file_type().is_fifo())
    };
    let work_folder = sandbox.work_folder.canonicalize().map_err(with_path(&sandbox.work_folder))?;
    for ipc_path in ipc_paths.iter().filter(is_socket_or_fifo).filter(|path| !path.starts_with(&work_folder))
    {
        // A failure does not matter if the socket's owner has removed it in the meantime.
        bind_mount(Path::new("/dev/null"), ipc_path)
            .or_else(|error| if is_socket_or_fifo(&ipc_path) { Err(error) } else { Ok(()) })?;
    }

    set_mount_attributes(Path::new("/"), libc::AT_RECURSIVE, MOUNT_ATTR_RDONLY | MOUNT_ATTR_NODEV, 0)?;
    let devices = HARMLESS_DEVICES.iter().map(Path::new).chain(sandbox.devices.iter().map(PathBuf::as_path));
    for device in devices.filter(|device| device.exists()) {
        bind_mount(device, device).and_then(|()| set_mount_attributes(device, 0, 0, MOUNT_ATTR_NODEV))?;
    }

    mount_tmpfs(Path::new(TEMPORARY_FOLDER), "mode=1777")?;
    for (folder, target) in &opened {
        make_mount_point(target)?;
        bind_mount(&proc_fd_path(folder), target)
            .and_then(|()| set_mount_attributes(target, 0, 0, MOUNT_ATTR_RDONLY))?;
    }
    Ok(())
}

/// Creates a mount point that the host lacks. If the nearest existing ancestor is read-only, it is covered by
/// a tmpfs that shows the same entries, and the mount point is created there.
fn make_mount_point(path: &Path) -> Result<(), String> {
    if fs::create_dir_all(path).is_ok() {
        return Ok(());
    }
    let ancestor = path.ancestors().find(|folder| folder.is_dir()).unwrap_or(path);
    if ancestor.parent().is_none() {
        return Err(format!("{} does not exist on this host. Create this directory", path.display()));
    }

    let original_folder = File::open(ancestor).map_err(with_path(ancestor))?;
    mount_tmpfs(ancestor, "mode=755")?;
    for entry in file::entries(proc_fd_path(&original_folder).as_ref()) {
        let entry = entry.map_err(|read_error| with_path(ancestor)(read_error.error))?;
        let mirror = ancestor.join(entry.file_name());
        let file_type = entry.file_type().map_err(with_path(ancestor))?;
        if file_type.is_symlink() {
            fs::read_link(entry.path())
                .and_then(|target| symlink(target, &mirror))
                .map_err(with_path(&mirror))?;
            continue;
        }
        if file_type.is_dir() { fs::create_dir(&mirror) } else { fs::write(&mirror, "") }
            .map_err(with_path(&mirror))?;
        bind_mount(&entry.path(), &mirror)?;
    }

    fs::create_dir_all(path).map_err(with_path(path))?;
    for folder in path.ancestors().take_while(|folder| *folder != ancestor) {
        fs::set_permissions(folder, fs::Permissions::from_mode(0o755)).map_err(with_path(folder))?;
    }
    Ok(())
}

fn spawn_confined(sandbox: &Sandbox, argv: &[OsString]) -> io::Result<Child> {
    let mut init = Command::new("/bin/sh");
    init.args(["-c", INIT_SCRIPT, "sh"]).args(argv).current_dir(&sandbox.work_folder);
    let user = sandbox.user;
    let extra_capability = if sandbox.may_drop_capabilities { Some(CAP_SETPCAP) } else { None };
    let confine = move || {
        // /proc is read-only, because root could otherwise change kernel settings through it.
        let flags = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        mount(Some("proc"), "/proc", Some("proc"), flags, None::<&str>)?;
        for capability in (0..64).filter(|capability| {
            !KEPT_CAPABILITIES.contains(capability) && extra_capability != Some(*capability)
        }) {
            // SAFETY: the call takes only numbers.
            match Errno::result(unsafe { libc::prctl(libc::PR_CAPBSET_DROP, capability, 0, 0, 0) }) {
                // `EINVAL` means that this kernel has no capability with that number.
                Ok(_) | Err(Errno::EINVAL) => {}
                Err(error) => return Err(error.into()),
            }
        }
        clear_inheritable_capabilities()?;
        if let Some((user, group)) = user {
            setgroups(&[])
                .and_then(|()| setgid(Gid::from_raw(group)))
                .and_then(|()| setuid(Uid::from_raw(user)))?;
        }
        SigSet::empty().thread_set_mask()?;
        Ok(set_no_new_privs().and_then(|()| set_pdeathsig(Signal::SIGKILL))?)
    };
    // SAFETY: this process has one thread, so its child may call anything between `fork` and `exec`.
    unsafe { init.pre_exec(confine) }.spawn()
}

/// Clears the inheritable capabilities. A program run by root gets them in addition to the bounding set, and
/// systemd makes a unit's capabilities inheritable.
fn clear_inheritable_capabilities() -> Result<(), Errno> {
    // See capget(2). The header selects version 3 and the calling thread. The data has the effective,
    // permitted and inheritable sets, once for each half of the capabilities.
    let mut header = [0x2008_0522_u32, 0];
    let mut sets = [[0_u32; 3]; 2];
    // SAFETY: both arrays have the layout and the size of the kernel's structs of version 3.
    Errno::result(unsafe { libc::syscall(libc::SYS_capget, header.as_mut_ptr(), sets.as_mut_ptr()) })?;
    let sets = sets.map(|[effective, permitted, _]| [effective, permitted, 0]);
    // SAFETY: as above.
    Errno::result(unsafe { libc::syscall(libc::SYS_capset, header.as_mut_ptr(), sets.as_ptr()) }).map(drop)
}

fn proc_fd_path(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// Makes a recursive bind mount. The new mounts inherit the flags of their sources.
fn bind_mount(source: &Path, target: &Path) -> Result<(), String> {
    mount(Some(source), target, None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>)
        .map_err(|error| with_path(target)(std::io::Error::from(error)))
}

fn mount_tmpfs(folder: &Path, options: &str) -> Result<(), String> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(Some("tmpfs"), folder, Some("tmpfs"), flags, Some(options))
        .map_err(|error| with_path(folder)(std::io::Error::from(error)))
}

fn set_mount_attributes(
    mount_point: &Path,
    at_flags: libc::c_int,
    set: u64,
    clear: u64,
) -> Result<(), String> {
    let attributes: [u64; 4] = [set, clear, 0, 0];
    let flags = at_flags | libc::AT_NO_AUTOMOUNT;
    let result = mount_point.with_nix_path(|path| {
        // SAFETY: the path ends with a zero byte, and `attributes` has the layout and the size of
        // `struct mount_attr`.
        Errno::result(unsafe {
            libc::syscall(
                libc::SYS_mount_setattr,
                libc::AT_FDCWD,
                path.as_ptr(),
                flags,
                attributes.as_ptr(),
                size_of_val(&attributes),
            )
        })
    });
    result.flatten().map(drop).map_err(|error| format!("mount_setattr of {}: {error}", mount_point.display()))
}

fn syscall_error(call: &str) -> impl Fn(Errno) -> String {
    move |error| format!("{call}: {error}")
}
