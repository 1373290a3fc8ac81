/*
 * A single-threaded daemon with a poll loop. It announces its address to the cluster, answers
 * `role:time` calls, and reports services as they come and go.
 *
 *     cc daemon.c -o daemon $(pkg-config --cflags --libs grapevine)
 *     export GRAPEVINE_KEY_FILE=cluster.keys              # from `grapevine keygen --output`
 *     ./daemon 10.0.0.7:80 10.0.0.7:9000 10.0.0.8:9000    # service, bind and seed
 */
#include <grapevine.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

static volatile sig_atomic_t ending;
static void end(int signal) { ending = signal; }

int main(int argc, char **argv) {
    const char *address = argc > 2 ? argv[2] : "127.0.0.1:0"; /* UDP for gossip, TCP for calls */
    const char *key_file = getenv("GRAPEVINE_KEY_FILE");
    const char *settings[9] = {"bind", address, "listen", address}; /* the rest is NULL */
    int count = 4;
    if (argc > 3) {
        settings[count++] = "seed";
        settings[count++] = argv[3];
    }
    if (key_file) {
        settings[count++] = "key_file";
        settings[count++] = key_file;
    }
    gv_node *node = gv_start(settings);
    /* Until the node has joined, a watch lacks the other members' entries. */
    int has_joined = node && gv_wait_joined(node, 60000) == 1;
    gv_changes *changes = has_joined ? gv_watch(node, "service/") : NULL;
    gv_calls *calls = changes ? gv_offer(node, "role:time") : NULL;
    if (!calls || gv_set(node, "service/web", argc > 1 ? argv[1] : "10.0.0.7:80", 0) == -1) {
        fprintf(stderr, "%s\n", gv_error());
        return 1;
    }
    signal(SIGTERM, end);
    signal(SIGINT, end);
    setvbuf(stdout, NULL, _IOLBF, 0);
    printf("%s is up\n", gv_addr(node));

    struct pollfd ready[] = {{gv_changes_fd(changes), POLLIN, 0}, {gv_calls_fd(calls), POLLIN, 0}};
    while (!ending) {
        poll(ready, 2, 1000); /* a signal may arrive just before this call */
        gv_change *change;
        while ((change = gv_next_change(changes, 0))) {
            const gv_entry *entry = change->entry;
            if (change->kind == GV_REMOVED)
                printf("%s no longer has %s\n", entry->peer, entry->key);
            else
                printf("%s has %s at %s\n", entry->peer, entry->key, entry->value);
            gv_free(change);
        }
        if (strcmp(gv_error_code(), "stopped") == 0) {
            fprintf(stderr, "%s\n", gv_error());
            return 1;
        }
        gv_call *call;
        while ((call = gv_next_call(calls, 0))) {
            char result[50];
            snprintf(result, sizeof result, "{\"seconds\": %ld}", (long)time(NULL));
            gv_reply(calls, call->id, result);
            gv_free(call);
        }
    }
    gv_withdraw(calls);
    gv_unwatch(changes);
    gv_leave(node, 5000);
    gv_close(node);
    return 0;
}
