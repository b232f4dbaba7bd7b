// A fake of two things that a container lacks: a synchronised clock, and the right to keep the OOM killer away.
#define _GNU_SOURCE
#include <fcntl.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/timex.h>
#include <unistd.h>

int adjtimex(struct timex *clock) {
    memset(clock, 0, sizeof *clock);
    return TIME_OK;
}

// Under the name of `open64`, whose own declaration has a variable number of arguments.
int fake_open(const char *path, int flags, int mode) __asm__("open64");
int fake_open(const char *path, int flags, int mode) {
    return syscall(SYS_openat, AT_FDCWD, strstr(path, "/oom_score_adj") ? "/dev/null" : path, flags, mode);
}
