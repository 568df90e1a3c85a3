//! Confines the calling process, so that it can only compute, read its standard input, and write
//! its standard output and standard error.
//!
//! The confinement needs no privileges, namespaces or kernel modules, so it also works in a
//! container without capabilities and under a hardened systemd unit.

use std::{collections::BTreeMap, fs, os::fd::RawFd};

use anyhow::Context;
use rustix::process::{self, DumpableBehavior, Resource, Rlimit};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};
use serde::{Deserialize, Serialize};

/// The system calls that are allowed with any arguments. None of them refers to a file, a socket or
/// another process.
const UNCONDITIONAL_CALLS: &[libc::c_long] = &[
    libc::SYS_brk,
    libc::SYS_clock_gettime,
    libc::SYS_exit,
    libc::SYS_exit_group,
    libc::SYS_futex,
    libc::SYS_getpid,
    libc::SYS_getrandom,
    libc::SYS_gettid,
    libc::SYS_mremap,
    libc::SYS_munmap,
    libc::SYS_restart_syscall,
    libc::SYS_rseq,
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_sched_yield,
    libc::SYS_set_robust_list,
    libc::SYS_sigaltstack,
];

/// The resources that a confined process may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// The memory that the process may map in addition to its program and libraries.
    pub memory_bytes: u64,
    /// The kernel enforces this limit on the CPU time, which also ends a process whose gateway has
    /// crashed.
    pub time_s: u64,
    /// Only the JPEG decoder, which is written in safe Rust, needs threads. An exploit in another
    /// decoder therefore cannot exhaust the threads that the gateway needs.
    pub allow_threads: bool,
}

/// Irreversibly confines this process. Call this before reading any untrusted input.
///
/// # Errors
///
/// Fails if a restriction cannot be applied. The process must then exit.
pub fn confine(limits: Limits) -> anyhow::Result<()> {
    // Make this process the first victim if the machine runs out of memory. This is only a
    // preference, so a read-only `/proc` is not an error.
    let _ = fs::write("/proc/self/oom_score_adj", "1000");
    let mapped_bytes = mapped_bytes().context("cannot read /proc/self/status")?;
    close_inherited_descriptors().context("cannot close the inherited file descriptors")?;
    let filter = filter(limits.allow_threads).context("cannot build the seccomp filter")?;
    // A core dump would contain the image.
    process::set_dumpable_behavior(DumpableBehavior::NotDumpable)
        .context("cannot disable core dumps")?;
    let address_space_bytes = mapped_bytes.saturating_add(limits.memory_bytes);
    for (resource, limit) in [
        (Resource::Core, 0),
        (Resource::Cpu, limits.time_s),
        (Resource::As, address_space_bytes),
    ] {
        let inherited = process::getrlimit(resource).maximum;
        let limit = Some(limit.min(inherited.unwrap_or(u64::MAX)));
        let limit = Rlimit {
            current: limit,
            maximum: limit,
        };
        process::setrlimit(resource, limit)
            .with_context(|| format!("cannot limit the resource {resource:?}"))?;
    }
    seccompiler::apply_filter_all_threads(&filter).context("cannot install the seccomp filter")
}

/// Returns the size of the address space of this process.
fn mapped_bytes() -> anyhow::Result<u64> {
    let status = fs::read_to_string("/proc/self/status")?;
    let size = status
        .lines()
        .find_map(|line| line.strip_prefix("VmSize:")?.strip_suffix("kB"))
        .context("the file has no VmSize")?;
    Ok(size.trim().parse::<u64>()? * 1024)
}

/// The gateway opens its own descriptors with `O_CLOEXEC`, but it may have inherited others.
fn close_inherited_descriptors() -> anyhow::Result<()> {
    let mut descriptors: Vec<RawFd> = Vec::new();
    for entry in fs::read_dir("/proc/self/fd")? {
        descriptors.push(entry?.file_name().to_string_lossy().parse()?);
    }
    for descriptor in descriptors {
        if descriptor > libc::STDERR_FILENO {
            // The list includes the descriptor of the directory, which is already closed.
            #[allow(
                unsafe_code,
                reason = "no value owns an inherited descriptor, and the process opens no more files"
            )]
            unsafe {
                libc::close(descriptor);
            }
        }
    }
    Ok(())
}

/// Builds the allowlist of system calls.
///
/// Every other call fails with `ENOSYS` instead of ending the process, because C libraries and
/// allocators try optional calls that differ between versions. For example, glibc falls back from
/// `clone3`, whose arguments a filter cannot inspect, to `clone` only on this error.
fn filter(allow_threads: bool) -> anyhow::Result<BpfProgram> {
    let argument = |index: u8, comparison: SeccompCmpOp, value: libc::c_int| {
        let value = value.cast_unsigned().into();
        SeccompCondition::new(index, SeccompCmpArgLen::Dword, comparison, value)
    };
    let masked = |mask: libc::c_int| SeccompCmpOp::MaskedEq(mask.cast_unsigned().into());
    let equals = |index: u8, value: libc::c_int| {
        SeccompRule::new(vec![argument(index, SeccompCmpOp::Eq, value)?])
    };
    let not_executable = argument(2, masked(libc::PROT_EXEC), 0)?;
    let private_anonymous = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
    let is_private = argument(
        3,
        masked(private_anonymous | libc::MAP_SHARED),
        private_anonymous,
    )?;
    let own_id = process::getpid().as_raw_nonzero().get();

    let mut rules: BTreeMap<libc::c_long, Vec<SeccompRule>> = UNCONDITIONAL_CALLS
        .iter()
        .map(|call| (*call, Vec::new()))
        .collect();
    rules.insert(libc::SYS_read, vec![equals(0, libc::STDIN_FILENO)?]);
    rules.insert(
        libc::SYS_write,
        vec![
            equals(0, libc::STDOUT_FILENO)?,
            equals(0, libc::STDERR_FILENO)?,
        ],
    );
    rules.insert(
        libc::SYS_mmap,
        vec![SeccompRule::new(vec![not_executable.clone(), is_private])?],
    );
    rules.insert(
        libc::SYS_mprotect,
        vec![SeccompRule::new(vec![not_executable])?],
    );
    rules.insert(
        libc::SYS_madvise,
        vec![
            equals(2, libc::MADV_DONTNEED)?,
            equals(2, libc::MADV_HUGEPAGE)?,
        ],
    );
    // `abort` sends a signal to its own thread.
    rules.insert(libc::SYS_tgkill, vec![equals(0, own_id)?]);
    if allow_threads {
        let namespaces = libc::CLONE_NEWCGROUP
            | libc::CLONE_NEWIPC
            | libc::CLONE_NEWNET
            | libc::CLONE_NEWNS
            | libc::CLONE_NEWPID
            | libc::CLONE_NEWUSER
            | libc::CLONE_NEWUTS;
        let is_thread = argument(
            0,
            masked(libc::CLONE_THREAD | namespaces),
            libc::CLONE_THREAD,
        )?;
        rules.insert(libc::SYS_clone, vec![SeccompRule::new(vec![is_thread])?]);
    }
    let filter = SeccompFilter::new(
        rules,
        SeccompAction::Errno(libc::ENOSYS.cast_unsigned()),
        SeccompAction::Allow,
        std::env::consts::ARCH.try_into()?,
    )?;
    Ok(filter.try_into()?)
}

#[cfg(test)]
mod tests {
    use std::{
        io::{self, Write},
        net::UdpSocket,
        os::unix::net::UnixStream,
        process::Command,
        thread,
    };

    use super::*;

    const THREADS_VARIABLE: &str = "PACSVAULT_TEST_SANDBOX_THREADS";
    const CONFINED: &str = "every attempt was denied";

    /// An attacker exploits a decoder, and then tries to read the keyring, reach the network, run a
    /// program, attack the gateway and lift the limits.
    #[test]
    fn exploited_decoder_cannot_leave_the_sandbox() -> anyhow::Result<()> {
        for allow_threads in ["false", "true"] {
            let output = Command::new(std::env::current_exe()?)
                .args(["--exact", "convert::sandbox::tests::child"])
                .arg("--nocapture")
                .env(THREADS_VARIABLE, allow_threads)
                .output()?;
            let text = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success(), "{text}");
            assert!(text.contains(CONFINED), "{text}");
        }
        Ok(())
    }

    fn assert_denied<T>(action: &str, result: Result<T, impl Into<io::Error>>) {
        let code = result.err().and_then(|error| error.into().raw_os_error());
        assert_eq!(code, Some(libc::ENOSYS), "{action}");
    }

    /// The entry point of the child process. It does nothing in a normal test run.
    #[test]
    #[allow(
        unsafe_code,
        reason = "the raw system calls access no memory of this process"
    )]
    fn child() -> anyhow::Result<()> {
        let Ok(allow_threads) = std::env::var(THREADS_VARIABLE) else {
            return Ok(());
        };
        let allow_threads = allow_threads.parse()?;
        let parent = process::getppid().context("the process has no parent")?;
        let parent_id = libc::c_long::from(parent.as_raw_nonzero().get());
        let mut inherited = std::mem::ManuallyDrop::new(tempfile::tempfile()?);
        confine(Limits {
            memory_bytes: 256 << 20,
            time_s: 60,
            allow_threads,
        })?;

        assert_denied("open a file", fs::File::open("/proc/self/status"));
        assert_denied("use an inherited descriptor", inherited.write(b"x"));
        assert_denied("open a socket", UdpSocket::bind("127.0.0.1:0"));
        assert_denied("open a Unix socket", UnixStream::pair());
        assert_denied("signal the gateway", process::test_kill_process(parent));
        let unlimited = Rlimit {
            current: None,
            maximum: None,
        };
        assert_denied("lift a limit", process::setrlimit(Resource::As, unlimited));
        let anonymous = libc::c_long::from(libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
        let calls: [(&str, libc::c_long, [libc::c_long; 4]); 8] = [
            ("run a program", libc::SYS_execve, [0; 4]),
            ("fork", libc::SYS_clone, [libc::SIGCHLD.into(), 0, 0, 0]),
            ("fork with clone3", libc::SYS_clone3, [0; 4]),
            ("trace", libc::SYS_ptrace, [2, parent_id, 0, 0]),
            (
                "read memory",
                libc::SYS_process_vm_readv,
                [parent_id, 0, 0, 0],
            ),
            (
                "signal a thread",
                libc::SYS_tgkill,
                [parent_id, parent_id, 0, 0],
            ),
            ("use io_uring", libc::SYS_io_uring_setup, [0; 4]),
            (
                "map code",
                libc::SYS_mmap,
                [0, 4096, libc::PROT_EXEC.into(), anonymous],
            ),
        ];
        for (action, call, [first, second, third, fourth]) in calls {
            let result = unsafe { libc::syscall(call, first, second, third, fourth, 0_i64, 0_i64) };
            let error = io::Error::last_os_error();
            assert_denied(action, if result < 0 { Err(error) } else { Ok(()) });
        }
        assert!(Vec::<u8>::new().try_reserve(16 << 20).is_ok());
        assert!(Vec::<u8>::new().try_reserve(512 << 20).is_err());
        let spawned = thread::Builder::new().spawn(|| ());
        assert_eq!(spawned.is_ok(), allow_threads);

        eprintln!("{CONFINED}");
        std::process::exit(0);
    }
}
