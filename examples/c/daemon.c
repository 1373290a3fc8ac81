/*
 * A single-threaded daemon with a poll loop. It announces its address to the cluster, answers
 * `role:time` calls, and reports other daemons as they come and go.
 *
 *     cc daemon.c -o daemon $(pkg-config --cflags --libs grapevine)
 *     ./daemon 10.0.0.7:80 10.0.0.7:9000 10.0.0.8:9000    # service, bind and seed
 */
#include <grapevine.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <time.h>

static volatile sig_atomic_t ending;
static void end(int signal) { ending = signal; }

int main(int argc, char **argv) {
    const char *address = argc > 2 ? argv[2] : "127.0.0.1:0"; /* UDP for gossip, TCP for calls */
    const char *settings[] = {"bind", address, "listen", address,
                              argc > 3 ? "seed" : NULL, argc > 3 ? argv[3] : NULL, NULL};
    gv_node *node = gv_start(settings);
    gv_events *events = node ? gv_subscribe(node, "service/") : NULL;
    gv_calls *calls = events ? gv_offer(node, "role:time") : NULL;
    if (!calls || gv_set(node, "service/web", argc > 1 ? argv[1] : "10.0.0.7:80", 0) == -1) {
        fprintf(stderr, "%s\n", gv_error());
        return 1;
    }
    signal(SIGTERM, end);
    signal(SIGINT, end);
    setvbuf(stdout, NULL, _IOLBF, 0);
    printf("%s is up\n", gv_addr(node));

    struct pollfd ready[] = {{gv_events_fd(events), POLLIN, 0}, {gv_calls_fd(calls), POLLIN, 0}};
    while (!ending) {
        poll(ready, 2, 1000); /* a signal may arrive just before this call */
        gv_event *event;
        while ((event = gv_next_event(events, 0))) {
            if (event->kind == GV_UPDATE)
                printf("%s has %s at %s\n", event->peer, event->key, event->value);
            else if (event->kind == GV_PEER_FAILED || event->kind == GV_PEER_LEFT)
                printf("%s has failed or left\n", event->peer);
            else if (event->kind == GV_STOPPED)
                ending = 1;
            gv_free(event);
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
    gv_unsubscribe(events);
    gv_leave(node, 5000);
    gv_close(node);
    return 0;
}
