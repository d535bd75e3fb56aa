/* An LD_PRELOAD library that lets User-Mode Linux older than 6.13 run on processors with AMX.
 *
 * Such a kernel saves 2696 bytes of a process's extended register state (XSTATE). If the processor's state is larger
 * (11008 bytes with AMX), the host rejects the partial PTRACE_SETREGSET with EFAULT, and the guest crashes when it
 * starts its first process. Guests do not use the extra registers, so this wrapper fills in their current values from
 * the host and retries.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <elf.h>
#include <errno.h>
#include <string.h>
#include <sys/ptrace.h>
#include <sys/uio.h>

enum { MAX_XSTATE_BYTES = 1 << 16 };

typedef long ptrace_fn(enum __ptrace_request, long, long, long);

long ptrace(enum __ptrace_request request, ...) {
    static ptrace_fn *libc_ptrace;
    static char buffer[MAX_XSTATE_BYTES];
    __builtin_va_list list;
    __builtin_va_start(list, request);
    long pid = __builtin_va_arg(list, long), address = __builtin_va_arg(list, long);
    long data = __builtin_va_arg(list, long);
    __builtin_va_end(list);
    if (!libc_ptrace)
        libc_ptrace = (ptrace_fn *)dlsym(RTLD_NEXT, "ptrace");
    long result = libc_ptrace(request, pid, address, data);
    if (request != PTRACE_SETREGSET || address != NT_X86_XSTATE || result == 0 || errno != EFAULT)
        return result;
    const struct iovec *partial = (const struct iovec *)data;
    struct iovec full = {buffer, MAX_XSTATE_BYTES};
    if (libc_ptrace(PTRACE_GETREGSET, pid, NT_X86_XSTATE, (long)&full) != 0 || partial->iov_len > full.iov_len) {
        errno = EFAULT;
        return -1;
    }
    memcpy(buffer, partial->iov_base, partial->iov_len);
    return libc_ptrace(PTRACE_SETREGSET, pid, NT_X86_XSTATE, (long)&full);
}
