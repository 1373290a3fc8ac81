/* The C client for main.rs. */
#include <assert.h>
#include <grapevine.h>
#include <stdio.h>
#include <time.h>

static long long now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * 1000000000LL + time.tv_nsec;
}

#define MEASURE(count, work)                       \
    do {                                           \
        long long begun = now();                   \
        for (int n = 0; n < count; n++) { work; }  \
        printf("%lld\n", (now() - begun) / count); \
    } while (0)

int main(int argc, char **argv) {
    gv_node *node = gv_start((const char *[]){"seed", argv[argc - 1], NULL});
    assert(gv_wait_for(node, "cmd:echo", 10000) == 1 && gv_set(node, "key", "10.0.0.7:80", 0) == 0);
    char text[20];
    void *result;
    MEASURE(200000, assert(result = gv_get_entry(node, NULL, "key")); gv_free(result));
    MEASURE(100000, sprintf(text, "%d", n); assert(gv_set_json(node, "key", text, 0) == 0));
    MEASURE(10000, assert(result = gv_act(node, "cmd:echo,n:1", -1)); gv_free(result));
    return gv_leave(node, 10000);
}
