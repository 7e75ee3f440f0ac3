"""Closes a program's process in, without any privilege.

Landlock limits its files, with the rights of Linux 5.13 alone, so that the guarantees are the same
on every kernel. A seccomp filter does the rest: the program stays one process without a network,
whose memory is in its address space, and which can neither reach other processes nor wait in a way
that looks like a busy machine.
"""

from __future__ import annotations

import ctypes
import errno
import functools
import os
import struct
from collections.abc import Iterable

_MACHINES = {"x86_64": (1, 0xC000003E), "aarch64": (2, 0xC00000B7)}
"""The position of a machine's number in the entries below, and its AUDIT_ARCH."""

_ALLOWED = """
read:0:63 write:1:64 readv:19:65 writev:20:66 pread64:17:67 pwrite64:18:68 preadv:295:69
pwritev:296:70 preadv2:327:286 pwritev2:328:287 lseek:8:62 sendfile:40:71 close:3:57 dup:32:23
dup2:33: dup3:292:24 pipe:22: pipe2:293:59 ftruncate:77:46 flock:73:32 fadvise64:221:223 stat:4:
fstat:5:80 lstat:6: newfstatat:262:79 statx:332:291 statfs:137:43 fstatfs:138:44 access:21:
faccessat:269:48 readlink:89: readlinkat:267:78 getdents64:217:61 getcwd:79:17 chdir:80:49
fchdir:81:50 umask:95:166 mkdir:83: mkdirat:258:34 rmdir:84: unlink:87: unlinkat:263:35 rename:82:
renameat:264:38 renameat2:316:276 link:86: linkat:265:37 symlink:88: symlinkat:266:36 brk:12:214
munmap:11:215 mremap:25:216 mprotect:10:226 madvise:28:233 msync:26:227 futex:202:98
set_robust_list:273:99 set_tid_address:218:96 rseq:334:293 exit:60:93 exit_group:231:94 wait4:61:260
rt_sigaction:13:134 rt_sigprocmask:14:135 rt_sigreturn:15:139 rt_sigpending:127:136
rt_sigtimedwait:128:137 rt_sigsuspend:130:133 sigaltstack:131:132 restart_syscall:219:128 pause:34:
alarm:37: getitimer:36:102 setitimer:38:103 poll:7: ppoll:271:73 select:23: pselect6:270:72
epoll_create1:291:20 epoll_ctl:233:21 epoll_wait:232: epoll_pwait:281:22 eventfd2:290:19
sendto:44:206 recvfrom:45:207 shutdown:48:210 getsockname:51:204 getpeername:52:205
getsockopt:55:209 nanosleep:35:101 clock_nanosleep:230:115 clock_gettime:228:113
clock_getres:229:114 gettimeofday:96:169 time:201: times:100:153 getrusage:98:165 getrlimit:97:163
setrlimit:160:164 getrandom:318:278 uname:63:160 sysinfo:99:179 getcpu:309:168
sched_getaffinity:204:123 getpid:39:172 getppid:110:173 gettid:186:178 getuid:102:174
geteuid:107:175 getgid:104:176 getegid:108:177 getgroups:115:158
"""
_IGNORED = """
chmod:90: fchmod:91:52 fchmodat:268:53 utimensat:280:88 fsync:74:82 fdatasync:75:83
sched_yield:24:124
"""
"""These succeed without an effect. Landlock would allow the first ones on the user's files, but
`shutil.copy` needs them. The others would wait as on a busy machine."""

_UNSUPPORTED = """
listxattr:194:11 llistxattr:195:12 flistxattr:196:13
"""
_CHECKED = """
open:2: openat:257:56 clone:56:220 mmap:9:222 prlimit64:302:261 kill:62:129 tgkill:234:131
socketpair:53:199 fcntl:72:25 ioctl:16:29
"""
_FIRST_RECENT = 424
"""From here on are io_uring, clone3 and the like. Libraries do without them on an older Linux."""

_ALL, _OWN_PID = 0xFFFFFFFF, 0x7EADBEEF
_THREAD, _VFORK = 0x10000 | 0x400, 0x4000  # CLONE_THREAD and CLONE_FILES
_OPENINGS = (os.O_RDONLY, *(m | t for m in (os.O_WRONLY, os.O_RDWR) for t in (0, os.O_TRUNC)))
_CONDITIONS = {
    # Landlock does not see the truncation of a file that is not opened for writing.
    "open": (1, os.O_ACCMODE | os.O_TRUNC, _OPENINGS),
    "openat": (2, os.O_ACCMODE | os.O_TRUNC, _OPENINGS),
    "clone": (0, _THREAD | _VFORK, [_THREAD]),
    "mmap": (3, 1, [0]),  # pages of MAP_SHARED outlive their mapping
    "prlimit64": (0, _ALL, [0]),
    "kill": (0, _ALL, [_OWN_PID]),
    "tgkill": (0, _ALL, [_OWN_PID]),
    "socketpair": (1, 0xF, [1]),  # SOCK_STREAM, for asyncio; a datagram can go to any address
    "fcntl": (1, _ALL, [*range(8), 1030]),  # flags, locks and copies; F_SETOWN would send signals
    "ioctl": (1, _ALL, [0x5401, 0x5413, 0x541B, 0x5421, 0x5450, 0x5451]),  # isatty, blocking, ...
}
"""The position of an argument, a mask for it, and the values that are allowed."""

_LOAD, _AND, _IF_EQUAL, _IF_AT_LEAST, _RETURN = 0x20, 0x54, 0x15, 0x35, 0x06
_NUMBER, _ARCH, _ARGUMENTS = 0, 4, 16  # offsets in struct seccomp_data
_ALLOW, _ERRNO = 0x7FFF0000, 0x50000

PR_SET_PDEATHSIG, PR_SET_DUMPABLE, _PR_SET_SECCOMP, _PR_SET_NO_NEW_PRIVS = 1, 4, 22, 38
_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF, _PIDFD_OPEN = 444, 445, 446, 434
_WRITE_FILE, _READ_FILE, _READ_DIR, _FIRST_RIGHTS, _REFER = 2, 4, 8, (1 << 13) - 1, 1 << 13

_LIBC = ctypes.CDLL(None, use_errno=True)


class _Filter(ctypes.Structure):
    _fields_ = (("length", ctypes.c_ushort), ("steps", ctypes.c_char_p))


def landlock_abi() -> int:
    """The version of this kernel's Landlock. 0 if it has none, or a container denies it."""
    try:
        return _call("syscall", _CREATE_RULESET, 0, 0, 1)
    except OSError:
        return 0


def drop_privileges() -> None:
    """Give up root's capabilities, and any way to gain some. Raises OSError."""
    prctl(_PR_SET_NO_NEW_PRIVS, 1)
    _call("capset", ctypes.create_string_buffer(struct.pack("Ii", 0x20080522, 0)), bytes(24))


def limit_files(abi: int, readable: Iterable[str], folder: str) -> None:
    """Allow only to read the paths in `readable`, and to use `folder`. Raises OSError."""
    every = _FIRST_RIGHTS | (_REFER if abi > 1 else 0)  # or no file could change its folder
    rights = {p: _READ_FILE | (_READ_DIR if os.path.isdir(p) else 0) for p in readable}
    rights |= {os.devnull: _READ_FILE | _WRITE_FILE, folder: every}
    ruleset = _call("syscall", _CREATE_RULESET, struct.pack("Q", every), 8, 0)
    for path, allowed in rights.items():
        fd = os.open(path, os.O_PATH)
        _call("syscall", _ADD_RULE, ruleset, 1, struct.pack("=Qi", allowed, fd), 0)
        os.close(fd)
    _call("syscall", _RESTRICT_SELF, ruleset, 0)
    os.close(ruleset)


def limit_calls() -> None:
    """Install the seccomp filter. Raises OSError."""
    steps = seccomp_filter().replace(struct.pack("I", _OWN_PID), struct.pack("I", os.getpid()))
    prctl(_PR_SET_SECCOMP, 2, ctypes.byref(_Filter(len(steps) // 8, steps)))


@functools.cache
def seccomp_filter() -> bytes:
    """An array of struct sock_filter, which refuses every call that is not listed."""
    machine = os.uname().machine
    if machine not in _MACHINES:
        raise OSError(f"there is no sandbox for {machine}")
    column, arch = _MACHINES[machine]

    def numbers(table: str) -> dict[str, int]:
        entries = (entry.split(":") for entry in table.split())
        return {entry[0]: int(entry[column]) for entry in entries if entry[column]}

    allow, refuse = _step(_RETURN, _ALLOW), _step(_RETURN, _ERRNO | errno.EPERM)
    steps = [_step(_LOAD, _ARCH), _step(_IF_EQUAL, arch, 1, 0), refuse, _step(_LOAD, _NUMBER)]
    steps += [_step(_IF_AT_LEAST, _FIRST_RECENT, 0, 1), _step(_RETURN, _ERRNO | errno.ENOSYS)]
    results = {_ALLOWED: _ALLOW, _IGNORED: _ERRNO, _UNSUPPORTED: _ERRNO | errno.ENOTSUP}
    for table, result in results.items():
        *others, last = numbers(table).values()
        steps += [_step(_IF_EQUAL, n, len(others) - i, 0) for i, n in enumerate(others)]
        steps += [_step(_IF_EQUAL, last, 0, 1), _step(_RETURN, result)]
    for name, number in numbers(_CHECKED).items():
        argument, mask, values = _CONDITIONS[name]
        check = [_step(_LOAD, _ARGUMENTS + 8 * argument), _step(_AND, mask)]
        check += [_step(_IF_EQUAL, value, len(values) - i, 0) for i, value in enumerate(values)]
        steps += [_step(_IF_EQUAL, number, 0, len(check) + 2), *check, refuse, allow]
    return b"".join([*steps, refuse])


def prctl(option: int, value: int, pointer: object = 0) -> None:
    _call("prctl", option, value, pointer, 0, 0)


def pidfd_open(pid: int) -> int:
    return _call("syscall", _PIDFD_OPEN, pid, 0)


def _call(function: str, *args: object) -> int:
    result = getattr(_LIBC, function)(*(ctypes.c_long(a) if type(a) is int else a for a in args))
    if result < 0:
        raise OSError(code := ctypes.get_errno(), f"{function}({args[0]}): {os.strerror(code)}")
    return result


def _step(code: int, value: int, skip_if_true: int = 0, skip_if_false: int = 0) -> bytes:
    return struct.pack("HBBI", code, skip_if_true, skip_if_false, value)
