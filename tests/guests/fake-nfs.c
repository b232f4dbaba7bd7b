// Loaded into libvirt, this reports /srv as NFS. All hosts of a scenario do share /srv, but libvirt judges that by the type of the file
// system, and refuses to migrate a guest that writes to any other.
#define _GNU_SOURCE
#include <linux/magic.h>
#include <string.h>
#include <sys/statfs.h>
#include <sys/syscall.h>
#include <unistd.h>

int statfs64(const char *path, struct statfs64 *found) {
    int result = syscall(SYS_statfs, path, found);
    if (result == 0 && strncmp(path, "/srv", 4) == 0) {
        found->f_type = NFS_SUPER_MAGIC;
    }
    return result;
}
