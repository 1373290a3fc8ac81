/* A plug-in with the static library inside, for host.c. */
#include <grapevine.h>

void *run(void *unused) {
    gv_close(gv_start(0));
    return unused;
}
