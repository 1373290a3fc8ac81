/*
 * Grapevine: cluster membership, failure detection and shared state, with a blocking API.
 *
 *     const char *settings[] = {"bind", "10.0.0.7:9000", "seed", "10.0.0.8:9000",
 *                               "key_file", "cluster.keys", NULL};
 *     gv_node *node = gv_start(settings);
 *     if (!node) {
 *         fprintf(stderr, "%s\n", gv_error());
 *         exit(1);
 *     }
 *     gv_set(node, "service/web", "10.0.0.7:80", 0);
 *
 * Errors: On failure, a function returns NULL if its result is a pointer, or -1 if it is a number.
 * Call gv_error() for the reason. Warnings go to standard error; see gv_take_log. A function with
 * nothing else to report returns 0 on success. gv_is_ready and gv_wait_* answer a question, with 1
 * for yes and 0 for no.
 *
 * Structs: Later versions may add fields at the end of any struct, so a list is a NULL-terminated
 * array of pointers. A single gv_free frees a result and everything that it points to.
 *
 * Memory: Arguments are copied. Free every result with gv_free, unless it is const or a handle.
 * Free handles with gv_close, gv_unwatch, gv_unsubscribe, gv_unsubscribe_topic, gv_withdraw,
 * gv_abandon or gv_end_log. All of these functions accept NULL.
 *
 * Strings are NUL-terminated UTF-8. Other languages allow a NUL character inside a key, a topic or
 * a value. In both results and arguments, it is written as the two bytes "\xC0\x80", as in JNI, so
 * you can pass any string back unchanged. JSON uses its own escape instead.
 *
 * In JSON, bytes are written as {"$bytes": "BASE64"}. JSON that wouldn't come back unchanged, such
 * as an integer beyond 64 bits, is refused. See docs/reference/VALUES.md.
 *
 * Times are in milliseconds. Unless noted otherwise, a negative timeout waits indefinitely, and 0
 * doesn't wait.
 *
 * Joining: Until the node has joined, a call or a read about other members waits up to 10
 * seconds, and then fails with "not_joined". Once gv_is_ready returns 1, reads never wait.
 *
 * Signals: As with poll(), a signal handler that runs on a waiting thread ends the wait, with the
 * code "interrupted". The exceptions all have a time limit: gv_act, gv_act_with, gv_act_all,
 * gv_tell_all, gv_ping, gv_retire, gv_leave and gv_close. For a call that can be interrupted, use
 * gv_act_soon.
 *
 * Threads: Every handle is safe to use from several threads, even while one of them frees it. Using
 * a freed handle fails with the code "closed". The library never calls back into your code, and its
 * threads block all signals. pthread_cancel interrupts gv_next_*, gv_result, gv_wait_* and gv_join
 * within 200 ms. Other functions, such as gv_act and gv_leave, run to completion first.
 *
 * fork: A node keeps running in the parent only, and the child doesn't hold its ports or
 * connections open. In the child, inherited handles fail with the code "forked", and so does
 * gv_start if a node was running when you forked. Fork first, or call exec() in the child.
 *
 * dlclose: Once a node has started, the library stays loaded, as does any plugin that contains it.
 */
#ifndef GRAPEVINE_H
#define GRAPEVINE_H

#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif

typedef struct gv_node gv_node;
typedef struct gv_events gv_events;
typedef struct gv_changes gv_changes;
typedef struct gv_messages gv_messages;
typedef struct gv_calls gv_calls;
typedef struct gv_pending gv_pending;
typedef struct gv_log gv_log;

/* A file descriptor (a SOCKET on Windows) for your event loop to poll. Never read or close it. */
#ifdef _WIN32
typedef intptr_t gv_fd;
#else
typedef int gv_fd;
#endif

/* A key and its value. For a shared key, `peer` and `name` are "", and `version` is 0. */
typedef struct gv_entry {
    const char *peer;  /* the member that owns the key, as ADDRESS:PORT */
    const char *key;
    const char *value; /* a string without quotes, or any other value as JSON */
    const char *json;  /* the value as JSON; a string is in quotes */
    uint64_t version;  /* increases with each change to the member's map */
    int64_t ttl;       /* the time until the entry expires, or -1 */
    const char *name;  /* the member's name, or its address if it has none */
    /* For a shared key, who wrote this value and when. Otherwise "" and 0. */
    const char *writer; /* the member's name, or its address if it has none */
    uint64_t written;   /* in milliseconds since the Unix epoch */
    /* For a shared key, identifies this write on every member; see gv_edit. Otherwise "". */
    const char *shared_version;
    const char *note;   /* the note of the write, or NULL */
    /* If a watch reports a shared key as GV_REMOVED and can tell why: "deleted" or "expired".
     * Otherwise NULL. The remaining fields describe a deletion, and are otherwise NULL or 0. */
    const char *removal;
    const char *deleter; /* like `writer` */
    uint64_t deleted;    /* like `written` */
    const char *deletion_note;
} gv_entry;

typedef enum gv_state { GV_ALIVE = 0, GV_FAILED = 1, GV_LEFT = 2, GV_JOINING = 3 } gv_state;

typedef struct gv_member {
    const char *peer;    /* the address that the member advertises, as ADDRESS:PORT */
    gv_state state;
    int is_self;         /* 1 if this member is the node itself, otherwise 0 */
    uint64_t generation; /* when the member started, in milliseconds since 1970 */
    uint64_t since;      /* the time since its state last changed */
    int suspected;       /* 1 if the member is alive, but may have failed, otherwise 0 */
    int duplicate;       /* 1 if another member had its name first, otherwise 0 */
    const char *name;    /* the member's name, or its address if it has none */
    const char *zone;    /* the member's zone, or NULL if it has none */
    /* The network path to the member. If this node hasn't measured it lately, the times are -1. */
    double rtt;          /* the smoothed round-trip time */
    double min_rtt;      /* the shortest recent round-trip time */
    int64_t path_age;    /* the time since the latest measurement */
    int congested;       /* 1 if the path has just had a long or overflowing queue, otherwise 0 */
    /* 1 if this node only hears the member through others, so the path is probably blocked. Only
     * the member's observers can tell, so use gv_ping to check other paths. */
    int indirect;
} gv_member;

/*
 * Selects members for gv_members, gv_owners and gv_spread_owners. A member must meet every
 * condition. Each list is NULL-terminated. A field that is zero selects every member, and so does
 * passing NULL instead of a filter.
 *
 *     gv_filter web_servers = {.with_text = (const char *[]){"role", "web", NULL}};
 *     gv_member **members = gv_members(node, &web_servers);
 */
typedef struct gv_filter {
    const char *const *states;      /* any of "joining", "alive", "failed" and "left" */
    const char *zone;
    const char *const *with_keys;   /* keys that the member has, with any value */
    const char *const *with_values; /* alternating keys and JSON values */
    const char *const *with_text;   /* alternating keys and values; "80" matches 80 and "80" */
    int without_self;               /* 1 to leave out this node */
    const void *reserved[8];        /* for later conditions; must be NULL */
} gv_filter;

typedef enum gv_event_kind {
    GV_OTHER_EVENT = -1,      /* a kind without a constant; see its `kind_name` */
    GV_NEW_PEER = 0,          /* a new or restarted member; its keys follow, and then its state */
    GV_PEER_ALIVE = 1,        /* its name and its initial keys can be read */
    GV_PEER_FAILED = 2,
    GV_PEER_LEFT = 3,
    GV_PEER_FORGOTTEN = 4,
    GV_UPDATE = 5,            /* a key was set */
    GV_DELETE = 6,
    GV_EXPIRE = 7,            /* a key's TTL ran out */
    GV_ADDRESS_CONFLICT = 8,  /* the process at `peer` is using this node's address */
    GV_ISOLATED = 9,          /* nothing is arriving: stop work that only one member may do */
    GV_RECONNECTED = 10,      /* datagrams are arriving again after GV_ISOLATED */
    GV_PAUSED = 11,           /* this process did not run for `number` milliseconds */
    GV_WRONG_CLUSTER = 12,    /* the node at `peer` belongs to another cluster */
    GV_MISSED = 13,           /* `number` events were lost; the current state follows */
    GV_STOPPED = 14,          /* the node has stopped; this is the last event */
    GV_NAME_CONFLICT = 15,    /* the live member at `peer` is using this node's name */
    GV_READY = 16,            /* the node has joined; a later subscription gets this too */
    GV_REPORTED_FAILED = 17   /* `peer` had reported this node as failed, and may have its work */
} gv_event_kind;

typedef struct gv_event {
    gv_event_kind kind;
    const char *kind_name; /* the kind as text, such as "peer_alive" */
    const char *peer;    /* the member, or NULL */
    const char *key;     /* for GV_UPDATE, GV_DELETE and GV_EXPIRE, otherwise NULL */
    const char *value;   /* for GV_UPDATE and GV_EXPIRE, as in gv_entry */
    const char *json;
    uint64_t number;     /* the key's version, if any; see also GV_PAUSED and GV_MISSED */
    const char *name;    /* the name of the member, or NULL if it is not known */
} gv_event;

/* An incoming call to an action that you offer. */
typedef struct gv_call {
    uint64_t id;         /* for gv_reply and gv_reply_error */
    const char *message; /* a JSON object */
    uint64_t timeout;    /* the time left until the caller's deadline */
    const char *custom;  /* the data that callers have attached, a JSON object */
    const char *transaction; /* an ID shared by a call and all its nested calls */
} gv_call;

/* --- Errors and memory --- */

/* Returns this thread's last error message, which stays valid until the thread's next error. It is
 * empty in atexit handlers and in destructors that run at exit, so check return values there. */
const char *gv_error(void);

/* Returns this thread's last error code, such as "map_full", "stopped" or "act_not_found". */
const char *gv_error_code(void);

/* Returns the details that a handler attached to the last error, as JSON, or NULL. */
const char *gv_error_details(void);

/* Returns 1 if the last error came from a call or shared write that had no effect. */
int gv_error_not_run(void);

void gv_free(void *result);

/* --- The node --- */

/*
 * Starts a node, which joins the cluster in the background. Free it with gv_close.
 *
 * `settings` is a NULL-terminated array of alternating names and values, or NULL for the defaults.
 * Repeat a name to give it several values. See docs/reference/SETTINGS.md.
 *
 * It doesn't read these settings from the environment, so it fails if a GRAPEVINE_ variable asks for
 * a seed, key_file, data_dir or pin that you haven't passed. To go without a seed or data_dir
 * anyway, give it the value "[]".
 */
gv_node *gv_start(const char *const *settings);

/*
 * Returns the address that the node advertises. The string is valid until gv_close. A node bound to
 * a wildcard address may change what it advertises until it has met a peer, so ask again
 * after that.
 */
const char *gv_addr(const gv_node *node);

/* Returns the node's name, or its address if it has none. The string is valid until gv_close. */
const char *gv_name(const gv_node *node);

/*
 * Waits until the node has received the cluster's members and their keys. Returns 1 on success or 0
 * on timeout. After a timeout, gv_error() says what happened with each seed, and the node keeps
 * trying.
 */
int gv_wait_joined(gv_node *node, int timeout);

/*
 * Joins a cluster through `seeds`, a NULL-terminated array of at least one HOST or HOST:PORT, or
 * fails with "not_joined" after the timeout. If the node already has peers, the two clusters merge.
 * The seeds are contacted only until the timeout, but a late answer still takes effect.
 */
int gv_join(gv_node *node, const char *const *seeds, int timeout);

/*
 * Leaves the cluster and stops the node, so that other members report it as left rather than
 * failed.
 *
 * A quarter of `timeout`, but at most a second, is reserved for leaving, and calls in progress get
 * the rest to finish. With a negative timeout, calls get 25 seconds, and the whole leave a minute,
 * or longer while other members are still fetching the node's data. Calls that you haven't read
 * within a second fail over.
 *
 * The node stops being ready at once. Once you have answered the calls that it had accepted, new
 * calls, writes and messages fail with "stopped", and gv_error_not_run returns 1.
 *
 * Fails with "not_replicated" if a shared key that this node wrote hasn't reached any other member,
 * with "not_saved" if the last save to `data_dir` failed, or with "leave_unconfirmed" if too few
 * members confirmed in time. The node stops either way. If every peer has already failed, as after
 * a long partition, it succeeds without a confirmation, and the node's last messages are lost.
 */
int gv_leave(gv_node *node, int timeout);

/* Like gv_leave, but returns immediately. GV_STOPPED follows, and writes at risk are logged. */
int gv_leave_soon(gv_node *node, int timeout);

/* Stops the node without leaving, so that other members report it as failed. */
int gv_stop(gv_node *node);

/*
 * Frees the node. If it is still running, it first leaves the cluster, and gives calls in progress
 * up to 25 seconds. It waits while other members are still fetching its data, and for about a
 * second if nobody answers. Its port is released once its event and call handles are freed too.
 *
 * If that leave may have lost a shared write, it fails with "not_replicated" or "not_saved", like
 * gv_leave. The node is freed either way.
 */
int gv_close(gv_node *node);

/* --- Monitoring: logs, health, counters and metrics --- */

typedef enum gv_level {
    GV_LOG_OFF = 0,
    GV_LOG_ERROR = 1,
    GV_LOG_WARNING = 2,
    GV_LOG_INFO = 3,
    GV_LOG_DEBUG = 4,
    GV_LOG_TRACE = 5
} gv_level;

typedef struct gv_line {
    gv_level level;
    const char *text;   /* without control characters */
    const char *target; /* the subject, such as "grapevine::detector" */
} gv_line;

/*
 * Captures log messages from every node in this process, up to the given gv_level, replacing any
 * earlier gv_log. Nothing goes to standard error until you call gv_end_log. Up to 1,024 messages
 * are buffered, after which the oldest are dropped.
 */
gv_log *gv_take_log(int level);

/* Returns a descriptor that is readable while log messages are queued. See gv_events_fd. */
gv_fd gv_log_fd(const gv_log *log);

/* Returns the next log message, or NULL with the code "timed_out". */
gv_line *gv_next_line(gv_log *log, int timeout);

void gv_end_log(gv_log *log);

/* Returns 1 if the node has joined, holds its name, and hasn't started leaving, otherwise 0. */
int gv_is_ready(gv_node *node);

/* Returns the node's health as a single word. See docs/operations/MONITORING.md. */
char *gv_health(gv_node *node);

/* Returns the node's counters as a JSON object. See docs/operations/MONITORING.md. */
char *gv_stats(gv_node *node);

/* Returns the node's metrics in the Prometheus text format. */
char *gv_metrics(gv_node *node);

/* --- Keys --- */

/* Sets one of this node's keys to a string. It expires after `ttl`, or never if `ttl` is 0. */
int gv_set(gv_node *node, const char *key, const char *value, uint64_t ttl);

/* Like gv_set, but takes any JSON value, such as 0.7 or {"port": 80}. */
int gv_set_json(gv_node *node, const char *key, const char *json, uint64_t ttl);

/*
 * Changes several small keys atomically, so that no member sees a partial update. `changes` is an
 * array of alternating keys and JSON values, terminated by a NULL key. A NULL value deletes its
 * key. Fails with "update_too_large" if the total exceeds 800 bytes, counting 12 extra per key.
 */
int gv_update(gv_node *node, const char *const *changes);

/* Deletes one of this node's keys, which doesn't have to exist. */
int gv_delete(gv_node *node, const char *key);

/*
 * Returns the value of a member's key: a string without quotes, or any other value as JSON.
 * `member` is a name or address, or NULL for this node. Fails with "not_found" if there is no such
 * key or member.
 */
char *gv_get(gv_node *node, const char *member, const char *key);

/* Like gv_get, but returns the whole entry. */
gv_entry *gv_get_entry(gv_node *node, const char *member, const char *key);

/* Lists every live member's entries under `prefix`. */
gv_entry **gv_find(gv_node *node, const char *prefix);

/* Like gv_find, but for exactly this key, so it lists at most one entry per member. */
gv_entry **gv_find_key(gv_node *node, const char *key);

/*
 * Lists the members that `filter` selects, this node first. This waits for the join only if the
 * filter names a zone or keys.
 */
gv_member **gv_members(gv_node *node, const gv_filter *filter);

/*
 * Picks up to `count` live members for `key`, which can be any string, by rendezvous hashing, and
 * lists the owner first. Only members that `filter` selects are candidates. Members with the same
 * view of the cluster get the same result, unless the filter sets `without_self`. This node is the
 * owner if the list isn't empty, and its first member has `is_self` set.
 *
 * This is not a lock: views differ for a few seconds after a change, and each side of a partition
 * assigns every key. To run jobs, see docs/guide/RECIPES.md#divide-jobs-among-workers.
 */
gv_member **gv_owners(gv_node *node, const char *key, int count, const gv_filter *filter);

/*
 * Like gv_owners, but lists a member from every zone before reusing one. Use it for replicas. It is
 * not a lock either.
 */
gv_member **gv_spread_owners(gv_node *node, const char *key, int count, const gv_filter *filter);

/*
 * Returns the round-trip time to a member, given by its name or address, in milliseconds. Sends a
 * single datagram, and fails with "no_answer" after the timeout. A negative timeout means two
 * seconds.
 */
double gv_ping(gv_node *node, const char *member, int timeout);

/*
 * Makes every member forget a peer that has failed or left, along with its map, without waiting for
 * the `grace` period. `member` is a name or address. Fails with "still_alive", or with
 * "unknown_peer" if this node doesn't know it. If the peer does come back, it is added again.
 */
int gv_forget(gv_node *node, const char *member);

/* --- Watching keys --- */

typedef enum gv_change_kind { GV_ADDED = 0, GV_UPDATED = 1, GV_REMOVED = 2 } gv_change_kind;

typedef struct gv_change {
    gv_change_kind kind;
    const gv_entry *entry; /* for GV_REMOVED, as it was last reported */
} gv_change;

/*
 * Reports the entries that gv_find returns now, and then every change to them. An entry is also
 * removed when its member fails or leaves. A slow reader may skip intermediate values, but always
 * gets the latest. Once the node has joined, you have the whole initial state as soon as
 * gv_next_change with a timeout of 0 finds nothing.
 */
gv_changes *gv_watch(gv_node *node, const char *prefix);

/* Returns a descriptor that is readable while changes are queued. See gv_events_fd. */
gv_fd gv_changes_fd(const gv_changes *changes);

/* Returns the next change, or NULL with the code "timed_out" or, at the end, "stopped". */
gv_change *gv_next_change(gv_changes *changes, int timeout);

void gv_unwatch(gv_changes *changes);

/* --- Shared keys: any member can write them, and they outlive their writer --- */

/*
 * Sets a shared key to a string. It expires after `ttl`, or never if `ttl` is 0. The last write
 * wins. This is not consensus, and shared keys are lost if all members stop and none has a
 * `data_dir`; see docs/operations/DATA_DIRECTORY.md.
 *
 * Within `timeout`, it waits like gv_wait_joined, writes, and waits until another member has a copy
 * and, with a `data_dir`, until the value is on disk. Success then means that the value would
 * survive a crash of this node, or that the node has no peers. With a timeout of 0, it only writes.
 *
 * After a failure, gv_error_not_run returns 1 if nothing was written, as with "not_joined".
 * Otherwise the write stands, but is "not_replicated" or "not_saved" yet, or its wait was cut
 * short.
 *
 * A node that hasn't joined 10 seconds after its start answers reads and watches from its
 * `data_dir`. Its writes then fail immediately until it has joined.
 */
int gv_shared_set(gv_node *node, const char *key, const char *value, uint64_t ttl, int timeout);

/* Like gv_shared_set, but takes any JSON value. */
int gv_shared_set_json(gv_node *node, const char *key, const char *json, uint64_t ttl, int timeout);

/* Deletes a shared key, which doesn't have to exist. Waits and returns like gv_shared_set. */
int gv_shared_delete(gv_node *node, const char *key, int timeout);

/*
 * Options for a shared write. A field that is zero has no effect, and neither has passing NULL.
 *
 * If a condition doesn't hold, the write fails with "conflict" and changes nothing. That is exact
 * among all writes through one node, but across members it is not a lock. See
 * docs/reference/SHARING_RULES.md#conditions.
 *
 * If a write with a condition loses to another member's while it waits for a copy, it fails with
 * "overwritten". It was made, so read the key again before you repeat it.
 *
 * An `if_version` of NULL is no condition at all. So if you have found no entry, set `if_absent`,
 * or pass "", which matches no key.
 */
typedef struct gv_edit {
    const char *if_version; /* write only if this is the key's `shared_version` */
    int if_absent;          /* 1 to set the key only if it doesn't exist */
    int is_json;            /* 1 if the value is JSON rather than a string */
    const char *note;       /* up to 128 bytes that every member gets with the write */
    uint64_t ttl;           /* the time until a key that is set expires */
    /* Receives the key's new version, which you free with gv_free, or NULL if no value was set. */
    char **new_version;
    const void *reserved[8]; /* for later options; must be NULL */
} gv_edit;

/* Like gv_shared_set, with options. */
int gv_shared_set_with(gv_node *node, const char *key, const char *value, const gv_edit *options,
                       int timeout);

/* Like gv_shared_delete, with the options `if_version` and `note`. */
int gv_shared_delete_with(gv_node *node, const char *key, const gv_edit *options, int timeout);

/* Returns the value of a shared key, as in gv_get, or fails with "not_found". */
char *gv_shared_get(gv_node *node, const char *key);

/* Like gv_shared_get, but returns the whole entry. */
gv_entry *gv_shared_get_entry(gv_node *node, const char *key);

/* Lists the shared keys that start with `prefix`. */
gv_entry **gv_shared_list(gv_node *node, const char *prefix);

/*
 * Reports the entries that gv_shared_list returns now, and then every change to them. Use the
 * result with gv_changes_fd, gv_next_change and gv_unwatch.
 */
gv_changes *gv_shared_watch(gv_node *node, const char *prefix);

/* --- Topics: messages to every running subscriber --- */

/* A message, or a report of possible loss, whose other fields are NULL. Check `missed` first. */
typedef struct gv_message {
    uint64_t missed;   /* 0 for a message; otherwise the number lost, or 1 if that is unknown */
    const char *topic;
    const char *peer;  /* the member that published it, as ADDRESS:PORT */
    const char *name;  /* that member's name, or its address if it has none */
    const char *value; /* as in gv_entry */
    const char *json;
} gv_message;

/*
 * Sends a string to every subscriber of a topic, including subscribers on this node. The topic name
 * must be 1 to 128 bytes long, without "*". This waits up to `timeout` for the node to join, and
 * while too many of its messages are still spreading, and then fails with "not_joined" or
 * "overloaded". It doesn't wait for subscribers.
 */
int gv_publish(gv_node *node, const char *topic, const char *value, int timeout);

/* Like gv_publish, but takes any JSON value. */
int gv_publish_json(gv_node *node, const char *topic, const char *json, int timeout);

/*
 * Subscribes to the messages that are published from now on, or from the moment the node has
 * joined. Each arrives at most once, in its sender's order. Up to 16,384 messages or 16 MiB are
 * buffered. `missed` reports any that may have been lost: beyond that limit, in a long partition,
 * or because a publisher has crashed.
 */
gv_messages *gv_subscribe_topic(gv_node *node, const char *topic);

/* Returns a descriptor that is readable while messages are queued. See gv_events_fd. */
gv_fd gv_messages_fd(const gv_messages *messages);

/* Returns the next message, or NULL in the same cases as gv_next_change. */
gv_message *gv_next_message(gv_messages *messages, int timeout);

void gv_unsubscribe_topic(gv_messages *messages);

/* --- Events --- */

/*
 * Subscribes to events. Key events are limited to keys that start with `prefix`; "" selects all
 * keys. The first events replay the current state: GV_PEER_ALIVE for each live member, and
 * GV_UPDATE for each entry that gv_find returns. When a failed member returns, its entries follow
 * in the same way. An update may be reported twice.
 *
 * Up to 4,096 events are buffered, after which the oldest are dropped and you get GV_MISSED.
 * Discard your own copy of the state when that happens, because the current state is replayed.
 */
gv_events *gv_subscribe(gv_node *node, const char *prefix);

/*
 * Returns a descriptor that is readable while events are queued, and after GV_STOPPED. It works
 * with poll, select and epoll, level-triggered or edge-triggered. After each wake-up, call
 * gv_next_event with a timeout of 0 until it returns NULL. Never read from the descriptor.
 */
gv_fd gv_events_fd(const gv_events *events);

/* Returns the next event, or NULL with the code "timed_out" or, at the end, "stopped". */
gv_event *gv_next_event(gv_events *events, int timeout);

void gv_unsubscribe(gv_events *events);

/* --- Actions: call them by pattern, wherever they run --- */

/*
 * Calls an action and returns its result as JSON. `message` is a JSON object, or shorthand such as
 * "role:api,cmd:add,left:2,right:3". See docs/reference/CALLS.md for the error codes.
 *
 * The call uses the shortest of `timeout`, the "timeout_ms" option and the message's "timeout$". If
 * `timeout` is negative and neither of the others is set, it uses the `service.timeout` setting.
 *
 * If this node offers the action itself, the call goes to that offer, so another thread must answer
 * it.
 */
char *gv_act(gv_node *node, const char *message, int timeout);

/*
 * Like gv_act, but with separate `data` and `options`, each a JSON object or NULL. The data can only
 * select a more specific version of the action. The call fails with "invalid_message" if a field of
 * the data ends in "$", or contradicts `pattern` without being part of a forwarded message.
 *
 * The options "idempotent", "shard", "to", "custom" and "timeout_ms" work as in the `act` request
 * in docs/reference/LINE_PROTOCOL.md. For a nested call, set "for_call" to the id of the gv_call
 * you are handling. The new call inherits its context and, unless you set "detached", its deadline.
 * Set "prior" to pass that call on to the next best action.
 */
char *gv_act_with(gv_node *node, const char *pattern, const char *data, const char *options,
                  int timeout);

/* Like gv_act_with, but doesn't wait. Each call uses a thread, and up to 1,024 run at a time. */
gv_pending *gv_act_soon(gv_node *node, const char *pattern, const char *data, const char *options,
                        int timeout);

/*
 * Calls every handler for the message, including each worker behind an agent, and returns a JSON
 * array with one answer for each: {"peer", "name", "result"}, or "error": {"code", "message"} in
 * place of the result. It takes the options of gv_act_with, except for "shard" and "to".
 *
 * This node's own offers are called too, so another thread must answer them.
 */
char *gv_act_all(gv_node *node, const char *pattern, const char *data, const char *options,
                 int timeout);

/*
 * Like gv_act_all, but waits only until each handler has accepted the message. Returns the number
 * of handlers, or -1. If only some have accepted it, the code is "incomplete", and gv_error_details
 * lists the others. The message reaches an offer like any call, and must be answered within ten
 * minutes.
 */
int gv_tell_all(gv_node *node, const char *pattern, const char *data, const char *options,
                int timeout);

/*
 * Returns a descriptor that becomes readable when the call completes. From then on, the handle
 * uses up to two descriptors, whereas it otherwise has none outside gv_result. If the process has
 * none left, this fails with "resources", but the call continues.
 */
gv_fd gv_pending_fd(const gv_pending *pending);

/* Takes the call's result, as in gv_act. Works once. Fails with "timed_out" if still pending. */
char *gv_result(gv_pending *pending, int timeout);

/* Frees the handle, which is required even after gv_result. It doesn't cancel the call. */
void gv_abandon(gv_pending *pending);

/* Waits until a live member offers an action for the message. Returns 1, or 0 after the timeout. */
int gv_wait_for(gv_node *node, const char *message, int timeout);

/*
 * Offers an action for all messages that match `pattern`, such as "role:api,cmd:add". Other members
 * can call it only if the node was started with the `listen` setting. If a pattern is offered
 * several times, each call goes to the least busy offer.
 */
gv_calls *gv_offer(gv_node *node, const char *pattern);

/*
 * Like gv_offer, for a fallback: an action that can handle every message that it matches. If it is
 * the next best action, it takes a more specific pattern's calls as soon as that has no provider.
 */
gv_calls *gv_offer_fallback(gv_node *node, const char *pattern);

/* Returns a descriptor that is readable while calls are queued. See gv_events_fd. */
gv_fd gv_calls_fd(const gv_calls *calls);

/* Returns the next call whose caller is still waiting, or NULL with the code "timed_out". */
gv_call *gv_next_call(gv_calls *calls, int timeout);

/* Answers a call with a JSON object or array. Fails with "unknown_call" if nobody is waiting. */
int gv_reply(gv_calls *calls, uint64_t id, const char *result);

/* Answers a call with an error. The caller receives both `code` and `text`. */
int gv_reply_error(gv_calls *calls, uint64_t id, const char *code, const char *text);

/*
 * Like gv_reply_error, but adds `details`, which is JSON or NULL. If `not_run` is 1, the call fails over
 * to another member.
 */
int gv_reply_error_with(gv_calls *calls, uint64_t id, const char *code, const char *text,
                   const char *details, int not_run);

/*
 * Withdraws the offer and frees the handle. Calls that you haven't read yet fail over to another
 * member. Calls that you have read but not answered may have run, so their callers get
 * "connection_lost", unless the calls are idempotent.
 *
 * If this was the last offer of a pattern that hides another action, its calls fail with
 * "act_not_found" until you call gv_retire, unless that action is a fallback.
 */
void gv_withdraw(gv_calls *calls);

/*
 * Tells every member that a pattern is gone for good, so that less specific actions may take its
 * calls. A provider that starts later undoes that, so call this after the last one has stopped.
 *
 * If another member is alive, it waits up to 10 seconds until one has a copy, and otherwise fails
 * with "not_replicated", although the pattern is retired. It fails with "unknown_pattern" if this
 * node has never seen the pattern. You can safely repeat it.
 */
int gv_retire(gv_node *node, const char *pattern);

#ifdef __cplusplus
}
#endif

#endif
