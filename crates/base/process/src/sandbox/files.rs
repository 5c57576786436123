//! The Landlock ruleset: which files a process can still use, and on newer kernels which sockets and processes.

use std::env;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use landlock::{
    ABI, Access, AccessFs, AccessNet, BitFlags, Ruleset, RulesetAttr, RulesetCreatedAttr, RulesetError, Scope,
    make_bitflags, path_beneath_rules,
};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags};

use super::{Needs, Network};

/// Builds the Landlock ruleset for a process with these needs. Warns and returns `None` if the kernel lacks Landlock.
pub fn ruleset(needs: &Needs) -> Result<Option<OwnedFd>, RulesetError> {
    let mut handled = AccessFs::from_all(TESTED);
    if needs.network == Network::Connecting && !needs.reads_only_listed {
        handled &= !READ;
    }
    let mut ruleset = Ruleset::default().handle_access(handled)?;
    if needs.network != Network::Connecting {
        ruleset = ruleset.handle_access(AccessNet::from_all(TESTED))?;
    }
    if needs.network != Network::Listening {
        ruleset = ruleset.scope(Scope::Signal)?;
    }
    let is_notified_abstractly = env::var_os("NOTIFY_SOCKET").is_some_and(|place| place.as_bytes().starts_with(b"@"));
    // Commands take their turns at a volume by abstract sockets.
    if !is_notified_abstractly && !needs.looks_after_others {
        ruleset = ruleset.scope(Scope::AbstractUnixSocket)?;
    }
    let writes = needs.writes.iter().cloned().chain(needs.writes_later.as_deref().map(existing));
    let writes = writes.chain(needs.writes_mounted.as_deref().map(above_mount));
    let reads = needs.reads.iter().cloned().chain([PathBuf::from("/proc")]);
    let reads = reads.chain(needs.reads_only_listed.then(files_of_system).into_iter().flatten());
    let ruleset = ruleset
        .create()?
        .add_rules(path_beneath_rules(writes, WRITE & handled))?
        .add_rules(path_beneath_rules(reads.filter(|_| handled.contains(READ)), READ))?
        .add_rules(path_beneath_rules(&needs.sockets, SOCKETS & handled))?;
    let ruleset = Option::<OwnedFd>::from(ruleset);
    if ruleset.is_none() {
        log::warn!(
            "this kernel has no Landlock (it needs Linux 5.13 and lsm=landlock): this process can use all files"
        );
    }
    Ok(ruleset)
}

/// What the C library may read for a connection, without sealblk's own folder in /etc.
fn files_of_system() -> Vec<PathBuf> {
    let in_etc = ["hosts", "host.conf", "resolv.conf", "nsswitch.conf", "gai.conf", "ld.so.cache", "localtime", "ssl"];
    let others = ["/usr", "/lib", "/lib64", "/sys", "/dev/urandom", "/run/systemd/resolve"];
    in_etc.iter().map(|name| Path::new("/etc").join(name)).chain(others.map(PathBuf::from)).collect()
}

/// Returns `path` if it exists, or else its nearest existing ancestor.
fn existing(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    path.ancestors().find(|path| path.exists()).unwrap_or(&path).to_owned()
}

/// Returns `path`, or its parent if `path` is a mount point: only a rule for the parent also covers the next file
/// system that is mounted there.
fn above_mount(path: &Path) -> PathBuf {
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let found = rustix::fs::statx(CWD, &path, AtFlags::empty(), StatxFlags::empty());
    let is_mounted = found.is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT));
    let Some(above) = path.parent().filter(|_| is_mounted) else { return path };
    if above.parent().is_none() {
        log::warn!("this process can change all files, as {} is mounted directly below /", path.display());
    }
    above.to_owned()
}

const READ: BitFlags<AccessFs> = make_bitflags!(AccessFs::{ReadFile | ReadDir});
/// The rights for writable paths. They exclude running programs, creating links or devices, and moving files between
/// folders.
const WRITE: BitFlags<AccessFs> = make_bitflags!(AccessFs::{
    ReadFile | ReadDir | WriteFile | Truncate | IoctlDev | MakeReg | MakeDir | MakeSock | RemoveFile | RemoveDir
});
const SOCKETS: BitFlags<AccessFs> = make_bitflags!(AccessFs::{MakeSock | RemoveFile});
/// The newest Landlock ABI that was tested. Later versions restrict more, so test them before raising this.
const TESTED: ABI = ABI::V7;
