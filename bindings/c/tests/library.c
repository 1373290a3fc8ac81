/* Uses every function of the library, from two nodes in one process. Valid C99 and C++17. */
#include <grapevine.h>

#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include "check.h"

static gv_node *start(const char *seed) {
    const char *settings[] = {"bind", "127.0.0.1:0", "interval", "100ms", "listen", "127.0.0.1:0",
                              "set", "zone=eu-1", seed ? "seed" : NULL, seed, NULL};
    gv_node *node = gv_start(settings);
    CHECK(node);
    return node;
}

static void invalid_arguments_are_explained(void) {
    const char *unknown[] = {"colour", "red", NULL}, *wrong[] = {"interval", "soon", NULL}, *odd[] = {"bind", NULL};
    CHECK(!gv_start(unknown) && fails_with("config") && strstr(gv_error(), "colour"));
    CHECK(!gv_start(wrong) && fails_with("config") && strstr(gv_error(), "500ms"));
    CHECK(!gv_start(odd) && fails_with("config"));
    CHECK(gv_set(NULL, "a", "b", 0) == -1 && fails_with("config"));
    gv_node *node = gv_start(NULL);
    CHECK(node);
    CHECK(gv_set(node, NULL, "b", 0) == -1 && fails_with("config"));
    CHECK(gv_set(node, "a", "\xff", 0) == -1 && fails_with("config"));
    CHECK(gv_set(node, "grapevine/a", "b", 0) == -1 && fails_with("reserved_key"));
    CHECK(gv_set_json(node, "a", "{", 0) == -1 && fails_with("encode"));
    CHECK(!gv_get(node, "somewhere", "a") && fails_with("not_found"));
    const char *nobody[] = {"127.0.0.1:1", NULL};
    CHECK(gv_join(node, nobody, 50) == -1 && fails_with("not_joined") && strstr(gv_error(), "does not answer"));
    CHECK(gv_join(node, NULL, 50) == -1 && strstr(gv_error(), "gv_wait_joined"));
    CHECK(gv_join(node, nobody + 1, 50) == -1 && fails_with("config"));
    CHECK(!gv_get(node, NULL, "a") && fails_with("not_found"));
    CHECK(!gv_act(node, "role:none", 100) && fails_with("act_not_found"));
    gv_close(node);
    gv_close(NULL);
    gv_unsubscribe(NULL);
    gv_withdraw(NULL);
    gv_free(NULL);
}

/* Waits for an event in a loop around poll, as a daemon does. */
static void wait_for(gv_events *events, gv_event_kind kind, const char *key) {
    for (;;) {
        struct pollfd ready = {gv_events_fd(events), POLLIN, 0};
        CHECK(poll(&ready, 1, LONG) == 1);
        gv_event *event;
        while ((event = gv_next_event(events, 0))) {
            int found = event->kind == kind && (!key || strcmp(event->key, key) == 0);
            if (found && kind == GV_UPDATE)
                CHECK(strcmp(event->kind_name, "update") == 0 && event->peer && event->value && event->number > 0);
            gv_free(event);
            if (found)
                return;
        }
        CHECK(fails_with("timed_out"));
    }
}

static void keys_and_members_reach_the_other_node(gv_node *first, gv_node *second) {
    gv_events *events = gv_subscribe(second, "service/");
    CHECK(events);
    CHECK(gv_set(first, "service/web", "10.0.0.7:80", 0) == 0);
    wait_for(events, GV_UPDATE, "service/web");
    CHECK(gv_set_json(first, "service/load", "{\"now\": 0.5}", 60000) == 0);
    wait_for(events, GV_UPDATE, "service/load");

    /* A later subscription begins with the current state. */
    gv_events *later = gv_subscribe(second, "service/l");
    wait_for(later, GV_PEER_ALIVE, NULL);
    wait_for(later, GV_UPDATE, "service/load");
    gv_unsubscribe(later);

    gv_changes *changes = gv_watch(second, "view");
    for (int kind = GV_ADDED; kind <= GV_REMOVED; kind++) {
        struct pollfd ready = {gv_changes_fd(changes), POLLIN, 0};
        const char *value = kind == GV_ADDED ? "old" : "new";
        CHECK(!gv_next_change(changes, 0) && fails_with("timed_out") && poll(&ready, 1, 0) == 0);
        CHECK((kind == GV_REMOVED ? gv_delete(first, "view") : gv_set(first, "view", value, 0)) >= 0);
        CHECK(poll(&ready, 1, LONG) == 1);
        gv_change *change = gv_next_change(changes, LONG);
        CHECK(change && (int)change->kind == kind && strcmp(change->entry->value, value) == 0);
        gv_free(change);
    }
    gv_unwatch(changes);

    gv_entry *entry = gv_get_entry(second, gv_addr(first), "service/load");
    CHECK(entry && strcmp(entry->json, "{\"now\":0.5}") == 0 && entry->ttl > 0 && entry->ttl <= 60000);
    gv_free(entry);
    gv_entry **found = gv_find(second, "service/w");
    CHECK(found && found[0] && !found[1] && found[0]->ttl == -1);
    CHECK(strcmp(found[0]->value, "10.0.0.7:80") == 0 && strcmp(found[0]->json, "\"10.0.0.7:80\"") == 0);
    gv_free(found);
    found = gv_find_key(second, "service/w");
    CHECK(found && !found[0]);
    gv_free(found);
    found = gv_find_key(second, "service/web");
    CHECK(found && found[0] && !found[1]);
    gv_free(found);

    gv_member **members = gv_members(second, NULL);
    CHECK(members && members[0]->is_self && members[1] && !members[2]);
    CHECK(strcmp(members[1]->peer, gv_addr(first)) == 0 && members[1]->state == GV_ALIVE && members[1]->generation > 0);
    CHECK(members[0]->rtt == -1 && members[0]->path_age == -1 && !members[0]->congested);
    CHECK(members[1]->rtt >= members[1]->min_rtt && members[1]->min_rtt >= 0 && members[1]->path_age >= 0);
    gv_free(members);

    CHECK(gv_delete(first, "service/web") == 0 && gv_delete(first, "service/web") == 0);
    wait_for(events, GV_DELETE, "service/web");
    gv_unsubscribe(events);
}

static void expect_change(gv_changes *changes, gv_change_kind kind, const char *value) {
    struct pollfd ready = {gv_changes_fd(changes), POLLIN, 0};
    CHECK(poll(&ready, 1, LONG) == 1);
    gv_change *change = gv_next_change(changes, LONG);
    CHECK(change && change->kind == kind && strcmp(change->entry->value, value) == 0);
    gv_free(change);
}

static void shared_edits_have_conditions_and_notes(void) {
    gv_node *node = start(NULL);
    gv_changes *changes = gv_shared_watch(node, "k");
    char *version = NULL;
    gv_edit edit;
    memset(&edit, 0, sizeof edit);
    edit.if_absent = 1;
    edit.is_json = 1;
    edit.note = "first";
    edit.new_version = &version;
    CHECK(gv_shared_set_with(node, "k", "1", &edit, LONG) == 0 && version);
    expect_change(changes, GV_ADDED, "1");
    gv_entry *entry = gv_shared_get_entry(node, "k");
    CHECK(entry && strcmp(entry->shared_version, version) == 0 && strcmp(entry->json, "1") == 0);
    CHECK(strcmp(entry->note, "first") == 0 && !entry->removal && !entry->deleter);
    gv_free(version);
    CHECK(gv_shared_set_with(node, "k", "2", &edit, LONG) == -1 && fails_with("conflict"));
    CHECK(gv_error_not_run() && !version);
    CHECK(gv_shared_delete_with(node, "k", &edit, LONG) == -1 && fails_with("config"));
    edit.if_version = entry->shared_version;
    CHECK(gv_shared_set_with(node, "k", "2", &edit, LONG) == -1 && fails_with("config"));
    edit.if_absent = 0;
    edit.reserved[7] = &edit;
    CHECK(gv_shared_delete_with(node, "k", &edit, LONG) == -1 && fails_with("config"));
    CHECK(gv_error_not_run() && strstr(gv_error(), "nothing was written"));
    edit.reserved[7] = NULL;
    edit.note = "unused";
    CHECK(gv_shared_delete_with(node, "k", &edit, LONG) == 0 && !version);
    gv_free(entry);

    gv_change *change = gv_next_change(changes, LONG);
    CHECK(change && change->kind == GV_REMOVED && strcmp(change->entry->removal, "deleted") == 0);
    CHECK(strcmp(change->entry->deleter, gv_name(node)) == 0);
    CHECK(change->entry->deleted >= change->entry->written);
    CHECK(strcmp(change->entry->deletion_note, "unused") == 0);
    gv_free(change);

    CHECK(gv_shared_set_with(node, "k", "text", NULL, 0) == 0);
    expect_change(changes, GV_ADDED, "text");
    CHECK(gv_shared_set(node, "k", "text", 50, 0) == 0);
    change = gv_next_change(changes, LONG);
    CHECK(change && change->kind == GV_REMOVED && !change->entry->deleter);
    /* A watch that never saw the short-lived value can't tell what became of it. */
    CHECK(!change->entry->removal || strcmp(change->entry->removal, "expired") == 0);
    gv_free(change);
    gv_unwatch(changes);
    gv_close(node);
}

static void shared_keys_outlive_their_writer(void) {
    gv_node *writer = start(NULL);
    gv_node *node = start(gv_addr(writer));
    gv_changes *changes = gv_shared_watch(node, "config/mode");
    CHECK(changes && gv_wait_joined(node, LONG) == 1);
    CHECK(gv_shared_set(node, "config/mode", "old", 0, 0) == 0);
    expect_change(changes, GV_ADDED, "old");
    gv_changes *seen = gv_shared_watch(writer, "config/mode");
    expect_change(seen, GV_ADDED, "old");
    gv_unwatch(seen);
    CHECK(gv_shared_set(writer, "config/mode", "new", 0, LONG) == 0);
    CHECK(gv_shared_set_json(writer, "config/rate", "{\"max\": 5}", 600000, LONG) == 0);
    char name[64];
    snprintf(name, sizeof name, "%s", gv_addr(writer));
    gv_stop(writer);
    gv_close(writer);
    expect_change(changes, GV_UPDATED, "new");

    gv_entry *entry = gv_shared_get_entry(node, "config/rate");
    CHECK(entry && strcmp(entry->json, "{\"max\":5}") == 0);
    CHECK(entry->ttl > 0 && entry->ttl <= 600000);
    CHECK(strcmp(entry->writer, name) == 0);
    double age = difftime(time(NULL), (time_t)(entry->written / 1000));
    CHECK(age > -2 && age < 600);
    gv_free(entry);
    gv_entry **entries = gv_shared_list(node, "config/");
    CHECK(entries && entries[0] && entries[1] && !entries[2]);
    CHECK(strcmp(entries[0]->key, "config/mode") == 0 && entries[0]->ttl == -1);
    gv_free(entries);

    /* Nobody is left to keep a copy, but the write stands. */
    CHECK(gv_shared_delete(node, "config/mode", 20) == -1 && fails_with("not_replicated"));
    CHECK(!gv_error_not_run());
    expect_change(changes, GV_REMOVED, "new");
    CHECK(!gv_shared_get(node, "config/mode") && fails_with("not_found"));
    CHECK(gv_leave(node, 40) == -1 && fails_with("not_replicated"));
    gv_close(node);
    CHECK(!gv_next_change(changes, LONG) && fails_with("stopped"));
    gv_unwatch(changes);
}

static void nothing_is_written_before_the_join(void) {
    gv_node *node = start("127.0.0.1:1");
    CHECK(gv_shared_set(node, "a", "b", 0, 0) == -1 && fails_with("not_joined") && gv_error_not_run());
    CHECK(gv_publish(node, "deploys", "v1", 20) == -1 && fails_with("not_joined"));
    gv_close(node);
}

static void node_without_seeds_waits_for_its_cluster(void) {
    gv_node *earlier = start(NULL);
    char address[64];
    snprintf(address, sizeof address, "%s", gv_addr(earlier));
    gv_close(earlier);
    const char *settings[] = {"bind", address, "interval", "20s", NULL};
    gv_node *node = gv_start(settings);
    CHECK(node && gv_wait_joined(node, 0) == 0 && fails_with("not_joined"));
    time_t begun = time(NULL);
    CHECK(gv_shared_set(node, "a", "b", 0, 0) == -1 && fails_with("not_joined"));
    CHECK(time(NULL) - begun < 8);
    gv_node *other = start(NULL);
    const char *seeds[] = {address, NULL};
    CHECK(gv_join(other, seeds, LONG) == 0 && gv_wait_joined(node, LONG) == 1);
    gv_close(other);
    gv_close(node);
}

static void messages_reach_the_other_node(gv_node *first, gv_node *second) {
    CHECK(!gv_subscribe_topic(second, "") && fails_with("invalid_topic"));
    gv_messages *messages = gv_subscribe_topic(second, "deploys");
    CHECK(messages && !gv_next_message(messages, 0) && fails_with("timed_out"));
    struct pollfd ready = {gv_messages_fd(messages), POLLIN, 0};
    CHECK(poll(&ready, 1, 0) == 0);
    CHECK(gv_publish(first, "another", "v0", 0) == 0 && gv_publish(first, "deploys", "v1", 0) == 0);
    CHECK(gv_publish_json(first, "deploys", "[2]", 0) == 0);
    CHECK(poll(&ready, 1, LONG) == 1);
    gv_message *message = gv_next_message(messages, LONG);
    CHECK(message && !message->missed && strcmp(message->topic, "deploys") == 0);
    CHECK(strcmp(message->peer, gv_addr(first)) == 0 && strcmp(message->name, gv_name(first)) == 0);
    CHECK(strcmp(message->value, "v1") == 0 && strcmp(message->json, "\"v1\"") == 0);
    gv_free(message);
    message = gv_next_message(messages, LONG);
    CHECK(message && strcmp(message->json, "[2]") == 0);
    gv_free(message);
    gv_unsubscribe_topic(messages);
}

static void strings_do_not_end_at_a_nul_character(gv_node *node) {
    const char *odd = "nul\xC0\x80z", *json = "\"nul\\u0000z\"";
    CHECK(gv_set_json(node, odd, json, 0) == 0 && !gv_get(node, NULL, "nul"));
    gv_entry **found = gv_find(node, "nul");
    CHECK(found && strcmp(found[0]->key, odd) == 0 && strcmp(found[0]->value, odd) == 0);
    CHECK(strcmp(found[0]->json, json) == 0 && gv_delete(node, found[0]->key) == 0);
    gv_free(found);

    CHECK(gv_shared_set(node, odd, odd, 0, LONG) == 0 && !gv_shared_get(node, "nul"));
    found = gv_shared_list(node, "nul");
    CHECK(found && strcmp(found[0]->key, odd) == 0 && strcmp(found[0]->json, json) == 0);
    gv_free(found);

    gv_messages *messages = gv_subscribe_topic(node, odd);
    CHECK(gv_publish(node, "nul", "other", LONG) == 0 && gv_publish(node, odd, odd, LONG) == 0);
    gv_message *message = gv_next_message(messages, LONG);
    CHECK(message && strcmp(message->topic, odd) == 0 && strcmp(message->value, odd) == 0);
    gv_free(message);
    gv_unsubscribe_topic(messages);
    CHECK(gv_set(node, "\xC0\x80\xC0", "", 0) == -1 && fails_with("config"));
}

static void extreme_values_are_read_unchanged(gv_node *node) {
    const char *values[] = {"18446744073709551615", "-9223372036854775808", "5e-324", "\"\"",
                            "\"\\u001b[2J%n\"", "{\"__proto__\":{\"\\u0000\":[]}}", NULL};
    for (const char **json = values; *json; json++) {
        CHECK(gv_set_json(node, "extreme", *json, UINT64_MAX) == 0);
        gv_entry *entry = gv_get_entry(node, NULL, "extreme");
        CHECK(entry && strcmp(entry->json, *json) == 0);
        gv_free(entry);
    }
}

static void a_slow_subscriber_is_told_how_many_it_missed(void) {
    const char *settings[] = {"limits.value_bytes", "8000000", NULL};
    const size_t size = 6000000; /* two fit in the queue of a subscriber */
    gv_node *node = gv_start(settings);
    gv_messages *messages = gv_subscribe_topic(node, "bulk");
    char *value = (char *)calloc(1, size + 1);
    CHECK(messages && value);
    memset(value, 'a', size);
    for (int n = 0; n < 4; n++)
        CHECK(gv_publish(node, "bulk", value, LONG) == 0);
    gv_message *message = gv_next_message(messages, LONG);
    CHECK(message && message->missed == 2 && !message->value);
    gv_free(message);
    free(value);
    gv_unsubscribe_topic(messages);
    gv_close(node);
}

static void members_are_selected_by_name_and_as_owners(gv_node *first) {
    const char *settings[] = {"name", "web-1", "interval", "100ms", NULL}, *seeds[] = {gv_addr(first), NULL};
    const char *changes[] = {"role", "\"web\"", "port", "80", "gone", NULL, NULL};
    const char *role[] = {"role", "web", NULL};
    gv_filter web_servers = {NULL, NULL, NULL, NULL, role, 0, {NULL}};
    gv_node *node = gv_start(settings);
    CHECK(node && strcmp(gv_name(node), "web-1") == 0 && gv_update(node, changes) == 0);
    gv_events *events = gv_subscribe(first, "port");
    CHECK(gv_join(node, seeds, LONG) == 0);
    gv_entry *entry = gv_get_entry(node, gv_addr(first), "zone");
    CHECK(entry && strcmp(entry->name, gv_addr(first)) == 0);
    gv_free(entry);
    wait_for(events, GV_UPDATE, "port");
    entry = gv_get_entry(first, "web-1", "role");
    CHECK(entry && strcmp(entry->name, "web-1") == 0);
    gv_free(entry);
    gv_member **owners = gv_owners(node, "anna", 5, &web_servers);
    CHECK(owners && strcmp(owners[0]->name, "web-1") == 0 && !owners[0]->zone && !owners[1]);
    gv_free(owners);
    CHECK(gv_leave(node, LONG) == 0);
    gv_unsubscribe(events);
    gv_close(node);
}

static gv_node *start_in_zone(const char *name, const char *zone, const char *seed) {
    const char *settings[] = {"name", name, "zone", zone, "interval", "100ms", seed ? "seed" : NULL, seed, NULL};
    gv_node *node = gv_start(settings);
    CHECK(node && gv_wait_joined(node, LONG) == 1);
    return node;
}

static void zones_spread_owners_and_members_answer_pings(void) {
    gv_node *one = start_in_zone("a-1", "a", NULL);
    gv_node *two = start_in_zone("a-2", "a", gv_addr(one));
    gv_node *node = start_in_zone("b-1", "b", gv_addr(one));
    for (char key[] = "a"; key[0] <= 'z'; key[0]++) {
        gv_member **owners = gv_spread_owners(node, key, 2, NULL);
        CHECK(owners && strcmp(owners[0]->zone, owners[1]->zone) != 0 && !owners[2]);
        gv_free(owners);
    }
    CHECK(gv_ping(node, "a-2", LONG) > 0);
    gv_stop(two);
    gv_close(two);
    CHECK(gv_ping(node, "a-2", 20) == -1 && strcmp(gv_error_code(), "no_answer") == 0);
    gv_close(node);
    gv_close(one);
}

static void member_that_has_left_can_be_forgotten(void) {
    gv_node *node = start_in_zone("stays", "a", NULL);
    gv_node *other = start_in_zone("goes", "a", gv_addr(node));
    CHECK(gv_leave(other, LONG) == 0);
    gv_close(other);
    CHECK(gv_forget(node, "goes") == 0);
    gv_member **members = gv_members(node, NULL);
    CHECK(members && members[0] && !members[1]);
    gv_free(members);
    gv_close(node);
}

/* Checks that a list holds only the member with this name, or none if it is NULL, and frees it. */
static int is_only(gv_member **members, const char *name) {
    CHECK(members);
    int is_expected = !members[0];
    if (name)
        is_expected = members[0] && strcmp(members[0]->name, name) == 0 && !members[1];
    gv_free(members);
    return is_expected;
}

static void filters_select_members(void) {
    const gv_filter all = {NULL, NULL, NULL, NULL, NULL, 0, {NULL}};
    const char *port[] = {"port", NULL};
    const char *number[] = {"port", "80", NULL};
    const char *string[] = {"port", "\"80\"", NULL};
    const char *invalid[] = {"port", "{", NULL};
    const char *gone[] = {"failed", "left", NULL};
    const char *present[] = {"joining", "alive", NULL};
    gv_node *other = start_in_zone("other", "a", NULL);
    CHECK(gv_set_json(other, "port", "80", 0) == 0);
    CHECK(is_only(gv_members(other, &all), "other"));
    gv_node *node = start_in_zone("node", "b", gv_addr(other));

    gv_filter filter = all;
    filter.zone = "b";
    CHECK(is_only(gv_members(node, &filter), "node"));
    CHECK(is_only(gv_spread_owners(node, "anna", 2, &filter), "node"));
    filter.states = present;
    CHECK(is_only(gv_members(node, &filter), "node"));
    filter.states = gone;
    CHECK(is_only(gv_members(node, &filter), NULL));
    filter.states = port;
    CHECK(!gv_members(node, &filter) && fails_with("config") && strstr(gv_error(), "alive"));

    filter = all;
    filter.without_self = 1;
    CHECK(is_only(gv_owners(node, "anna", 2, &filter), "other"));

    filter = all;
    filter.with_keys = port;
    CHECK(is_only(gv_members(node, &filter), "other"));

    filter = all;
    filter.with_values = number;
    CHECK(is_only(gv_members(node, &filter), "other"));
    filter.with_values = string;
    CHECK(is_only(gv_members(node, &filter), NULL));
    filter.with_values = invalid;
    CHECK(!gv_members(node, &filter) && fails_with("encode"));

    filter = all;
    filter.with_text = number;
    CHECK(is_only(gv_members(node, &filter), "other"));
    filter.with_text = port;
    CHECK(!gv_members(node, &filter) && fails_with("config") && strstr(gv_error(), "no value"));
    filter = all;
    filter.reserved[7] = port;
    CHECK(!gv_members(node, &filter) && strstr(gv_error(), "reserved"));
    gv_close(node);
    gv_close(other);
}

static void *answer_two_calls(void *argument) {
    gv_calls *calls = (gv_calls *)argument;
    struct pollfd ready = {gv_calls_fd(calls), POLLIN, 0};
    CHECK(poll(&ready, 1, LONG) == 1);
    gv_call *call = gv_next_call(calls, 0);
    CHECK(call && strstr(call->message, "\"left\":2") && call->timeout > 0);
    CHECK(gv_reply(calls, call->id, "5") == 0 || fails_with("encode"));
    CHECK(gv_reply(calls, call->id, "{}") == -1 && fails_with("unknown_call"));
    gv_free(call);
    call = gv_next_call(calls, LONG);
    CHECK(call && gv_reply_error(calls, call->id, "too_large", "the sum is too large") == 0);
    gv_free(call);
    call = gv_next_call(calls, LONG);
    CHECK(call && gv_reply(calls, call->id, "{\"result\": 5}") == 0);
    gv_free(call);
    CHECK(!gv_next_call(calls, 0) && fails_with("timed_out") && poll(&ready, 1, 0) == 0);
    return NULL;
}

static void actions_are_called_from_the_other_node(gv_node *first, gv_node *second) {
    gv_calls *calls = gv_offer(first, "role:api,cmd:add");
    CHECK(calls);
    CHECK(gv_wait_for(second, "role:api,cmd:add", LONG) == 1);
    pthread_t thread;
    CHECK(pthread_create(&thread, NULL, answer_two_calls, calls) == 0);
    CHECK(!gv_act(second, "role:api,cmd:add,left:2,right:3", LONG) && fails_with("result_not_objarr"));
    CHECK(!gv_act(second, "role:api,cmd:add,left:2,right:3", LONG) && fails_with("too_large"));
    char *result = gv_act(second, "{\"role\": \"api\", \"cmd\": \"add\", \"left\": 2, \"right\": 3}", LONG);
    CHECK(result && strcmp(result, "{\"result\": 5}") == 0);
    gv_free(result);
    CHECK(pthread_join(thread, NULL) == 0);
    gv_withdraw(calls);
}

/* A program that was busy for a while must not spend its time on calls that nobody waits for. */
static void calls_that_timed_out_are_skipped(gv_node *first, gv_node *second) {
    gv_calls *calls = gv_offer(first, "role:api,cmd:late");
    CHECK(calls && gv_wait_for(second, "role:api,cmd:late", LONG) == 1);
    for (int n = 0; n < 3; n++)
        CHECK(!gv_act(second, "role:api,cmd:late", 100) && fails_with("action_timeout"));
    struct pollfd ready = {gv_calls_fd(calls), POLLIN, 0};
    for (int waited = 0; poll(&ready, 1, 0) != 0; waited += 10) {
        CHECK(waited < LONG);
        poll(NULL, 0, 10);
    }
    CHECK(!gv_next_call(calls, 0) && fails_with("timed_out"));
    gv_withdraw(calls);
}

static void *call_is_lost(void *node) {
    CHECK(!gv_act((gv_node *)node, "role:api,cmd:once", 2 * LONG) && fails_with("connection_lost"));
    return NULL;
}

/* The code depends on whether the refusal or the gossip about the withdrawal arrives first. */
static void *call_is_not_run(void *node) {
    CHECK(!gv_act((gv_node *)node, "role:api,cmd:once", LONG) && gv_error_not_run());
    CHECK(fails_with("withdrawn") || fails_with("act_not_found"));
    return NULL;
}

/* Another member would run a call for the second time if it were reported as not run. */
static void only_unread_calls_move_after_a_withdrawal(gv_node *first, gv_node *second) {
    gv_calls *calls = gv_offer(first, "role:api,cmd:once");
    CHECK(calls && gv_wait_for(second, "role:api,cmd:once", LONG) == 1);
    pthread_t threads[2];
    CHECK(pthread_create(&threads[0], NULL, call_is_lost, second) == 0);
    gv_call *call = gv_next_call(calls, LONG);
    CHECK(call);
    gv_free(call);
    CHECK(pthread_create(&threads[1], NULL, call_is_not_run, second) == 0);
    struct pollfd ready = {gv_calls_fd(calls), POLLIN, 0};
    CHECK(poll(&ready, 1, LONG) == 1);
    gv_withdraw(calls);
    CHECK(pthread_join(threads[0], NULL) == 0 && pthread_join(threads[1], NULL) == 0);
}

static void call_reaches(gv_node *node, const char *message, gv_calls *calls) {
    gv_pending *pending = gv_act_soon(node, message, NULL, NULL, LONG);
    gv_call *call = gv_next_call(calls, LONG);
    CHECK(call && gv_reply(calls, call->id, "{}") == 0);
    char *result = gv_result(pending, LONG);
    CHECK(result);
    gv_free(result);
    gv_free(call);
    gv_abandon(pending);
}

static void withdrawn_pattern_is_absent_until_it_is_retired(gv_node *node) {
    gv_calls *general = gv_offer(node, "cmd:purge"), *dry = gv_offer(node, "cmd:purge,dry:true");
    call_reaches(node, "cmd:purge,dry:true", dry);
    gv_withdraw(dry);
    CHECK(!gv_act(node, "cmd:purge,dry:true", LONG) && fails_with("act_not_found"));
    CHECK(gv_retire(node, "cmd:purge,dry:ture") == -1 && fails_with("unknown_pattern"));
    CHECK(gv_error_not_run() == 1);
    CHECK(gv_retire(node, NULL) == -1 && fails_with("config"));
    CHECK(gv_retire(node, "cmd:purge,dry:true") == 0);
    call_reaches(node, "cmd:purge,dry:true", general);
    gv_withdraw(general);
}

static void fallback_takes_the_calls_of_a_withdrawn_pattern(gv_node *node) {
    gv_calls *general = gv_offer_fallback(node, "cmd:render");
    gv_calls *canary = gv_offer(node, "cmd:render,v:2");
    call_reaches(node, "cmd:render,v:2", canary);
    gv_withdraw(canary);
    call_reaches(node, "cmd:render,v:2", general);
    gv_withdraw(general);
}

static void pending_calls_use_no_descriptors(gv_node *node) {
    gv_calls *calls = gv_offer(node, "cmd:many");
    gv_pending *pending[40];
    int before = dup(2);
    for (int i = 0; i < 40; i++)
        CHECK((pending[i] = gv_act_soon(node, "cmd:many", NULL, NULL, LONG)) && !gv_result(pending[i], 1));
    int after = dup(2);
    CHECK(after < before + 40 && close(before) == 0 && close(after) == 0);
    for (int i = 0; i < 40; i++) {
        gv_call *call = gv_next_call(calls, LONG);
        CHECK(call && gv_reply(calls, call->id, "{}") == 0);
        gv_free(call);
    }
    for (int i = 0; i < 40; i++) {
        char *result = gv_result(pending[i], LONG);
        struct pollfd ready = {gv_pending_fd(pending[i]), POLLIN, 0};
        CHECK(result && poll(&ready, 1, LONG) == 1);
        gv_free(result);
        gv_abandon(pending[i]);
    }
    gv_withdraw(calls);
}

/* One thread makes a call and answers it, as an event loop does. */
static void calls_are_made_without_waiting(gv_node *first, gv_node *second) {
    gv_calls *gone = gv_offer(first, "cmd:outer"), *outer = gv_offer(first, "cmd:outer,n:1");
    gv_calls *inner = gv_offer(first, "cmd:outer");
    gv_withdraw(gone); /* the other offer of its pattern stays */
    CHECK(outer && inner && gv_wait_for(second, "cmd:outer", LONG) == 1);
    gv_pending *pending = gv_act_soon(second, "cmd:outer,n:1", NULL, "{\"custom\": {\"user\": 7}}", LONG);
    struct pollfd ready = {gv_pending_fd(pending), POLLIN, 0};
    gv_call *call = gv_next_call(outer, LONG);
    CHECK(call && poll(&ready, 1, 0) == 0 && !gv_result(pending, 0) && fails_with("timed_out"));
    char options[100];
    snprintf(options, sizeof options, "{\"for_call\": %llu, \"prior\": true}", (unsigned long long)call->id);
    gv_abandon(gv_act_soon(first, call->message, NULL, options, LONG));
    gv_call *prior = gv_next_call(inner, LONG);
    CHECK(prior && strcmp(prior->custom, "{\"user\":7}") == 0 && strcmp(prior->transaction, call->transaction) == 0);
    CHECK(gv_reply(inner, prior->id, "{}") == 0);
    CHECK(gv_reply_error_with(outer, call->id, "sold_out", "there is nothing left", "{\"left\":0}", 0) == 0);
    CHECK(poll(&ready, 1, LONG) == 1 && !gv_result(pending, 0) && fails_with("sold_out"));
    CHECK(strcmp(gv_error_details(), "{\"left\":0}") == 0 && !gv_error_not_run());
    CHECK(!gv_result(pending, 0) && fails_with("closed") && !gv_error_details());
    CHECK(!gv_act(second, "cmd:none", LONG) && gv_error_not_run());
    CHECK(!gv_act_with(second, "cmd:outer", NULL, "{\"shrad\": 1}", LONG) && fails_with("bad_request"));
    /* Data can neither select an unrelated action nor supply a result. */
    CHECK(!gv_act_with(second, "role:none", "{\"cmd\": \"outer\"}", NULL, LONG));
    CHECK(fails_with("act_not_found"));
    CHECK(!gv_act_with(second, "role:none", "{\"default$\": {}}", NULL, LONG));
    CHECK(fails_with("invalid_message") && strstr(gv_error(), "`default$`"));
    /* The shortest timeout counts, wherever it is given. */
    CHECK(!gv_act(second, "{\"cmd\": \"outer\", \"timeout$\": 20}", LONG) && strstr(gv_error(), "ms"));
    CHECK(!gv_act_with(second, "cmd:outer", NULL, "{\"timeout_ms\": 30000}", 20) && strstr(gv_error(), "ms"));
    CHECK(gv_tell_all(second, "cmd:outer", NULL, NULL, LONG) == 1);
    CHECK(gv_tell_all(second, "cmd:none", NULL, NULL, LONG) == -1 && fails_with("act_not_found"));
    /* Nobody reads the offer, so its answer is an error. */
    char *answers = gv_act_all(second, "cmd:outer", NULL, NULL, 200);
    CHECK(answers && answers[0] == '[' && strstr(answers, "\"code\":\"action_timeout\""));
    CHECK(!gv_act_all(second, "cmd:none", NULL, NULL, LONG) && fails_with("act_not_found"));
    gv_free(answers);
    gv_free(call);
    gv_free(prior);
    gv_abandon(pending);
    gv_withdraw(outer);
    gv_withdraw(inner);
}

static void nested_call_keeps_the_context_of_an_answered_call(gv_node *node) {
    gv_calls *calls = gv_offer(node, "cmd:audit");
    gv_abandon(gv_act_soon(node, "cmd:audit", NULL, "{\"custom\": {\"user\": 7}}", LONG));
    for (int left = 8; left >= 0; left--) {
        gv_call *call = gv_next_call(calls, LONG);
        CHECK(call && strcmp(call->custom, "{\"user\":7}") == 0);
        char options[100];
        snprintf(options, sizeof options, "{\"for_call\": %llu, \"detached\": true}",
                 (unsigned long long)call->id);
        if (left > 0)
            gv_abandon(gv_act_soon(node, "cmd:audit", NULL, options, LONG));
        CHECK(gv_reply(calls, call->id, "{}") == 0);
        gv_free(call);
    }
    gv_withdraw(calls);
}

static void freeing_a_replaced_log_leaves_the_new_one_open(void) {
    gv_log *replaced = gv_take_log(GV_LOG_INFO);
    gv_log *log = gv_take_log(GV_LOG_OFF);
    gv_end_log(replaced);
    for (gv_line *line; (line = gv_next_line(log, 0));)
        gv_free(line);
    CHECK(fails_with("timed_out"));
    gv_end_log(log);
}

static void filter_with_a_repeated_key_is_refused(gv_node *node) {
    const char *roles[] = {"role", "web", "role", "db", NULL};
    gv_filter filter;
    memset(&filter, 0, sizeof filter);
    filter.with_text = roles;
    CHECK(!gv_members(node, &filter) && fails_with("config"));
}

static void a_node_reports_on_itself(gv_node *node) {
    char *health = gv_health(node), *stats = gv_stats(node), *metrics = gv_metrics(node);
    CHECK(strcmp(health, "joined") == 0 && gv_is_ready(node) == 1);
    CHECK(strstr(stats, "\"datagrams_sent\":") && strstr(stats, "\"service\":{") && strstr(metrics, "# TYPE grapevine_"));
    gv_free(health);
    gv_free(stats);
    gv_free(metrics);
    CHECK(!gv_take_log(9) && fails_with("config"));
    gv_log *log = gv_take_log(GV_LOG_INFO);
    gv_close(start(NULL));
    struct pollfd ready = {gv_log_fd(log), POLLIN, 0};
    CHECK(poll(&ready, 1, LONG) == 1);
    for (int found = 0; !found;) {
        gv_line *line = gv_next_line(log, LONG);
        CHECK(line);
        found = line->level == GV_LOG_INFO && strstr(line->text, "started");
        gv_free(line);
    }
    gv_end_log(log);
    log = gv_take_log(GV_LOG_TRACE);
    const char *nobody[] = {"127.0.0.1:1", NULL};
    CHECK(gv_join(node, nobody, 1) == -1);
    for (int found = 0; !found;) {
        gv_line *line = gv_next_line(log, LONG);
        CHECK(line);
        found = line->level == GV_LOG_TRACE && !strcmp(line->target, "grapevine::transport");
        gv_free(line);
    }
    gv_end_log(log);
}

static void *wait_for_calls(void *calls) {
    CHECK(!gv_next_call((gv_calls *)calls, -1) && fails_with("stopped"));
    return NULL;
}

/* A thread may wait for the next call while another one has not answered the last. */
static void a_closed_node_has_no_next_call(gv_node *second) {
    for (int waited = 0; gv_wait_for(second, "role:api,cmd:once", 0) == 1; waited += 10) {
        CHECK(waited < LONG); /* the withdrawal of the last test is on its way */
        poll(NULL, 0, 10);
    }
    gv_node *node = start(gv_addr(second));
    gv_calls *calls = gv_offer(node, "role:api,cmd:once");
    CHECK(calls && gv_wait_for(second, "role:api,cmd:once", LONG) == 1);
    pthread_t caller, waiting;
    CHECK(pthread_create(&caller, NULL, call_is_lost, second) == 0);
    gv_free(gv_next_call(calls, LONG));
    CHECK(pthread_create(&waiting, NULL, wait_for_calls, calls) == 0);
    time_t begun = time(NULL);
    gv_close(node);
    CHECK(pthread_join(waiting, NULL) == 0 && pthread_join(caller, NULL) == 0);
    CHECK(time(NULL) - begun < 45); /* the drain takes 25 s, and the call would wait for 60 s */
    gv_withdraw(calls);
}

static pid_t child;

static void end_child(void) {
    if (child > 0)
        kill(child, SIGKILL);
}

/* Runs a node in a child process. No node may run in this one yet. */
static void start_child(char *peer, size_t size) {
    int ends[2];
    CHECK(atexit(end_child) == 0 && pipe(ends) == 0);
    child = fork();
    if (child == 0) {
        const char *name = gv_addr(start(NULL));
        CHECK(write(ends[1], name, strlen(name)) > 0);
        for (;;)
            pause();
    }
    close(ends[1]);
    ssize_t length = read(ends[0], peer, size - 1);
    CHECK(length > 0);
    peer[length] = 0;
    close(ends[0]);
}

/* A program removes the keys of a failed member, so it has to learn them again. */
static void keys_of_a_member_that_returns_are_reported_again(const char *peer) {
    gv_node *node = start(peer);
    gv_events *events = gv_subscribe(node, "zone");
    CHECK(gv_wait_joined(node, LONG) == 1);
    gv_entry *entry = NULL;
    for (int waited = 0; !(entry = gv_get_entry(node, peer, "zone")); waited += 10) {
        CHECK(waited < LONG);
        poll(NULL, 0, 10);
    }
    gv_free(entry);
    CHECK(kill(child, SIGSTOP) == 0);
    wait_for(events, GV_PEER_FAILED, NULL);
    CHECK(kill(child, SIGCONT) == 0);
    wait_for(events, GV_PEER_ALIVE, NULL);
    wait_for(events, GV_UPDATE, "zone");
    CHECK(kill(child, SIGKILL) == 0 && waitpid(child, NULL, 0) == child);
    child = 0;
    gv_unsubscribe(events);
    gv_close(node);
}

/* The application's signals must go to its own threads. */
static void threads_of_the_library_block_all_signals(void) {
    FILE *list = popen("grep -h -A 60 '^Name:.*grapevine' /proc/$PPID/task/*/status 2>/dev/null | grep SigBlk", "r");
    char line[100];
    int threads = 0;
    CHECK(list);
    while (fgets(line, sizeof line, list)) {
        /* All but SIGKILL, SIGSTOP and the two that the C library needs. */
        CHECK(strstr(line, "fffffffe7ffbfeff") || strstr(line, "fffffffc7ffbfeff"));
        threads++;
    }
    pclose(list);
    CHECK(threads >= 6);
}

static void a_forked_child_gets_errors(gv_node *node, gv_events *events) {
    pid_t forked = fork();
    if (forked == 0) {
        CHECK(gv_set(node, "a", "b", 0) == -1 && fails_with("forked"));
        CHECK(!gv_members(node, NULL) && fails_with("forked"));
        CHECK(!gv_start(NULL) && fails_with("forked"));
        CHECK(!gv_next_event(events, LONG) && fails_with("forked"));
        gv_unsubscribe(events);
        gv_close(node);
        _exit(0);
    }
    int status;
    CHECK(waitpid(forked, &status, 0) == forked && status == 0);
    CHECK(gv_set(node, "a", "b", 0) == 0);
}

int main(int argc, char **argv) {
    alarm(600); /* ends a test that hangs */
    int is_in_valgrind = argc > 1 && strcmp(argv[1], "valgrind") == 0;
    if (!is_in_valgrind) { /* in which a stopped process takes long to return */
        char peer[100];
        start_child(peer, sizeof peer);
        keys_of_a_member_that_returns_are_reported_again(peer);
    }
    invalid_arguments_are_explained();
    gv_node *first = start(NULL);
    gv_node *second = start(gv_addr(first));
    CHECK(gv_wait_joined(second, LONG) == 1);
    keys_and_members_reach_the_other_node(first, second);
    shared_keys_outlive_their_writer();
    shared_edits_have_conditions_and_notes();
    nothing_is_written_before_the_join();
    node_without_seeds_waits_for_its_cluster();
    messages_reach_the_other_node(first, second);
    strings_do_not_end_at_a_nul_character(first);
    extreme_values_are_read_unchanged(first);
    if (!is_in_valgrind) /* in which it takes too long */
        a_slow_subscriber_is_told_how_many_it_missed();
    members_are_selected_by_name_and_as_owners(first);
    zones_spread_owners_and_members_answer_pings();
    member_that_has_left_can_be_forgotten();
    filters_select_members();
    actions_are_called_from_the_other_node(first, second);
    calls_that_timed_out_are_skipped(first, second);
    only_unread_calls_move_after_a_withdrawal(first, second);
    calls_are_made_without_waiting(first, second);
    withdrawn_pattern_is_absent_until_it_is_retired(first);
    fallback_takes_the_calls_of_a_withdrawn_pattern(first);
    pending_calls_use_no_descriptors(first);
    nested_call_keeps_the_context_of_an_answered_call(first);
    freeing_a_replaced_log_leaves_the_new_one_open();
    filter_with_a_repeated_key_is_refused(first);
    a_node_reports_on_itself(second);
    a_closed_node_has_no_next_call(second);
    gv_events *events = gv_subscribe(second, "");
    if (!is_in_valgrind) { /* which has masks of its own, and misses the threads of the parent */
        threads_of_the_library_block_all_signals();
        a_forked_child_gets_errors(second, events);
    }

    CHECK(gv_leave(first, LONG) == 0);
    wait_for(events, GV_PEER_LEFT, NULL);
    CHECK(gv_set(first, "a", "b", 0) == -1 && fails_with("stopped"));
    CHECK(gv_leave_soon(second, 100) == 0); /* a closed node may still count as alive, and never confirms */
    wait_for(events, GV_STOPPED, NULL);
    CHECK(!gv_next_event(events, -1) && fails_with("stopped"));
    gv_unsubscribe(events);
    gv_close(first);
    gv_close(second);
    puts("the C library works");
    return 0;
}
