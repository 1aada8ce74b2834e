/*
 * What libtenfour does with wrong arguments, failures and impatience: `check_sdks.py` runs it against a cluster.
 *
 *     guards ENDPOINT            all that needs a gateway that answers
 *     guards ENDPOINT silent     reads its standard input once it is connected; from then on the gateway may be silent
 */
#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <tenfour.h>
#include <time.h>
#include <unistd.h>

#define BUCKET "guards"
#define LARGE (24u << 20)
#define BESIDE 20

#define HOLDS(condition)                                                                                                                         \
    do {                                                                                                                                         \
        if (!(condition)) {                                                                                                                      \
            fprintf(stderr, "%s:%d: not so: %s\n", __FILE__, __LINE__, #condition);                                                              \
            exit(1);                                                                                                                             \
        }                                                                                                                                        \
    } while (0)

static void must(tenfour_error *error) {
    if (error) fprintf(stderr, "%s\n", error->text);
    HOLDS(!error);
}

/* The call must fail so, and say something that has these words. */
static void fails(tenfour_error *error, int kind, const char *words) {
    HOLDS(error);
    if (error->kind != kind || !strstr(error->text, words)) fprintf(stderr, "kind %d: %s\n", error->kind, error->text);
    HOLDS(error->kind == kind);
    HOLDS(strstr(error->text, words));
    tenfour_error_free(error);
}

static double seconds(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (double)now.tv_sec + (double)now.tv_nsec / 1e9;
}

static void wrong_arguments(tenfour_client *client) {
    char byte = 0;
    tenfour_client *none;
    fails(tenfour_client_new(NULL, NULL), TENFOUR_INVALID_ARGUMENT, "client must not be NULL");
    tenfour_client_options options = {0};
    fails(tenfour_client_new(&options, &none), TENFOUR_INVALID_ARGUMENT, "struct_size");
    options = (tenfour_client_options){.struct_size = sizeof options};
    fails(tenfour_client_new(&options, &none), TENFOUR_INVALID_REQUEST, "at least one endpoint");
    options.endpoints = (const char *const[]){"carrier-pigeon:1", NULL};
    fails(tenfour_client_new(&options, &none), TENFOUR_INVALID_ARGUMENT, "carrier-pigeon");
    fails(tenfour_put_object(NULL, BUCKET, "k", &byte, 1, NULL, NULL, NULL), TENFOUR_INVALID_ARGUMENT, "client must not be NULL");
    fails(tenfour_put_object(client, NULL, "k", &byte, 1, NULL, NULL, NULL), TENFOUR_INVALID_ARGUMENT, "bucket must not be NULL");
    fails(tenfour_put_object(client, BUCKET, NULL, &byte, 1, NULL, NULL, NULL), TENFOUR_INVALID_ARGUMENT, "key must not be NULL");
    fails(tenfour_put_object(client, BUCKET, "k", NULL, 1, NULL, NULL, NULL), TENFOUR_INVALID_ARGUMENT, "data is NULL");
    fails(tenfour_put_object(client, BUCKET, "k", &byte, SIZE_MAX, NULL, NULL, NULL), TENFOUR_INVALID_ARGUMENT, "exceed the address space");
    fails(tenfour_get_object(client, BUCKET, "k", &byte, SIZE_MAX / 2 + 1, NULL, NULL, NULL), TENFOUR_INVALID_ARGUMENT, "exceed the address space");
    fails(tenfour_put_object(client, BUCKET, "\xff", &byte, 1, NULL, NULL, NULL), TENFOUR_INVALID_ARGUMENT, "UTF-8");
    fails(tenfour_put_object(client, BUCKET, "", &byte, 1, NULL, NULL, NULL), TENFOUR_INVALID_REQUEST, "");
    tenfour_put_options put = {.struct_size = sizeof put, .headers_count = 1};
    fails(tenfour_put_object(client, BUCKET, "k", &byte, 1, &put, NULL, NULL), TENFOUR_INVALID_ARGUMENT, "headers must not be NULL");
    put = (tenfour_put_options){.struct_size = sizeof put, .if_match = "no tag"};
    fails(tenfour_put_object(client, BUCKET, "k", &byte, 1, &put, NULL, NULL), TENFOUR_INVALID_ARGUMENT, "invalid ETag");
    fails(tenfour_list_objects(client, BUCKET, NULL, NULL, NULL), TENFOUR_INVALID_ARGUMENT, "listing must not be NULL");
    fails(tenfour_client_transport(client, NULL, NULL), TENFOUR_INVALID_ARGUMENT, "name must not be NULL");
    fails(tenfour_upload_part(NULL, 1, &byte, 1, NULL), TENFOUR_INVALID_ARGUMENT, "upload must not be NULL");
    tenfour_buffer *buffer;
    fails(tenfour_buffer_new(client, SIZE_MAX, &buffer), TENFOUR_INVALID_ARGUMENT, "failed to allocate");
    fails(tenfour_buffer_of_device(client, &byte, 1, &buffer), TENFOUR_INVALID_ARGUMENT, "");
    HOLDS(tenfour_buffer_data(NULL) == NULL && tenfour_buffer_size(NULL) == 0);
    tenfour_error_free(NULL);
    tenfour_object_free(NULL);
    tenfour_listing_free(NULL);
    tenfour_buffer_free(NULL);
    tenfour_upload_free(NULL);
    tenfour_call_cancel(NULL);
    tenfour_call_free(NULL);
    tenfour_queue_free(NULL);
    tenfour_client_free(NULL);
}

static void what_gateways_refuse(tenfour_client *client) {
    char bytes[1000] = "some";
    tenfour_object *object;
    must(tenfour_put_object(client, BUCKET, "thousand", bytes, sizeof bytes, NULL, &object, NULL));
    char etag[64];
    snprintf(etag, sizeof etag, "%s", object->etag);
    HOLDS(object->size == sizeof bytes);
    tenfour_object_free(object);
    object = NULL;
    fails(tenfour_head_object(client, BUCKET, "none", NULL, &object, NULL), TENFOUR_NOT_FOUND, "");
    HOLDS(!object);

    tenfour_error *error = tenfour_get_object(client, BUCKET, "none", bytes, sizeof bytes, NULL, NULL, NULL);
    HOLDS(error && strcmp(error->code, "NoSuchKey") == 0 && !error->is_retryable);
    fails(error, TENFOUR_NOT_FOUND, "");
    error = tenfour_get_object(client, BUCKET, "thousand", bytes, 999, NULL, NULL, NULL);
    HOLDS(error && error->needed == 1000);
    fails(error, TENFOUR_BUFFER_TOO_SMALL, "1000 bytes");
    tenfour_get_options get = {.struct_size = sizeof get, .if_none_match = etag};
    fails(tenfour_get_object(client, BUCKET, "thousand", bytes, sizeof bytes, &get, NULL, NULL), TENFOUR_NOT_MODIFIED, "");
    get = (tenfour_get_options){.struct_size = sizeof get, .last = 3, .if_match = etag};
    must(tenfour_get_object(client, BUCKET, "thousand", bytes, sizeof bytes, &get, &object, NULL));
    HOLDS(object->start == 997 && object->count == 3 && object->size == 1000);
    tenfour_object_free(object);
    tenfour_put_options put = {.struct_size = sizeof put, .only_if_absent = true};
    fails(tenfour_put_object(client, BUCKET, "thousand", bytes, 1, &put, NULL, NULL), TENFOUR_PRECONDITION_FAILED, "");
    must(tenfour_put_object(client, BUCKET, "empty", NULL, 0, NULL, NULL, NULL));
    must(tenfour_get_object(client, BUCKET, "empty", NULL, 0, NULL, &object, NULL));
    HOLDS(object->size == 0 && object->count == 0);
    tenfour_object_free(object);
}

struct reread {
    tenfour_client *client;
    tenfour_queue *beside;
    char bytes[1000];
    atomic_int state;
};

/* Makes a call itself, and frees the client. */
static void reread(void *context, tenfour_error *error) {
    struct reread *reread = context;
    must(error);
    HOLDS(strcmp(reread->bytes, "some") == 0);
    must(tenfour_get_object(reread->client, BUCKET, "thousand", reread->bytes, sizeof reread->bytes, NULL, NULL, NULL));
    tenfour_client_free(reread->client);
    /* Its other calls are through with that. */
    for (int i = 0; i < BESIDE; i++) {
        void *told;
        HOLDS(tenfour_queue_next(reread->beside, 0, &told, &error));
        tenfour_error_free(error);
    }
    reread->state = 1;
}

static void calls_by_themselves(tenfour_client *client, tenfour_client *other) {
    struct reread *context = calloc(1, sizeof *context);
    context->client = other;
    context->beside = tenfour_queue_new();
    tenfour_call *call = tenfour_call_queued(context->beside, NULL);
    for (int i = 0; i < BESIDE; i++) must(tenfour_head_object(other, BUCKET, "thousand", NULL, NULL, call));
    tenfour_call_free(call);
    call = tenfour_call_new(reread, context);
    must(tenfour_get_object(other, BUCKET, "thousand", context->bytes, sizeof context->bytes, NULL, NULL, call));
    tenfour_call_free(call);
    for (double began = seconds(); !context->state; usleep(1000)) HOLDS(seconds() - began < 30);
    tenfour_queue_free(context->beside);

    tenfour_queue *queue = tenfour_queue_new();
    void *told;
    tenfour_error *error;
    HOLDS(!tenfour_queue_next(queue, 10, &told, &error));
    call = tenfour_call_queued(queue, context);
    must(tenfour_head_object(client, BUCKET, "none", NULL, NULL, call));
    HOLDS(tenfour_queue_next(queue, 30000, &told, &error) && told == context);
    fails(error, TENFOUR_NOT_FOUND, "");
    fails(tenfour_head_object(client, BUCKET, NULL, NULL, NULL, call), TENFOUR_INVALID_ARGUMENT, "key must not be NULL");
    tenfour_call_cancel(call);
    must(tenfour_head_object(client, BUCKET, "thousand", NULL, NULL, call));
    HOLDS(tenfour_queue_next(queue, 30000, &told, &error));
    fails(error, TENFOUR_CANCELLED, "cancelled");
    HOLDS(!tenfour_queue_next(queue, 10, &told, &error));
    tenfour_call_free(call);
    tenfour_queue_free(queue);
    free(context);
}

static void memory_that_is_used_again(tenfour_client *client) {
    char *own = calloc(1, LARGE);
    tenfour_buffer *buffer, *twice;
    must(tenfour_buffer_of(client, own, LARGE, &buffer));
    HOLDS(tenfour_buffer_data(buffer) == own && tenfour_buffer_size(buffer) == LARGE);
    fails(tenfour_buffer_of(client, own, LARGE, &twice), TENFOUR_INVALID_ARGUMENT, "already");
    memset(own, 7, LARGE);
    must(tenfour_put_object(client, BUCKET, "large", own, LARGE, NULL, NULL, NULL));
    memset(own, 0, LARGE);
    fails(tenfour_get_object(client, BUCKET, "none", own, LARGE, NULL, NULL, NULL), TENFOUR_NOT_FOUND, "");
    must(tenfour_get_object(client, BUCKET, "large", own, LARGE, NULL, NULL, NULL));
    for (size_t i = 0; i < LARGE; i += 4093) HOLDS(own[i] == 7);
    tenfour_buffer_free(buffer);
    free(own);
}

/* A child has the client's memory, and none of its threads. */
static void forks(tenfour_client *client) {
    tenfour_buffer *buffer;
    must(tenfour_buffer_new(client, 1000, &buffer));
    pid_t child = fork();
    HOLDS(child >= 0);
    if (child == 0) {
        fails(tenfour_delete_object(client, BUCKET, "thousand", NULL, NULL), TENFOUR_INVALID_ARGUMENT, "fork");
        tenfour_buffer_free(buffer);
        tenfour_client_free(client);
        _exit(0);
    }
    int status;
    HOLDS(waitpid(child, &status, 0) == child && status == 0);
    must(tenfour_get_object(client, BUCKET, "thousand", tenfour_buffer_data(buffer), 1000, NULL, NULL, NULL));
    tenfour_buffer_free(buffer);
}

static void uploads(tenfour_client *client) {
    char *part = calloc(1, 5 << 20);
    tenfour_upload *upload;
    must(tenfour_upload_new(client, BUCKET, "parts", NULL, &upload, NULL));
    HOLDS(strlen(tenfour_upload_id(upload)) > 8);
    fails(tenfour_upload_complete(upload, NULL, NULL), TENFOUR_INVALID_ARGUMENT, "no parts were uploaded");
    must(tenfour_upload_part(upload, 2, part, 10, NULL));
    must(tenfour_upload_part(upload, 1, part, 5 << 20, NULL));
    tenfour_object *object;
    must(tenfour_upload_complete(upload, &object, NULL));
    HOLDS(object->size == (5 << 20) + 10 && strstr(object->etag, "-2"));
    tenfour_object_free(object);
    tenfour_upload_free(upload);
    must(tenfour_upload_new(client, BUCKET, "parts", NULL, &upload, NULL));
    must(tenfour_upload_abort(upload, NULL));
    fails(tenfour_upload_part(upload, 1, part, 10, NULL), TENFOUR_NOT_FOUND, "");
    tenfour_upload_free(upload);
    free(part);
}

static void listings(tenfour_client *client) {
    tenfour_list_options options = {.struct_size = sizeof options, .limit = 1};
    size_t found = 0;
    for (char *token = NULL;;) {
        tenfour_listing *listing;
        options.token = token;
        must(tenfour_list_objects(client, BUCKET, &options, &listing, NULL));
        free(token);
        found += listing->count;
        HOLDS(listing->count <= 1);
        for (size_t i = 0; i < listing->count; i++) {
            HOLDS(strlen(listing->entries[i]->key) == listing->entries[i]->key_length);
            must(tenfour_delete_object(client, BUCKET, listing->entries[i]->key, NULL, NULL));
        }
        token = listing->next ? strdup(listing->next) : NULL;
        tenfour_listing_free(listing);
        if (!token) break;
    }
    HOLDS(found == 4);
    tenfour_listing *buckets;
    must(tenfour_list_buckets(client, &buckets, NULL));
    HOLDS(buckets->count >= 1 && buckets->entries[0]->modified_ms > 0);
    tenfour_listing_free(buckets);
}

static void *cancel_soon(void *call) {
    usleep(300000);
    tenfour_call_cancel(call);
    return NULL;
}

/* A gateway that says nothing more: the call still ends, and its memory can be freed. */
static void silence(tenfour_client *client) {
    char *bytes = calloc(1, LARGE);
    must(tenfour_put_object(client, BUCKET, "large", bytes, LARGE, NULL, NULL, NULL));
    printf("connected\n");
    fflush(stdout);
    HOLDS(getchar() != EOF);
    tenfour_call *call = tenfour_call_new(NULL, NULL);
    pthread_t thread;
    pthread_create(&thread, NULL, cancel_soon, call);
    double began = seconds();
    fails(tenfour_get_object(client, BUCKET, "large", bytes, LARGE, NULL, NULL, call), TENFOUR_CANCELLED, "cancelled");
    memset(bytes, 1, LARGE);
    free(bytes);
    printf("cancelled after %.1f s\n", seconds() - began);
    fflush(stdout);
    HOLDS(seconds() - began < 20);
    pthread_join(thread, NULL);
    tenfour_call_free(call);
    HOLDS(getchar() != EOF);
    must(tenfour_delete_object(client, BUCKET, "large", NULL, NULL));
}

static tenfour_client *connected(const char *address) {
    tenfour_client_options options = {.struct_size = sizeof options};
    const char *const endpoints[] = {address, NULL};
    if (strncmp(address, "http", 4) == 0) options.http = address;
    else options.endpoints = endpoints;
    tenfour_client *client;
    must(tenfour_client_new(&options, &client));
    return client;
}

static void keys_of_one_s_own(tenfour_client *without, const char *address) {
    const uint8_t key[32] = {1, 2, 3};
    const char *const endpoints[] = {address, NULL};
    tenfour_client_options options = {.struct_size = sizeof options, .endpoints = endpoints, .wire_encryption = "yes"};
    tenfour_client *client;
    if (strncmp(address, "http", 4) == 0) {
        options = (tenfour_client_options){.struct_size = sizeof options, .http = address, .customer_key = key};
        fails(tenfour_client_new(&options, &client), TENFOUR_INVALID_REQUEST, "is unencrypted");
        return;
    }
    fails(tenfour_client_new(&options, &client), TENFOUR_INVALID_ARGUMENT, "wire_encryption");
    options.wire_encryption = "never";
    options.customer_key = key;
    fails(tenfour_client_new(&options, &client), TENFOUR_INVALID_REQUEST, "never");
    options.wire_encryption = NULL;
    must(tenfour_client_new(&options, &client));
    char read[5] = {0};
    must(tenfour_put_object(client, BUCKET, "own", "hello", 5, NULL, NULL, NULL));
    must(tenfour_get_object(client, BUCKET, "own", read, sizeof read, NULL, NULL, NULL));
    HOLDS(memcmp(read, "hello", 5) == 0);
    fails(tenfour_get_object(without, BUCKET, "own", read, sizeof read, NULL, NULL, NULL), TENFOUR_INVALID_REQUEST, "");
    must(tenfour_delete_object(client, BUCKET, "own", NULL, NULL));
    tenfour_client_free(client);
}

int main(int count, char **arguments) {
    HOLDS(count >= 2);
    tenfour_client *client = connected(arguments[1]);
    must(tenfour_create_bucket(client, BUCKET, NULL));
    if (count == 2) {
        wrong_arguments(client);
        what_gateways_refuse(client);
        calls_by_themselves(client, connected(arguments[1]));
        memory_that_is_used_again(client);
        forks(client);
        uploads(client);
        listings(client);
        keys_of_one_s_own(client, arguments[1]);
    } else {
        silence(client);
    }
    must(tenfour_delete_bucket(client, BUCKET, NULL));
    tenfour_client_free(client);
    printf("all as it should be\n");
    return 0;
}
