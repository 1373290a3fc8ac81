/* The library does no harm to its host. Each test runs in a process of its own. */
#define _GNU_SOURCE
#include <grapevine.h>

#include <dlfcn.h>
#include <fcntl.h>
#include <fenv.h>
#include <netdb.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include "check.h"

#define START(...) gv_start((const char *[]){"interval", "100ms", __VA_ARGS__, NULL})
#define LISTEN "listen", "127.0.0.1:0"

static const char *plug_in;
static gv_node *node;
static gv_events *events;
static gv_calls *calls;

#define in_child(test) run_in_child(#test, test)

static void run_in_child(const char *name, void (*test)(void)) {
    int status;
    pid_t child = fork();
    if (child == 0) {
        alarm(60);
        test();
        exit(0);
    }
    CHECK(waitpid(child, &status, 0) == child);
    if (status != 0) {
        fprintf(stderr, "%s ended with the wait status %d\n", name, status);
        exit(1);
    }
}

static void has_no_network_socket(void) {
    for (int fd = 3; fd < 256; fd++) {
        struct sockaddr_storage address;
        socklen_t size = sizeof address;
        CHECK(getsockname(fd, (struct sockaddr *)&address, &size) == -1 || address.ss_family == AF_UNIX);
    }
}

static void starts_a_node(void) {
    CHECK(gv_set(node, "a", "b", 0) == -1 && fails_with("forked"));
    gv_node *first = START(LISTEN), *second = START("seed", gv_addr(first));
    CHECK(gv_wait_joined(second, LONG) == 1);
}

static void child_keeps_no_ports_or_connections(void) {
    node = START(LISTEN);
    gv_node *caller = START("seed", gv_addr(node));
    calls = gv_offer(node, "cmd:wait");
    CHECK(gv_wait_for(caller, "cmd:wait", LONG) == 1 && gv_act_soon(caller, "cmd:wait", NULL, NULL, LONG));
    CHECK(gv_next_call(calls, LONG));
    in_child(has_no_network_socket);
}

static void child_starts_a_node_after_the_parent_has_closed_its_own(void) {
    node = START(LISTEN);
    gv_close(node);
    in_child(starts_a_node);
}

static void *waits(void *way) {
    switch (*(int *)way) {
    case 0: gv_next_event(events, -1); break;
    case 1: gv_next_call(calls, -1); break;
    case 2: gv_next_change(gv_watch(node, "none"), -1); break;
    case 3: gv_wait_for(node, "cmd:none", -1); break;
    case 4: gv_join(node, (const char *[]){"127.0.0.1:1", NULL}, -1); break;
    case 5: gv_result(gv_act_soon(node, "cmd:slow", NULL, NULL, LONG), -1); break;
    case 6: gv_act(node, "cmd:slow", 500); break;
    case 7: gv_wait_joined(START("seed", "127.0.0.1:1"), -1); break;
    }
    pthread_testcancel();
    return NULL;
}

/* Returns a subscription that has nothing more to report. */
static gv_events *quiet_events(void) {
    gv_events *quiet = gv_subscribe(node, "none");
    gv_event *event = gv_next_event(quiet, 0);
    CHECK(event && event->kind == GV_READY);
    gv_free(event);
    return quiet;
}

static void waiting_threads_are_cancelled(void) {
    node = START(LISTEN);
    events = quiet_events();
    calls = gv_offer(node, "cmd:wait");
    CHECK(gv_offer(node, "cmd:slow"));
    int ways[] = {0, 1, 2, 3, 4, 5, 6, 7};
    pthread_t threads[8];
    for (int n = 0; n < 8; n++)
        CHECK(pthread_create(&threads[n], NULL, waits, &ways[n]) == 0);
    poll(NULL, 0, 100);
    for (int n = 0; n < 8; n++)
        CHECK(pthread_cancel(threads[n]) == 0);
    for (int n = 0; n < 8; n++) {
        void *result;
        CHECK(pthread_join(threads[n], &result) == 0 && (result == PTHREAD_CANCELED || n == 6));
    }
    CHECK(gv_set(node, "a", "b", 0) == 0 && gv_leave(node, LONG) == 0);
}

static void *waits_briefly(void *unused) {
    for (int n = 0; n < 1000; n++)
        gv_free(gv_next_event(events, 10));
    return unused;
}

static void loop_of_short_waits_is_canceled(void) {
    node = START(LISTEN);
    events = quiet_events();
    CHECK(!gv_next_event(events, 0));
    pthread_t thread;
    void *result;
    CHECK(pthread_create(&thread, NULL, waits_briefly, NULL) == 0 && pthread_cancel(thread) == 0);
    CHECK(pthread_join(thread, &result) == 0 && result == PTHREAD_CANCELED);
}

static void ignore(int number) { (void)number; }

static void handled_signals_end_waits(void) {
    node = START(LISTEN);
    gv_node *joining = START("seed", "127.0.0.1:1");
    timer_t timer;
    struct sigevent event = {.sigev_notify = SIGEV_SIGNAL, .sigev_signo = SIGTERM};
    struct itimerspec often = {{0, 20000000}, {0, 20000000}};
    CHECK(gv_offer(node, "cmd:slow") && signal(SIGTERM, ignore) != SIG_ERR);
    CHECK(timer_create(CLOCK_MONOTONIC, &event, &timer) == 0 && timer_settime(timer, 0, &often, NULL) == 0);
#define INTERRUPTED(failed) CHECK((failed) && fails_with("interrupted"))
    INTERRUPTED(!gv_next_event(quiet_events(), -1));
    INTERRUPTED(!gv_next_call(gv_offer(node, "cmd:wait"), -1));
    INTERRUPTED(!gv_next_change(gv_watch(node, "none"), -1));
    INTERRUPTED(!gv_next_change(gv_shared_watch(node, "none"), LONG));
    INTERRUPTED(!gv_next_message(gv_subscribe_topic(node, "none"), -1));
    INTERRUPTED(!gv_next_line(gv_take_log(GV_LOG_OFF), -1));
    INTERRUPTED(!gv_result(gv_act_soon(node, "cmd:slow", NULL, NULL, LONG), -1));
    INTERRUPTED(gv_wait_for(node, "cmd:none", -1) == -1);
    INTERRUPTED(gv_join(node, (const char *[]){"127.0.0.1:1", NULL}, -1) == -1);
    INTERRUPTED(gv_wait_joined(joining, -1) == -1);
    INTERRUPTED(gv_publish(joining, "deploys", "v1", -1) == -1);
    INTERRUPTED(gv_shared_set(joining, "a", "b", 0, -1) == -1);
    INTERRUPTED(!gv_find(joining, ""));
}

static void closing_leaves_the_cluster(void) {
    node = START(LISTEN);
    gv_node *other = START("seed", gv_addr(node));
    CHECK(gv_wait_joined(other, LONG) == 1);
    events = gv_subscribe(other, "none");
    gv_close(node);
    gv_event *event;
    do {
        CHECK((event = gv_next_event(events, LONG)));
    } while (event->kind != GV_PEER_LEFT);
}

static void *reads(void *unused) {
    for (gv_entry **found; (found = gv_find(node, ""));)
        gv_free(found);
    /* The handle stays valid until the node has left, because handlers need it. */
    CHECK(strcmp(gv_error_code(), "stopped") == 0 || fails_with("closed"));
    for (gv_event *event; (event = gv_next_event(events, -1));)
        gv_free(event);
    return unused;
}

static void handles_are_freed_while_others_use_them(void) {
    for (int round = 0; round < 20; round++) {
        node = START("set", "a=1", "set", "b=2");
        events = gv_subscribe(node, "");
        pthread_t threads[4];
        for (int n = 0; n < 4; n++)
            CHECK(pthread_create(&threads[n], NULL, reads, NULL) == 0);
        poll(NULL, 0, 5);
        gv_unsubscribe(events);
        gv_close(node);
        gv_close(node);
        for (int n = 0; n < 4; n++)
            CHECK(pthread_join(threads[n], NULL) == 0);
    }
}

static void plug_in_stays_loaded(void) {
    void *loaded = dlopen(plug_in, RTLD_NOW);
    CHECK(loaded && dlclose(loaded) == 0 && !dlopen(plug_in, RTLD_NOW | RTLD_NOLOAD));
    loaded = dlopen(plug_in, RTLD_NOW);
    void *(*run)(void *) = (void *(*)(void *))dlsym(loaded, "run");
    pthread_t thread;
    CHECK(pthread_create(&thread, NULL, run, NULL) == 0 && pthread_join(thread, NULL) == 0);
    CHECK(dlclose(loaded) == 0 && dlopen(plug_in, RTLD_NOW | RTLD_NOLOAD));
}

static void write_key(const char *path, const char *key) {
    umask(077);
    FILE *file = fopen(path, "w");
    CHECK(file && fputs(key, file) >= 0 && fclose(file) == 0);
}

static void key_file_is_followed_after_chdir(void) {
    char folder[] = "/tmp/grapevine-XXXXXX", path[100];
    CHECK(mkdtemp(folder) && chdir(folder) == 0 && sprintf(path, "%s/keys", folder));
    write_key(path, "5Hq0mXk2b1T7cYw9eRzA3uLd8sVn4JfPgKo6iBtCyWE=");
    node = START("key_file", "keys");
    CHECK(node && chdir("/") == 0);
    write_key(path, "Zr8Qw1eN5aT3yU7iOp2sDf6gHj0kLx4cVb9mMn1BvCQ=");
    CHECK(gv_wait_joined(START("key_file", path, "seed", gv_addr(node)), LONG) == 1);
    CHECK(unlink(path) == 0 && rmdir(folder) == 0);
}

static int orphan_pipe[2];

static void crashes_and_leaves_a_child_behind(void) {
    int started[2];
    char byte;
    node = START("data_dir", ".");
    CHECK(gv_shared_set(node, "a", "b", 0, LONG) == 0 && pipe(started) == 0);
    if (fork() == 0) {
        CHECK(close(started[1]) == 0 && close(orphan_pipe[1]) == 0);
        _exit(read(orphan_pipe[0], &byte, 1));
    }
    CHECK(close(started[1]) == 0 && read(started[0], &byte, 1) == 0);
    _exit(0);
}

static void child_does_not_keep_the_data_directory_locked(void) {
    char folder[] = "/tmp/grapevine-XXXXXX";
    CHECK(mkdtemp(folder) && chdir(folder) == 0 && pipe(orphan_pipe) == 0);
    in_child(crashes_and_leaves_a_child_behind);
    node = START("data_dir", ".");
    CHECK(node && !START("data_dir", ".") && fails_with("data_dir"));
    CHECK(unlink("lock") == 0 && unlink("peers") == 0 && unlink("shared-keys") == 0);
    CHECK(rmdir(folder) == 0);
    CHECK(gv_shared_set(node, "a", "c", 0, LONG) == -1 && fails_with("not_saved"));
}

static void saved_keys_are_readable_offline(void) {
    char folder[] = "/tmp/grapevine-XXXXXX";
    CHECK(mkdtemp(folder) && chdir(folder) == 0);
    node = START("data_dir", ".");
    CHECK(gv_shared_set(node, "a", "b", 0, LONG) == 0);
    gv_close(node);
    node = START("data_dir", ".", "seed", "127.0.0.1:1");
    CHECK(gv_shared_get(node, "a") && !gv_shared_get(node, "other") && fails_with("not_found"));
    CHECK(gv_shared_set(node, "other", "default", 0, -1) == -1 && fails_with("not_joined"));
    CHECK(unlink("lock") == 0 && unlink("peers") == 0 && unlink("shared-keys") == 0);
    CHECK(rmdir(folder) == 0);
}

static void warnings_go_to_standard_error(void) {
    int ends[2], error = dup(2);
    char text[1000] = "";
    CHECK(pipe(ends) == 0 && dup2(ends[1], 2) == 2);
    node = START("seed", "127.0.0.1:1");
    CHECK(read(ends[0], text, sizeof text - 1) > 0 && dup2(error, 2) == 2);
    CHECK(strstr(text, "grapevine: ") == text && strstr(text, "seed"));
}

static void leaving_answers_a_slow_call(void) {
    node = START(LISTEN);
    gv_node *caller = START("seed", gv_addr(node));
    calls = gv_offer(node, "cmd:slow");
    CHECK(gv_wait_for(caller, "cmd:slow", LONG) == 1);
    gv_pending *pending = gv_act_soon(caller, "cmd:slow", NULL, NULL, LONG);
    gv_call *call = gv_next_call(calls, LONG);
    CHECK(call && gv_leave_soon(node, LONG) == 0);
    poll(NULL, 0, 1500);
    CHECK(gv_reply(calls, call->id, "{}") == 0 && gv_result(pending, LONG));
}

static void *relays(void *unused) {
    for (gv_call *call; (call = gv_next_call(calls, -1)); gv_free(call))
        if (strstr(call->message, "inner") || gv_act(node, "role:relay,cmd:inner", LONG))
            gv_reply(calls, call->id, "{}");
    return unused;
}

static void more_calls_than_workers_call_each_other(void) {
    node = START(LISTEN, "service.workers", "2");
    gv_node *caller = START("seed", gv_addr(node));
    calls = gv_offer(node, "role:relay");
    CHECK(gv_wait_for(caller, "role:relay", LONG) == 1);
    pthread_t thread;
    gv_pending *pending[40];
    for (int n = 0; n < 41; n++)
        CHECK(pthread_create(&thread, NULL, relays, NULL) == 0);
    for (int n = 0; n < 40; n++)
        pending[n] = gv_act_soon(caller, "role:relay", NULL, NULL, LONG);
    for (int n = 0; n < 40; n++)
        CHECK(gv_result(pending[n], -1));
}

/* Thread-local variables are gone by then. */
static void calls_and_leaves(void) {
    if (!gv_act(node, "role:relay,cmd:inner", LONG) || gv_leave(node, LONG) != 0)
        _exit(1);
}

static void node_is_used_at_exit(void) {
    node = START(LISTEN);
    calls = gv_offer(node, "role:relay");
    pthread_t thread;
    CHECK(pthread_create(&thread, NULL, relays, NULL) == 0 && gv_act(node, "role:relay,cmd:inner", LONG));
    CHECK(atexit(calls_and_leaves) == 0);
}

/* Stands in for the system's resolver. A lookup of "slow.test" waits for a name server forever,
 * and any other holds a lock until just after the next fork has begun. */
static _Atomic int lookups, resolver_is_locked, fork_has_begun;

int getaddrinfo(const char *name, const char *port, const struct addrinfo *hints, struct addrinfo **found) {
    (void)port, (void)hints, (void)found;
    resolver_is_locked = strcmp(name, "slow.test") != 0;
    lookups++;
    while (!fork_has_begun || !resolver_is_locked)
        poll(NULL, 0, 1);
    poll(NULL, 0, 20);
    resolver_is_locked = 0;
    return EAI_NONAME;
}

static void begin_fork(void) { fork_has_begun = 1; }

static void can_look_up(void) { CHECK(!resolver_is_locked); }

static void fork_during_a_lookup(void) {
    CHECK(pthread_atfork(begin_fork, NULL, NULL) == 0);
    while (!lookups)
        poll(NULL, 0, 1);
    in_child(can_look_up);
}

static void fork_waits_for_the_lookup_of_a_seed(void) {
    CHECK(START("seed", "seed.test:1"));
    fork_during_a_lookup();
}

static void fork_waits_for_the_lookup_of_a_provider(void) {
    node = START("client", "provider.test:1=cmd:far");
    CHECK(node && gv_act_soon(node, "cmd:far", NULL, NULL, LONG));
    fork_during_a_lookup();
}

static void slow_lookup_delays_only_one_fork(void) {
    CHECK(START("seed", "slow.test:1"));
    fork_during_a_lookup();
    /* If each of them waited, the alarm would go off. */
    for (int n = 0; n < 300; n++)
        in_child(can_look_up);
}

static void daemonizes(void) {
    int own[2];
    char byte;
    for (int fd = 3; fd < 64; fd++)
        close(fd);
    CHECK(socketpair(AF_UNIX, SOCK_STREAM, 0, own) == 0);
    for (int fd = own[1] + 1; fd < 64; fd++)
        CHECK(dup2(own[1], fd) == fd);
    gv_close(START(LISTEN));
    CHECK(recv(own[0], &byte, 1, MSG_DONTWAIT) == -1);
}

static void child_does_not_wake_the_parents_log(void) {
    CHECK(!gv_next_line(gv_take_log(GV_LOG_WARNING), 0));
    in_child(daemonizes);
}

static int error_pipe[2], write_delay, way_to_exit;

/* Makes standard error slow, or blocks it if the delay is negative. */
ssize_t write(int fd, const void *bytes, size_t size) {
    if (fd == 2)
        poll(NULL, 0, write_delay);
    return syscall(SYS_write, fd, bytes, size);
}

static void loses_keys_and_exits(void) {
    node = gv_start(NULL);
    CHECK(gv_shared_set(node, "a", "b", 0, 0) == 0 && dup2(error_pipe[1], 2) == 2);
    switch (way_to_exit) {
    case 0: gv_close(node), _exit(0);
    case 1: gv_leave(node, LONG), _exit(0);
    }
    events = quiet_events();
    CHECK(gv_leave_soon(node, LONG) == 0);
    while (gv_next_event(events, LONG))
        continue;
}

static void last_warning_appears_unless_standard_error_is_blocked(void) {
    CHECK(pipe2(error_pipe, O_NONBLOCK) == 0);
    for (way_to_exit = 0; way_to_exit < 3; way_to_exit++) {
        char text[1000] = "";
        write_delay = 100;
        in_child(loses_keys_and_exits);
        CHECK(read(error_pipe[0], text, sizeof text - 1) > 0 && strstr(text, "lost"));
    }
    write_delay = -1;
    in_child(loses_keys_and_exits);
}

static void floating_point_modes_do_not_matter(void) {
    gv_node *seed = gv_start(NULL);
    for (int n = 0; n < 1000; n++) {
        char key[16];
        snprintf(key, sizeof key, "k/%d", n);
        CHECK(gv_shared_set(seed, key, "a value of some length", 0, 0) == 0);
    }
#ifdef __GLIBC__
    feenableexcept(FE_INVALID | FE_DIVBYZERO | FE_OVERFLOW | FE_INEXACT);
    int traps = fegetexcept();
#endif
    CHECK(fesetround(FE_DOWNWARD) == 0);
    node = START("seed", gv_addr(seed));
    CHECK(gv_wait_joined(node, LONG) == 1 && gv_set_json(node, "share", "0.1", 0) == 0);
    CHECK(strcmp(gv_get(node, NULL, "share"), "0.1") == 0);
    CHECK(gv_close(node) == 0 && fegetround() == FE_DOWNWARD);
#ifdef __GLIBC__
    CHECK(fegetexcept() == traps);
#endif
}

static void closed_standard_streams_are_not_reused(void) {
    struct stat null, stream;
    CHECK(stat("/dev/null", &null) == 0);
    for (int round = 0; round < 2; round++) {
        for (int fd = 0; fd < 3; fd++)
            close(fd);
        CHECK(START(LISTEN));
        for (int fd = 0; fd < 3; fd++)
            CHECK(fstat(fd, &stream) == 0 && stream.st_rdev == null.st_rdev);
    }
}

static void closing_reports_a_lost_write(void) {
    gv_node *peer = gv_start(NULL);
    node = START("seed", gv_addr(peer), "detector.tolerance", "300");
    CHECK(gv_take_log(GV_LOG_ERROR) && gv_wait_joined(node, LONG) == 1 && gv_stop(peer) == 0);
    CHECK(gv_shared_set(node, "mode", "read-only", 0, 0) == 0);
    CHECK(gv_close(node) == -1 && fails_with("not_replicated"));
    CHECK(gv_close(node) == 0 && gv_close(peer) == 0);
}

static void network_address_needs_a_key_or_permission(void) {
#define NETWORK "bind", "0.0.0.0:0", "advertise", "127.0.0.1"
    CHECK(gv_take_log(GV_LOG_ERROR) && setenv("GRAPEVINE_ALLOW_PLAINTEXT", "true", 1) == 0);
    CHECK(!START(NETWORK) && fails_with("config"));
    CHECK(strstr(gv_error(), "grapevine keygen") && strstr(gv_error(), "`allow_plaintext`"));
    CHECK(START(NETWORK, "allow_plaintext", "true"));
    char path[] = "/tmp/grapevine-keys-XXXXXX";
    CHECK(dprintf(mkstemp(path), "q2Zk+V7cXw9RtB1mYh/4LpAs8EdGj0NuKf3oIi6TyCw=\n") > 0);
    node = START(NETWORK, "key_file", path);
    CHECK(unlink(path) == 0 && node);
}

int main(int argc, char **argv) {
    alarm(600); /* ends a test that hangs */
    CHECK(argc == 2);
    plug_in = argv[1];
    in_child(child_keeps_no_ports_or_connections);
    in_child(child_starts_a_node_after_the_parent_has_closed_its_own);
    in_child(waiting_threads_are_cancelled);
    in_child(loop_of_short_waits_is_canceled);
    in_child(handled_signals_end_waits);
    in_child(closing_leaves_the_cluster);
    in_child(handles_are_freed_while_others_use_them);
    in_child(plug_in_stays_loaded);
    in_child(key_file_is_followed_after_chdir);
    in_child(child_does_not_keep_the_data_directory_locked);
    in_child(saved_keys_are_readable_offline);
    in_child(warnings_go_to_standard_error);
    in_child(leaving_answers_a_slow_call);
    in_child(more_calls_than_workers_call_each_other);
    in_child(node_is_used_at_exit);
    in_child(fork_waits_for_the_lookup_of_a_seed);
    in_child(fork_waits_for_the_lookup_of_a_provider);
    in_child(slow_lookup_delays_only_one_fork);
    in_child(child_does_not_wake_the_parents_log);
    in_child(last_warning_appears_unless_standard_error_is_blocked);
    in_child(floating_point_modes_do_not_matter);
    in_child(closed_standard_streams_are_not_reused);
    in_child(closing_reports_a_lost_write);
    in_child(network_address_needs_a_key_or_permission);
    puts("the C library is a good guest");
}
