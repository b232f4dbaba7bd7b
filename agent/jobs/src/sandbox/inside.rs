//! The process that makes the namespaces of a sandbox, and stays beside the program until that ends.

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

/// A folder in memory that ends with the sandbox.
pub(super) const TEMPORARY_FOLDER: &str = "/dev/shm";
const HARMLESS_DEVICES: [&str; 5] = ["/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom"];
/// Root keeps `CHOWN`, `DAC_OVERRIDE`, `FOWNER`, `FSETID`, `KILL`, `SETGID`, `SETUID` and `NET_BIND_SERVICE`, so that a check can start a service
/// as its user. Not `DAC_READ_SEARCH`, which opens any file of a file system through its one writable folder (open_by_handle_at(2)).
const CAPABILITIES: [libc::c_ulong; 8] = [0, 1, 3, 4, 5, 6, 7, 10];
const SETPCAP: libc::c_ulong = 8;
/// The first process of the namespace. It outlives the signals that are meant for the program, and its end ends all other processes.
const FIRST_PROCESS: &str = r#"trap : INT QUIT TERM; "$@"; exit $?"#;
/// How often the end of the program is looked for.
const POLL_MS: u8 = 10;
/// Sockets and pipes are looked for so deep below /run.
const DEPTH_MAX: usize = 3;
/// mount_setattr(2)
const READ_ONLY: u64 = 0x1;
const NO_DEVICES: u64 = 0x4;

/// Returns the exit status of the program.
pub(super) fn run(sandbox: &Sandbox, words: &[OsString]) -> Result<u8, String> {
    // An open file goes on showing the mounts of the host.
    let mut of_host = File::open(MOUNTINFO_PATH).map_err(with_path(Path::new(MOUNTINFO_PATH)))?;
    let (mut known, channels) = (read_mounts(&mut of_host)?, channels()?);
    unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWIPC)
        .map_err(failed("unshare"))?;
    // Not private: a file system that the host unmounts must not stay mounted here, while another host takes it over.
    let flags = MsFlags::MS_REC | MsFlags::MS_SLAVE;
    mount(None::<&str>, "/", None::<&str>, flags, None::<&str>).map_err(failed("mount"))?;
    arrange(sandbox, &channels)?;
    let up =
        Command::new("ip").args(["link", "set", "lo", "up"]).status().map_err(with_path(Path::new("ip")))?;
    if !up.success() {
        return Err(format!("`ip link set lo up` has failed ({up})"));
    }

    let signals: SigSet = [Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM].into_iter().collect();
    signals.thread_block().and_then(|()| unshare(CloneFlags::CLONE_NEWPID)).map_err(failed("unshare"))?;
    let mut program = start(sandbox, words).map_err(|error| format!("the first process: {error}"))?;
    loop {
        if let Some(status) = program.try_wait().map_err(|error| error.to_string())? {
            let code = status.code().or(status.signal().map(|signal| 128 + signal));
            return Ok(code.and_then(|code| code.try_into().ok()).unwrap_or(u8::MAX));
        }
        if poll(&mut [PollFd::new(of_host.as_fd(), PollFlags::POLLPRI)], POLL_MS).is_ok_and(|count| count > 0)
        {
            let now = read_mounts(&mut of_host)?;
            follow(&known, &now);
            known = now;
        }
    }
}

fn read_mounts(file: &mut File) -> Result<Vec<Mount>, String> {
    let mut text = Vec::new();
    file.rewind().and_then(|()| file.read_to_end(&mut text)).map_err(with_path(Path::new(MOUNTINFO_PATH)))?;
    Ok(host::parse_mounts(&text))
}

/// A new mount of the host arrives writable. One that the host has removed stays if the sandbox has a mount on it.
fn follow(before: &[Mount], now: &[Mount]) {
    // Both fail if the sandbox does not see the mount.
    for gone in before.iter().filter(|old| !now.iter().any(|mount| mount.mount_point == old.mount_point)) {
        let _ = umount2(&gone.mount_point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW);
    }
    for new in now.iter().filter(|mount| !before.contains(mount)) {
        drop(change(&new.mount_point, libc::AT_RECURSIVE, READ_ONLY | NO_DEVICES, 0));
    }
}

/// The sockets and named pipes of the host. A read-only mount does not keep a program from writing to them.
fn channels() -> Result<BTreeSet<PathBuf>, String> {
    let listed = file::read_text_or_empty(Path::new("/proc/net/unix"))?;
    let path = |line: &str| Some(PathBuf::from(line.get(line.find(" /")? + 1..)?));
    let mut found: BTreeSet<PathBuf> = listed.lines().filter_map(path).collect();
    // A path such as /proc/self/fd/5/socket meant something else to the process that has bound it.
    found.retain(|path| !path.starts_with("/proc"));
    // That list lacks pipes, and the sockets of containers.
    let mut folders = vec![(PathBuf::from("/run"), 0)];
    while let Some((folder, depth)) = folders.pop() {
        // Folders come and go here. What root cannot list, such as the FUSE mount of a user, the sandbox cannot list either.
        for entry in file::entries(&folder).flatten() {
            match entry.file_type() {
                Ok(kind) if kind.is_dir() && depth < DEPTH_MAX => folders.push((entry.path(), depth + 1)),
                Ok(kind) if kind.is_socket() || kind.is_fifo() => drop(found.insert(entry.path())),
                Ok(_) | Err(_) => {}
            }
        }
    }
    Ok(found)
}

fn arrange(sandbox: &Sandbox, channels: &BTreeSet<PathBuf>) -> Result<(), String> {
    let folders = std::iter::once((&sandbox.work_folder, &sandbox.work_folder))
        .chain(sandbox.bind_mounts.iter().map(|(from, to)| (from, to)));
    // Opened first, because one of them may hide another one.
    let opened = folders.map(|(from, to)| Ok((File::open(from).map_err(with_path(from))?, to)));
    let opened = opened.collect::<Result<Vec<_>, String>>()?;
    let is_channel = |path: &&PathBuf| {
        path.metadata().is_ok_and(|file| file.file_type().is_socket() || file.file_type().is_fifo())
    };
    let own = sandbox.work_folder.canonicalize().map_err(with_path(&sandbox.work_folder))?;
    for channel in channels.iter().filter(is_channel).filter(|path| !path.starts_with(&own)) {
        // Its program may have ended meanwhile.
        bind(Path::new("/dev/null"), channel)
            .or_else(|why| if is_channel(&channel) { Err(why) } else { Ok(()) })?;
    }
    change(Path::new("/"), libc::AT_RECURSIVE, READ_ONLY | NO_DEVICES, 0)?;
    let devices = HARMLESS_DEVICES.iter().map(Path::new).chain(sandbox.devices.iter().map(PathBuf::as_path));
    for device in devices.filter(|device| device.exists()) {
        bind(device, device).and_then(|()| change(device, 0, 0, NO_DEVICES))?;
    }
    in_memory(Path::new(TEMPORARY_FOLDER), "mode=1777")?;
    for (folder, to) in &opened {
        make_mount_point(to)?;
        bind(&by_descriptor(folder), to).and_then(|()| change(to, 0, 0, READ_ONLY))?;
    }
    Ok(())
}

/// Makes a folder that the host lacks. The last folder on the way is replaced by one in memory, which shows the same entries.
fn make_mount_point(path: &Path) -> Result<(), String> {
    if fs::create_dir_all(path).is_ok() {
        return Ok(());
    }
    let last = path.ancestors().find(|folder| folder.is_dir()).unwrap_or(path);
    if last.parent().is_none() {
        return Err(format!("{} does not exist on this host. Create this directory", path.display()));
    }
    let real = File::open(last).map_err(with_path(last))?;
    in_memory(last, "mode=755")?;
    for entry in file::entries(by_descriptor(&real).as_ref()) {
        let entry = entry.map_err(|failed| with_path(last)(failed.error))?;
        let (shown, kind) = (last.join(entry.file_name()), entry.file_type().map_err(with_path(last))?);
        if kind.is_symlink() {
            fs::read_link(entry.path())
                .and_then(|target| symlink(target, &shown))
                .map_err(with_path(&shown))?;
            continue;
        }
        if kind.is_dir() { fs::create_dir(&shown) } else { fs::write(&shown, "") }
            .map_err(with_path(&shown))?;
        bind(&entry.path(), &shown)?;
    }
    fs::create_dir_all(path).map_err(with_path(path))?;
    let mut made = path.ancestors().take_while(|folder| *folder != last);
    made.try_for_each(|folder| {
        fs::set_permissions(folder, fs::Permissions::from_mode(0o755)).map_err(with_path(folder))
    })
}

fn start(sandbox: &Sandbox, words: &[OsString]) -> io::Result<Child> {
    let mut first = Command::new("/bin/sh");
    first.args(["-c", FIRST_PROCESS, "sh"]).args(words).current_dir(&sandbox.work_folder);
    let (user, extra) = (sandbox.user, sandbox.may_drop_capabilities.then_some(SETPCAP));
    let confine = move || {
        // Read-only, because root could change the kernel's settings there.
        let flags = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        mount(Some("proc"), "/proc", Some("proc"), flags, None::<&str>)?;
        for capability in
            (0..64).filter(|capability| !CAPABILITIES.contains(capability) && extra != Some(*capability))
        {
            // SAFETY: the call takes only numbers.
            match Errno::result(unsafe { libc::prctl(libc::PR_CAPBSET_DROP, capability, 0, 0, 0) }) {
                // The kernel does not know so many.
                Ok(_) | Err(Errno::EINVAL) => {}
                Err(error) => return Err(error.into()),
            }
        }
        inherit_no_capability()?;
        if let Some((user, group)) = user {
            setgroups(&[])
                .and_then(|()| setgid(Gid::from_raw(group)))
                .and_then(|()| setuid(Uid::from_raw(user)))?;
        }
        SigSet::empty().thread_set_mask()?;
        Ok(set_no_new_privs().and_then(|()| set_pdeathsig(Signal::SIGKILL))?)
    };
    // SAFETY: this process has one thread, so its child may call anything between `fork` and `exec`.
    unsafe { first.pre_exec(confine) }.spawn()
}

/// A program of root gets the inheritable capabilities beside those of the bounding set, and systemd makes those of a unit inheritable.
fn inherit_no_capability() -> Result<(), Errno> {
    // capget(2): version 3 and this thread; then the effective, permitted and inheritable set, for each half of the capabilities.
    let (mut header, mut sets) = ([0x2008_0522_u32, 0], [[0_u32; 3]; 2]);
    // SAFETY: both arrays have the layout and the size of the kernel's structs of version 3.
    Errno::result(unsafe { libc::syscall(libc::SYS_capget, header.as_mut_ptr(), sets.as_mut_ptr()) })?;
    let sets = sets.map(|[effective, permitted, _]| [effective, permitted, 0]);
    // SAFETY: as above.
    Errno::result(unsafe { libc::syscall(libc::SYS_capset, header.as_mut_ptr(), sets.as_ptr()) }).map(drop)
}

fn by_descriptor(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// The new mounts have the flags of those that they show.
fn bind(from: &Path, to: &Path) -> Result<(), String> {
    mount(Some(from), to, None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>)
        .map_err(|error| with_path(to)(std::io::Error::from(error)))
}

fn in_memory(folder: &Path, options: &str) -> Result<(), String> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(Some("tmpfs"), folder, Some("tmpfs"), flags, Some(options))
        .map_err(|error| with_path(folder)(std::io::Error::from(error)))
}

/// Sets and clears flags of a mount.
fn change(point: &Path, scope: libc::c_int, set: u64, clear: u64) -> Result<(), String> {
    let attributes: [u64; 4] = [set, clear, 0, 0];
    let flags = scope | libc::AT_NO_AUTOMOUNT;
    let called = point.with_nix_path(|path| {
        // SAFETY: the path ends with a zero byte, and `attributes` has the layout and the size of `struct mount_attr`.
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
    called.flatten().map(drop).map_err(|error| format!("mount_setattr of {}: {error}", point.display()))
}

fn failed(call: &str) -> impl Fn(Errno) -> String {
    move |error| format!("{call}: {error}")
}
