/* The common part of the tests. */
#define LONG 30000

#define CHECK(condition)                                                                           \
    do {                                                                                           \
        if (!(condition)) {                                                                        \
            fprintf(stderr, "line %d: %s\n%s: %s\n", __LINE__, #condition, gv_error_code(), gv_error()); \
            exit(1);                                                                               \
        }                                                                                          \
    } while (0)

static int fails_with(const char *code) {
    return strcmp(gv_error_code(), code) == 0 && strlen(gv_error()) > 10;
}

