/* The C worker of the chaos test. ../README.md describes what every worker does. */
#include <fcntl.h>
#include <grapevine.h>
#include <inttypes.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

enum { THREADS_PER_OFFER = 4, CANCEL_MS = 50, LINE = 1024, REPORT = 16384 };

typedef struct {
    const char *pattern;
    gv_calls *offer;
} served_action;

static const char *name;
static int ledger;
static gv_node *node;
/* Each call holds a read lock, so that the process can wait for all of them before it exits. */
static pthread_rwlock_t calls_under_way = PTHREAD_RWLOCK_INITIALIZER;

static int is(const char *text, const char *other) { return strcmp(text, other) == 0; }

static void sleep_ms(long time) {
    struct timespec duration = {time / 1000, time % 1000 * 1000000};
    nanosleep(&duration, NULL);
}

static void spawn(void *(*function)(void *), void *argument) {
    pthread_t thread;
    if (pthread_create(&thread, NULL, function, argument) != 0) abort();
    pthread_detach(thread);
}

static void record(const char *event, const char *id, const char *data) {
    char line[REPORT + LINE];
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    int length = snprintf(line, sizeof line, "%ld.%03ld %s %s %s %s\n", (long)now.tv_sec,
                          now.tv_nsec / 1000000, name, event, id, data);
    if (write(ledger, line, length) != length) abort();
}

/* Returns whether the call has succeeded. `parent` is the call being answered, or NULL. */
static int call(const char *command, const gv_call *parent) {
    char verb[16], option[16], action[32], pool[32], plan[512], id[32];
    int timeout;
    sscanf(command, "%15s %d %15s %31s %31s %511[^\n]", verb, &timeout, option, action, pool, plan);
    sscanf(plan, "%31s", id);

    char message[LINE], options[LINE] = "{}";
    snprintf(message, LINE, "{\"chaos\":\"%s\",\"pool\":\"%s\",\"plan\":\"%s\"}", action, pool,
             plan);
    if (is(option, "idempotent")) strcpy(options, "{\"idempotent\":true}");
    if (is(option, "shard")) snprintf(options, LINE, "{\"shard\":\"%s\"}", id);
    if (parent) {
        snprintf(options, LINE, "{\"for_call\":%" PRIu64 "%s%s}", parent->id,
                 is(option, "detached") ? ",\"detached\":true" : "",
                 is(option, "prior") ? ",\"prior\":true" : "");
    }

    pthread_rwlock_rdlock(&calls_under_way);
    record("issued", id, "{}");
    char report[REPORT] = "";
    char *result = NULL;
    const char *data = getenv("CHAOS_DATA");
    if (is(verb, "tell-all")) {
        int sent = gv_tell_all(node, message, data, options, timeout);
        if (sent >= 0) snprintf(report, REPORT, "{\"sent\":%d}", sent);
    } else if (is(verb, "act-all")) {
        result = gv_act_all(node, message, data, options, timeout);
    } else if (is(option, "cancel")) {
        gv_pending *pending = gv_act_soon(node, message, data, options, timeout);
        if (pending) result = gv_result(pending, CANCEL_MS);
        if (!result && is(gv_error_code(), "timed_out")) strcpy(report, "{\"canceled\":true}");
        gv_abandon(pending);
    } else {
        result = gv_act_with(node, message, data, options, timeout);
    }
    if (result) {
        const char *key = ",\"padding\":\"";
        char *padding = strstr(result, key);
        if (padding) {
            const char *rest = strchr(padding + strlen(key), '"') + 1;
            memmove(padding, rest, strlen(rest) + 1);
        }
        snprintf(report, REPORT, "{\"%s\":%s}", is(verb, "act") ? "result" : "answers", result);
        gv_free(result);
    }
    int has_failed = is(report, "");
    if (has_failed) {
        const char *details = gv_error_details();
        snprintf(report, REPORT, "{\"error\":{\"code\":\"%s\",\"not_run\":%s,\"details\":%s}}",
                 gv_error_code(), gv_error_not_run() ? "true" : "false",
                 details ? details : "null");
    }
    record("ended", id, report);
    pthread_rwlock_unlock(&calls_under_way);
    return !has_failed;
}

static void answer(served_action *action, const gv_call *incoming, const char *id, long padding) {
    gv_calls *offer = action->offer;
    char *result = malloc(LINE + padding);
    char *end = result + sprintf(result, "{\"id\":\"%s\",\"by\":\"%s\"", id, name);
    end += sprintf(end, ",\"pattern\":\"%s\"", action->pattern);
    if (padding) {
        end += sprintf(end, ",\"padding\":\"");
        memset(end, 'x', padding);
        end += padding;
        *end++ = '"';
    }
    strcpy(end, "}");
    if (gv_reply(offer, incoming->id, result) < 0) {
        gv_reply_error(offer, incoming->id, "chaos", "the result was not accepted");
    }
    free(result);
}

static void handle(served_action *action, const gv_call *incoming) {
    gv_calls *offer = action->offer;
    char id[32], behavior[16], rest[512], data[LINE];
    long number;
    sscanf(strstr(incoming->message, "\"plan\""), "\"plan\": \"%31s %15s %ld %511[^\"]", id,
           behavior, &number, rest);
    if (is(behavior, "refuse")) {
        record("refused", id, "{}");
        gv_reply_error_with(offer, incoming->id, "chaos", "refused", NULL, 1);
        return;
    }
    snprintf(data, sizeof data, "{\"left\":%" PRIu64 ",\"pattern\":\"%s\"}", incoming->timeout,
             action->pattern);
    record("started", id, data);
    if (is(behavior, "exit")) _exit(3);
    if (is(behavior, "hang")) return;

    int is_victim = is(rest, name);
    int has_victim = is(behavior, "fail-on") || is(behavior, "hang-on");
    int fails = is(behavior, "fail") || is(behavior, "throw");
    if (has_victim && !is_victim) sleep_ms(20);
    if (is(behavior, "fail-on") && is_victim) fails = 1;
    if (is(behavior, "hang-on") && is_victim) sleep_ms(number);
    if (is(behavior, "sleep") || is(behavior, "late") || is(behavior, "nest")) sleep_ms(number);
    if (is(behavior, "nest")) fails = !call(rest, incoming);
    record("finished", id, "{}");

    if (is(behavior, "unencodable")) {
        fails = gv_reply(offer, incoming->id, number % 2 ? "{\"cut\":" : "\xff") < 0;
    }
    int is_padded = is(behavior, "large") || is(behavior, "oversized");
    if (fails) gv_reply_error(offer, incoming->id, "chaos", "failed");
    else answer(action, incoming, id, is_padded ? number : 0);
}

static void *serve(void *argument) {
    served_action *action = argument;
    gv_call *incoming;
    while ((incoming = gv_next_call(action->offer, -1))) {
        handle(action, incoming);
        gv_free(incoming);
    }
    return NULL;
}

static void *run_command(void *command) {
    call(command, NULL);
    free(command);
    return NULL;
}

static void *read_commands(void *input) {
    char command[LINE];
    while (fgets(command, LINE, input)) spawn(run_command, strdup(command));
    _exit(1);
}

int main(int count, char **patterns) {
    sigset_t signals;
    sigemptyset(&signals);
    sigaddset(&signals, SIGTERM);
    pthread_sigmask(SIG_BLOCK, &signals, NULL);
    name = getenv("CHAOS_WORKER");
    ledger = open(getenv("CHAOS_LEDGER"), O_WRONLY | O_APPEND);

    const char *settings[32] = {strtok(strdup(getenv("CHAOS_SETTINGS")), "= ")};
    for (int i = 1; i < 31 && settings[i - 1]; i++) settings[i] = strtok(NULL, "= ");
    node = gv_start(settings);
    if (!node) {
        fprintf(stderr, "%s\n", gv_error());
        return 1;
    }
    for (int i = 1; i < count; i++) {
        served_action *action = malloc(sizeof *action);
        action->pattern = patterns[i];
        action->offer = gv_offer(node, patterns[i]);
        for (int j = 0; j < THREADS_PER_OFFER; j++) spawn(serve, action);
    }
    record("ready", "-", "{}");
    spawn(read_commands, stdin);

    int received;
    sigwait(&signals, &received);
    sleep_ms(1000);
    if (gv_leave(node, -1) < 0) fprintf(stderr, "%s\n", gv_error());
    pthread_rwlock_wrlock(&calls_under_way);
    _exit(0);
}
