/*
 * Grapevine: cluster membership, failure detection and shared state for programs that block.
 *
 *     const char *settings[] = {"bind", "10.0.0.7:9000", "seed", "10.0.0.8:9000", NULL};
 *     gv_node *node = gv_start(settings);
 *     if (!node) {
 *         fprintf(stderr, "%s\n", gv_error());
 *         exit(1);
 *     }
 *     gv_set(node, "service/web", "10.0.0.7:80", 0);
 *
 * Errors. A function that returns a pointer returns NULL when it fails, and one that returns an int
 * returns -1. gv_error() then explains why.
 *
 * Memory. Free every result with gv_free, unless its type is const. Handles have functions of their
 * own: gv_close, gv_unwatch, gv_unsubscribe and gv_withdraw. They all accept NULL. Arguments are
 * copied.
 *
 * Text is UTF-8 and ends with a zero byte.
 *
 * Threads. All threads may use all handles at the same time. Only the function that frees a handle
 * has to be the last one to use it. The library never calls back. Its threads block all signals.
 *
 * Time is in milliseconds. A negative timeout waits without end, and 0 does not wait.
 *
 * After fork(), a node runs in the parent only. In the child every function fails with the code
 * "forked" and frees nothing. For nodes in several processes, fork first, or call exec() in the
 * child: a lock that another thread held at the fork is never released there.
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
typedef struct gv_calls gv_calls;

/* A key of a member. */
typedef struct gv_entry {
    const char *peer;  /* the member that owns the key, as ADDRESS:PORT */
    const char *key;
    const char *value; /* a string as it is, and any other value as JSON */
    const char *json;  /* the value as JSON; a string is in quotes */
    uint64_t version;  /* rises with each change of the member's map */
    int64_t ttl;       /* the time until the entry expires, or -1 */
    const char *name;  /* the name of the member; its address if it has none */
} gv_entry;

typedef enum gv_state { GV_ALIVE, GV_FAILED, GV_LEFT, GV_JOINING } gv_state;

typedef struct gv_member {
    const char *peer;    /* the address that the member advertises, as ADDRESS:PORT */
    gv_state state;
    int is_self;         /* 1 if this member is the node itself, otherwise 0 */
    uint64_t generation; /* when the member started, in milliseconds since 1970 */
    uint64_t since;      /* the time since the last change of its state */
    int suspected;       /* 1 if the member is alive, but may have failed, otherwise 0 */
    const char *name;    /* the name of the member; its address if it has none */
} gv_member;

typedef enum gv_event_kind {
    GV_NEW_PEER,         /* a new or restarted member; its keys follow, and then its state */
    GV_PEER_ALIVE,       /* its name and its initial keys can be read */
    GV_PEER_FAILED,
    GV_PEER_LEFT,
    GV_PEER_FORGOTTEN,
    GV_UPDATE,           /* a key was set */
    GV_DELETE,
    GV_EXPIRE,           /* the TTL of a key has ended */
    GV_ADDRESS_CONFLICT, /* the program at `peer` uses the address of this node */
    GV_ISOLATED,         /* no datagram arrives: stop what only one member may do */
    GV_RECONNECTED,      /* datagrams arrive again after GV_ISOLATED */
    GV_PAUSED,           /* this process did not run for `number` milliseconds */
    GV_WRONG_CLUSTER,    /* the node at `peer` belongs to another cluster */
    GV_MISSED,           /* `number` events were lost; the current state follows */
    GV_STOPPED,          /* the node has stopped; this is the last event */
    GV_NAME_CONFLICT     /* the live member at `peer` has the name of this node */
} gv_event_kind;

typedef struct gv_event {
    gv_event_kind kind;
    const char *name;    /* the kind as text, such as "peer_alive" */
    const char *peer;    /* the member, or NULL */
    const char *key;     /* for GV_UPDATE, GV_DELETE and GV_EXPIRE, otherwise NULL */
    const char *value;   /* for GV_UPDATE and GV_EXPIRE, as in gv_entry */
    const char *json;
    uint64_t number;     /* for events about keys the version; see also GV_PAUSED and GV_MISSED */
    const char *peer_name; /* the name of the member, or NULL if it is not known */
} gv_event;

/* A call of an action that this program offers. */
typedef struct gv_call {
    uint64_t id;         /* for gv_answer and gv_refuse */
    const char *message; /* a JSON object */
    uint64_t timeout;    /* the time for which the caller still waits */
} gv_call;

/* --- Errors and memory --- */

/* The last error of this thread, in a sentence. It is valid until the next error of the thread. */
const char *gv_error(void);

/* The code of the last error of this thread, such as "map_full", "stopped" or "act_not_found". */
const char *gv_error_code(void);

void gv_free(void *result);

/* --- The node --- */

/*
 * Starts a node. `settings` holds names and values in turn, and ends with NULL; NULL alone selects
 * the defaults. docs/SETTINGS.md lists the settings. The node joins the cluster in the background.
 * End it with gv_leave, and free it with gv_close.
 */
gv_node *gv_start(const char *const *settings);

/* The address that the node advertises. It is valid until gv_close. */
const char *gv_peer(const gv_node *node);

/* The setting `name`, or else the address. It is valid until gv_close. */
const char *gv_name(const gv_node *node);

/*
 * Waits until the node has the members of its seeds' cluster, and their keys. Returns 1, or 0 after
 * the timeout; gv_error() then says what happened at each seed, and the node keeps trying.
 */
int gv_join(gv_node *node, int timeout);

/* The same for other seeds, HOST or HOST:PORT, which end with NULL. Two clusters merge. */
int gv_join_seeds(gv_node *node, const char *const *seeds, int timeout);

/*
 * Leaves the cluster and stops the node: the other members report it as left, not as failed. Waits
 * until enough of them have confirmed it, for a minute at most. Fails with "timed_out" if too few
 * did; the node has stopped anyway. Before that, it waits for up to a second for answers to the
 * calls of others.
 */
int gv_leave(gv_node *node, int timeout);

/* The same without waiting. The event GV_STOPPED follows. */
int gv_leave_soon(gv_node *node, int timeout);

/*
 * Frees the node. One that has not left is reported as failed by the other members. Its port is free
 * once its events and calls are freed, too.
 */
void gv_close(gv_node *node);

/* --- Keys --- */

/* Sets a key of this node to a string. It expires after `ttl`, unless that is 0. */
int gv_set(gv_node *node, const char *key, const char *value, uint64_t ttl);

/* The same for any value in JSON, such as 0.7 or {"port": 80}. */
int gv_set_json(gv_node *node, const char *key, const char *json, uint64_t ttl);

/*
 * Sets several small keys at once: no member sees only some of them. `changes` holds keys and values
 * in JSON in turn, and ends with NULL in the place of a key. A value of NULL deletes its key. Fails
 * with "update_too_large" above 800 bytes, with 12 added for each key.
 */
int gv_update(gv_node *node, const char *const *changes);

/* Deletes a key of this node. Returns 1, or 0 if there was no such key. */
int gv_delete(gv_node *node, const char *key);

/* Reads a key of a member. `peer` is its name or address, or NULL for this node. Fails with
 * "not_found". */
gv_entry *gv_get(gv_node *node, const char *peer, const char *key);

/*
 * Finds the entries of all live members whose keys start with `prefix`. The list ends with an entry
 * whose `peer` is NULL. One gv_free frees all of it.
 */
gv_entry *gv_find(gv_node *node, const char *prefix);

/* Lists all members, this node first. The list ends with a member whose `peer` is NULL. */
gv_member *gv_members(gv_node *node);

/*
 * Lists the first `count` live members for any text, its owner first, by rendezvous hashing. The
 * result is the same on all members. `having` is NULL, or selects members by their entries, such as
 * "role=web" or "role", and ends with NULL. The list ends like that of gv_members.
 */
gv_member *gv_owners(gv_node *node, const char *key, int count, const char *const *having);

/* --- The live view --- */

typedef enum gv_change_kind { GV_ADDED, GV_UPDATED, GV_REMOVED } gv_change_kind;

typedef struct gv_change {
    gv_change_kind kind;
    gv_entry entry; /* for GV_REMOVED, as it was last reported */
} gv_change;

/*
 * Reports the entries that gv_find returns now, and then every change of them. An entry is also
 * removed when its member fails or leaves. A slow reader skips values, and loses nothing else.
 */
gv_changes *gv_watch(gv_node *node, const char *prefix);

/* A file descriptor like that of gv_events_fd. */
int gv_changes_fd(const gv_changes *changes);

/* The next change. Returns NULL after the timeout, with the code "timed_out", or "stopped" at the end. */
gv_change *gv_next_change(gv_changes *changes, int timeout);

void gv_unwatch(gv_changes *changes);

/* --- Events --- */

/*
 * Subscribes to events. Those about keys are limited to keys that start with `prefix`; "" selects
 * all keys. The first events are the current state: GV_PEER_ALIVE for each live member, and
 * GV_UPDATE for each entry that gv_find returns. When a failed member returns, its entries follow in
 * the same way. An update may be reported twice.
 *
 * Up to 4,096 events wait, and then the oldest are lost. GV_MISSED reports that. Forget what you know
 * then, because the current state follows again.
 */
gv_events *gv_subscribe(gv_node *node, const char *prefix);

/*
 * A file descriptor that is readable while events wait, and after GV_STOPPED, for poll, select and
 * epoll. Call gv_next_event until it returns NULL, and never read from the descriptor.
 */
int gv_events_fd(const gv_events *events);

/* The next event. Returns NULL after the timeout, with the code "timed_out", or "stopped" at the end. */
gv_event *gv_next_event(gv_events *events, int timeout);

void gv_unsubscribe(gv_events *events);

/* --- Actions: call them by pattern, wherever they run --- */

/*
 * Calls an action, and returns its result as JSON. `message` is a JSON object, or short:
 * "role:api,cmd:add,left:2,right:3". The codes of errors are those in docs/SERVICES.md.
 *
 * If this program offers the action itself, its own offer gets the call, and another thread has to
 * answer it.
 */
char *gv_act(gv_node *node, const char *message, int timeout);

/*
 * The same with data from elsewhere, and with options. Both are JSON objects, or NULL. If `pattern`
 * and `data` have the same key, that of `pattern` is used, so data cannot choose the action.
 *
 * The options are "idempotent", "shard", "to", "custom", "all" and "timeout_ms", as for the request
 * `act` in docs/PROGRAM.md. With "all", the result is the number of members that got the message.
 */
char *gv_act_with(gv_node *node, const char *pattern, const char *data, const char *options,
                  int timeout);

/* Waits until a live member offers an action for the message. Returns 1, or 0 after the timeout. */
int gv_wait_for(gv_node *node, const char *message, int timeout);

/*
 * Offers an action for all messages that match `pattern`, such as "role:api,cmd:add". Other members
 * can call it if the setting `listen` is given. A pattern that is offered already fails
 * with "already_served".
 */
gv_calls *gv_offer(gv_node *node, const char *pattern);

/* A file descriptor that is readable while calls wait. Never read from it. */
int gv_calls_fd(const gv_calls *calls);

/* The next call whose caller still waits. Returns NULL after the timeout, with the code "timed_out".
 * Up to 16 calls wait for answers at once; the setting `workers` changes that. */
gv_call *gv_next_call(gv_calls *calls, int timeout);

/* Answers a call with a JSON object or array. Fails with "unknown_call" if nobody waits any more. */
int gv_answer(gv_calls *calls, uint64_t id, const char *result);

/* Answers a call with an error. The caller gets both texts. */
int gv_refuse(gv_calls *calls, uint64_t id, const char *code, const char *text);

/* Ends the offer. Calls that `gv_next_call` has not returned fail over to another member. The others
 * may have run, so they fail at the caller with "connection_lost", unless they are idempotent. */
void gv_withdraw(gv_calls *calls);

#ifdef __cplusplus
}
#endif

#endif
