/* The C client. ../members.py describes the protocol. */
#define _POSIX_C_SOURCE 200809L
#include <grapevine.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define TIMEOUT 60000
#define PATTERN "cmd:echo"
#define TOPIC "news"
#define MAX_WORDS 64
#define MAX_RESULTS 4096

static gv_node *node;
static gv_messages *messages;
static gv_changes *followed;
static char *values[2];

/* The results of the latest action, and the library's allocations that they point into. */
static const char *results[MAX_RESULTS];
static size_t result_count;
static void *allocations[MAX_RESULTS];
static size_t allocation_count;

static void check(int is_ok, const char *what) {
    if (is_ok) return;
    fprintf(stderr, "%s failed; the last error was: %s\n", what, gv_error());
    exit(1);
}

static void *keep(void *allocation) {
    check(allocation != NULL && allocation_count < MAX_RESULTS, "getting a result");
    allocations[allocation_count++] = allocation;
    return allocation;
}

static void report(const char *json) {
    check(result_count < MAX_RESULTS, "storing a result");
    results[result_count++] = json;
}

static void clear_results(void) {
    while (allocation_count > 0) gv_free(allocations[--allocation_count]);
    result_count = 0;
}

static void print_results(void) {
    putchar('[');
    for (size_t i = 0; i < result_count; i++) printf("%s%s", i > 0 ? "," : "", results[i]);
    puts("]");
}

/* --- Actions. Each takes the request's arguments, and the value whose turn it is. --- */

typedef struct {
    const char *const *arguments;
    const char *key;
    const char *value;
} turn;

static void load(const turn *t) {
    for (int i = 0; i < 2; i++) {
        free(values[i]);
        values[i] = strdup(t->arguments[i]);
    }
}

static void start(const turn *t) {
    static char addr[100];
    node = gv_start(t->arguments);
    check(node != NULL && gv_wait_joined(node, TIMEOUT) == 1, "start");
    snprintf(addr, sizeof addr, "\"%s\"", gv_addr(node));
    report(addr);
}

static void set(const turn *t) { check(gv_set_json(node, t->key, t->value, 0) == 0, "set"); }

static void get(const turn *t) {
    const gv_entry *entry = keep(gv_get_entry(node, NULL, t->key));
    report(entry->json);
}

static void find(const turn *t) {
    for (gv_entry **entry = keep(gv_find(node, t->key)); *entry; entry++) report((*entry)->json);
}

static void watch(const turn *t) {
    gv_changes *changes = gv_watch(node, t->key);
    gv_change *change;
    while ((change = gv_next_change(changes, 0))) {
        keep(change);
        report(change->entry->json);
    }
    gv_unwatch(changes);
}

static void follow(const turn *t) {
    followed = gv_watch(node, t->key);
    gv_change *change;
    while ((change = gv_next_change(followed, 0))) gv_free(change);
}

static void burst(const turn *t) {
    int count = atoi(t->arguments[1]);
    for (int i = 0; i < count; i++) {
        char key[100];
        snprintf(key, sizeof key, "%s%04d", t->key, i);
        check(gv_set_json(node, key, t->value, 0) == 0, "set");
    }
    for (int i = 0; i < count; i++) {
        const gv_change *change = keep(gv_next_change(followed, TIMEOUT));
        report(change->entry->json);
    }
}

static void share(const turn *t) {
    check(gv_shared_set_json(node, t->key, t->value, 0, TIMEOUT) == 0, "share");
    const gv_entry *entry = keep(gv_shared_get_entry(node, t->key));
    report(entry->json);
}

static void subscribe(const turn *t) {
    (void)t;
    messages = gv_subscribe_topic(node, TOPIC);
    check(messages != NULL, "subscribe");
}

static void publish(const turn *t) {
    check(gv_publish_json(node, TOPIC, t->value, TIMEOUT) == 0, "publish");
}

static void receive(const turn *t) {
    (void)t;
    const gv_message *message = keep(gv_next_message(messages, TIMEOUT));
    check(message->missed == 0, "receiving every message");
    report(message->json);
}

static void *answer_calls(void *calls) {
    gv_call *call;
    while ((call = gv_next_call(calls, -1))) {
        check(gv_reply(calls, call->id, call->message) == 0, "reply");
        gv_free(call);
    }
    return NULL;
}

static void serve(const turn *t) {
    (void)t;
    pthread_t thread;
    gv_calls *calls = gv_offer(node, PATTERN);
    check(calls != NULL && pthread_create(&thread, NULL, answer_calls, calls) == 0, "serve");
    pthread_detach(thread);
}

static void discover(const turn *t) {
    (void)t;
    check(gv_wait_for(node, PATTERN, TIMEOUT) == 1, "discover");
}

static void call(const turn *t) {
    report(keep(gv_act_with(node, PATTERN, t->value, NULL, TIMEOUT)));
}

typedef void action(const turn *);

static action *action_named(const char *name) {
    static const struct {
        const char *name;
        action *perform;
    } actions[] = {
        {"load", load},       {"start", start},     {"set", set},     {"get", get},
        {"find", find},       {"watch", watch},     {"share", share}, {"subscribe", subscribe},
        {"publish", publish}, {"receive", receive}, {"serve", serve}, {"discover", discover},
        {"call", call},       {"follow", follow},   {"burst", burst},
    };
    for (size_t i = 0; i < sizeof actions / sizeof *actions; i++) {
        if (strcmp(actions[i].name, name) == 0) return actions[i].perform;
    }
    fprintf(stderr, "unknown action: %s\n", name);
    exit(1);
}

static void handle(char *line) {
    const char *words[MAX_WORDS + 1] = {NULL};
    size_t count = 0;
    for (char *word = strtok(line, "\t\n"); word && count < MAX_WORDS; word = strtok(NULL, "\t\n")) {
        words[count++] = word;
    }
    check(count >= 2, "reading a request");
    if (strcmp(words[0], "result") == 0) {
        print_results();
        return;
    }
    action *perform = action_named(words[0]);
    for (long left = atol(words[1]) - 1; left >= 0; left--) {
        clear_results();
        perform(&(turn){.arguments = words + 2, .key = words[2], .value = values[left % 2]});
    }
    puts("ok");
}

int main(void) {
    char *line = NULL;
    size_t capacity = 0;
    while (getline(&line, &capacity, stdin) > 0) {
        handle(line);
        fflush(stdout);
    }
    free(line);
    check(gv_close(node) == 0, "close");
    return 0;
}
