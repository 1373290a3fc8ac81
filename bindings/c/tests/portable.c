/* An event loop that also compiles for Windows, where the descriptors are sockets. */
#include <grapevine.h>

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#ifdef _WIN32
#include <winsock2.h>
#define poll WSAPoll
#else
#include <poll.h>
#endif

#include "check.h"

static int is_readable(gv_fd fd, int timeout) {
    struct pollfd ready = {fd, POLLIN, 0};
    return poll(&ready, 1, timeout) == 1;
}

int main(void) {
    gv_node *first = gv_start((const char *[]){"listen", "127.0.0.1:0", NULL});
    gv_node *second = gv_start((const char *[]){"seed", gv_addr(first), NULL});
    CHECK(gv_wait_joined(second, LONG) == 1);

    gv_changes *changes = gv_watch(second, "port");
    CHECK(!gv_next_change(changes, 0) && fails_with("timed_out") && !is_readable(gv_changes_fd(changes), 0));
    CHECK(gv_set(first, "port", "80", 0) == 0 && is_readable(gv_changes_fd(changes), LONG));
    gv_change *change = gv_next_change(changes, 0);
    CHECK(change && strcmp(change->entry->value, "80") == 0);
    gv_free(change);

    gv_calls *calls = gv_offer(first, "cmd:echo");
    CHECK(gv_wait_for(second, "cmd:echo", LONG) == 1);
    gv_pending *pending = gv_act_soon(second, "cmd:echo", NULL, NULL, LONG);
    CHECK(is_readable(gv_calls_fd(calls), LONG) && !is_readable(gv_pending_fd(pending), 0));
    gv_call *call = gv_next_call(calls, 0);
    CHECK(call && gv_reply(calls, call->id, "[1]") == 0 && is_readable(gv_pending_fd(pending), LONG));
    CHECK(strcmp(gv_result(pending, 0), "[1]") == 0 && gv_leave(second, LONG) == 0);
    puts("the C library works in an event loop");
}
