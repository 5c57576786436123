//! The seccomp filter: which system calls a process can still make.
//!
//! Any other call fails with `ENOSYS`, as on an older kernel. Libraries then fall back to older calls, and the guest
//! keeps its disk even if the allowlist misses a call. The kernel logs the attempt (`type=1326`, with the number of the
//! call).

use std::collections::BTreeMap;
use std::env::consts::ARCH;
use std::io;
use std::process;

use libc::c_long;
use seccompiler::SeccompCmpOp::{Eq, MaskedEq, Ne};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};

use super::Network;

#[derive(Debug, thiserror::Error)]
pub enum SyscallsError {
    #[error(transparent)]
    Filter(#[from] BackendError),
    #[error("{0}: the kernel may lack seccomp")]
    Kernel(io::Error),
    #[error("thread {0} has other restrictions")]
    Thread(c_long),
}

/// Restricts all threads of this process.
pub fn restrict(network: Network) -> Result<(), SyscallsError> {
    let refuse = SeccompAction::Errno(libc::ENOSYS as u32);
    // seccomp cannot check the flags of clone3, so clone3 is refused. The C library tries it for every new thread, and
    // then falls back to clone. A separate filter keeps these refusals out of the kernel's log.
    let threads = BTreeMap::from([(libc::SYS_clone3, Vec::new())]);
    apply(&compile(threads, SeccompAction::Allow, refuse.clone())?, 0)?;
    apply(&compile(rules(network)?, refuse, SeccompAction::Allow)?, libc::SECCOMP_FILTER_FLAG_LOG)
}

fn compile(rules: Rules, otherwise: SeccompAction, action: SeccompAction) -> Result<BpfProgram, SyscallsError> {
    Ok(SeccompFilter::new(rules, otherwise, action, ARCH.try_into()?)?.try_into()?)
}

fn apply(program: &BpfProgram, flags: libc::c_ulong) -> Result<(), SyscallsError> {
    let program = libc::sock_fprog { len: program.len() as u16, filter: program.as_ptr().cast_mut().cast() };
    // Without SPEC_ALLOW, kernels before 5.16 slow down all code of a process with a filter.
    let flags = flags | libc::SECCOMP_FILTER_FLAG_TSYNC | libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    // SAFETY: the kernel copies the program, which lives until then. Both crates describe the kernel's `struct
    // sock_filter`.
    match unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const program) } {
        0 => Ok(()),
        ..0 => Err(SyscallsError::Kernel(io::Error::last_os_error())),
        thread => Err(SyscallsError::Thread(thread)),
    }
}

/// Maps each system call to rules for its arguments, of which one must match. An empty list allows all arguments.
type Rules = BTreeMap<c_long, Vec<SeccompRule>>;

fn rules(network: Network) -> Result<Rules, BackendError> {
    let mut rules: Rules = [ALWAYS, OLD].concat().into_iter().map(|call| (call, Vec::new())).collect();
    let mut allow_if = |call, conditions: &[(u8, SeccompCmpOp, u64)]| {
        let conditions = conditions.iter().map(|(argument, operator, value)| {
            SeccompCondition::new(*argument, SeccompCmpArgLen::Dword, operator.clone(), *value)
        });
        let rule = SeccompRule::new(conditions.collect::<Result<_, _>>()?)?;
        rules.entry(call).or_default().push(rule);
        Ok::<(), BackendError>(())
    };
    // Allow new threads, but no new processes.
    allow_if(libc::SYS_clone, &[(0, MaskedEq(libc::CLONE_THREAD as u64), libc::CLONE_THREAD as u64)])?;
    // For abort(3).
    allow_if(libc::SYS_tgkill, &[(0, Eq, process::id().into())])?;
    // The limits of this process, not of others.
    allow_if(libc::SYS_prlimit64, &[(0, Eq, 0)])?;
    // Names of threads and of memory.
    for option in [libc::PR_SET_NAME, libc::PR_GET_NAME, libc::PR_SET_VMA] {
        allow_if(libc::SYS_prctl, &[(0, Eq, option as u64)])?;
    }
    // Allow every ioctl except the two that inject input into the terminal from which the process was started.
    allow_if(libc::SYS_ioctl, &[(1, Ne, libc::TIOCSTI), (1, Ne, libc::TIOCLINUX)])?;
    let families: &[i32] = match network {
        Network::Local | Network::Listening => &[libc::AF_UNIX],
        // The C library uses netlink to find out whether this host has IPv6.
        Network::Connecting => &[libc::AF_UNIX, libc::AF_INET, libc::AF_INET6, libc::AF_NETLINK],
    };
    for family in families {
        allow_if(libc::SYS_socket, &[(0, Eq, *family as u64)])?;
    }
    let more: &[c_long] = match network {
        Network::Local => &[],
        // A replica keeps the times of the files that it moves to another drive.
        Network::Listening => {
            &[libc::SYS_connect, libc::SYS_utimensat, libc::SYS_pidfd_open, libc::SYS_pidfd_send_signal]
        }
        Network::Connecting => &[libc::SYS_connect],
    };
    rules.extend(more.iter().map(|call| (*call, Vec::new())));
    if crate::selinux::labels() {
        rules.insert(libc::SYS_fsetxattr, Vec::new());
    }
    Ok(rules)
}

#[rustfmt::skip]
const ALWAYS: &[c_long] = &[
    // The data path.
    libc::SYS_io_uring_enter, libc::SYS_io_uring_register, libc::SYS_io_uring_setup, libc::SYS_fallocate,
    libc::SYS_fdatasync, libc::SYS_fsync, libc::SYS_pread64, libc::SYS_preadv, libc::SYS_preadv2, libc::SYS_pwrite64,
    libc::SYS_pwritev, libc::SYS_pwritev2, libc::SYS_read, libc::SYS_readv, libc::SYS_sync_file_range, libc::SYS_write,
    libc::SYS_writev,
    // Files. Landlock decides which files can be used.
    libc::SYS_close, libc::SYS_dup, libc::SYS_dup3, libc::SYS_faccessat, libc::SYS_faccessat2, libc::SYS_fadvise64,
    libc::SYS_fchmod, libc::SYS_fchmodat, libc::SYS_fcntl, libc::SYS_flock, libc::SYS_fstat, libc::SYS_fstatfs,
    libc::SYS_ftruncate, libc::SYS_getcwd, libc::SYS_getdents64, libc::SYS_lseek, libc::SYS_mkdirat, libc::SYS_newfstatat,
    libc::SYS_openat, libc::SYS_readlinkat, libc::SYS_renameat, libc::SYS_renameat2, libc::SYS_statfs, libc::SYS_statx,
    libc::SYS_unlinkat,
    // Waiting.
    libc::SYS_clock_getres, libc::SYS_clock_gettime, libc::SYS_clock_nanosleep, libc::SYS_epoll_create1,
    libc::SYS_epoll_ctl, libc::SYS_epoll_pwait, libc::SYS_epoll_pwait2, libc::SYS_eventfd2, libc::SYS_futex,
    libc::SYS_gettimeofday, libc::SYS_nanosleep, libc::SYS_pipe2, libc::SYS_ppoll, libc::SYS_pselect6,
    libc::SYS_restart_syscall, libc::SYS_timerfd_create, libc::SYS_timerfd_settime,
    // Memory.
    libc::SYS_brk, libc::SYS_madvise, libc::SYS_membarrier, libc::SYS_memfd_create, libc::SYS_mlock, libc::SYS_mlock2,
    libc::SYS_mmap, libc::SYS_mprotect, libc::SYS_mremap, libc::SYS_munlock, libc::SYS_munmap,
    // Sockets.
    libc::SYS_accept, libc::SYS_accept4, libc::SYS_bind, libc::SYS_getpeername, libc::SYS_getsockname,
    libc::SYS_getsockopt, libc::SYS_listen, libc::SYS_recvfrom, libc::SYS_recvmmsg, libc::SYS_recvmsg,
    libc::SYS_sendmmsg, libc::SYS_sendmsg, libc::SYS_sendto, libc::SYS_setsockopt, libc::SYS_shutdown,
    libc::SYS_socketpair,
    // Threads, signals, and what a process asks about itself. See `restrict` for clone3.
    libc::SYS_clone3,
    libc::SYS_exit, libc::SYS_exit_group, libc::SYS_getcpu, libc::SYS_getegid, libc::SYS_geteuid, libc::SYS_getgid,
    libc::SYS_getpid, libc::SYS_getppid, libc::SYS_getrandom, libc::SYS_getrusage, libc::SYS_gettid, libc::SYS_getuid,
    libc::SYS_rseq, libc::SYS_rt_sigaction, libc::SYS_rt_sigprocmask, libc::SYS_rt_sigreturn,
    libc::SYS_sched_getaffinity, libc::SYS_sched_yield, libc::SYS_set_robust_list, libc::SYS_sigaltstack,
    libc::SYS_sysinfo, libc::SYS_uname,
];

/// Older forms, which x86-64 still has and some C libraries use.
#[cfg(target_arch = "x86_64")]
#[rustfmt::skip]
const OLD: &[c_long] = &[
    libc::SYS_access, libc::SYS_chmod, libc::SYS_dup2, libc::SYS_epoll_wait, libc::SYS_getrlimit, libc::SYS_lstat,
    libc::SYS_mkdir, libc::SYS_open, libc::SYS_poll, libc::SYS_readlink, libc::SYS_rename, libc::SYS_rmdir,
    libc::SYS_select, libc::SYS_stat, libc::SYS_time, libc::SYS_unlink,
];
#[cfg(not(target_arch = "x86_64"))]
const OLD: &[c_long] = &[];
