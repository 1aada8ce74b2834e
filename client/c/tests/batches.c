/* Checks batches, appends and open objects against the gateway at argv[1]. check_sdks.py runs it. */
#include <assert.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <tenfour.h>

#define BUCKET "c-batches"
#define SIZE 200000

static void expect(tenfour_error *error, int kind, int line) {
    if ((error ? error->kind : 0) != kind) {
        fprintf(stderr, "line %d: expected kind %d, got %s\n", line, kind, error ? error->text : "success");
        exit(1);
    }
    tenfour_error_free(error);
}
#define OK(call) expect(call, 0, __LINE__)
#define FAILS(call, kind) expect(call, kind, __LINE__)

static char data[SIZE], into[SIZE + 100];

static void check_batches(tenfour_client *client) {
    tenfour_batch *batch;
    const tenfour_put_item objects[] = {{"open/large", data, SIZE, NULL}, {"open/small", data, 10, NULL}, {"empty", NULL, 0, NULL}};
    OK(tenfour_put_many(client, BUCKET, objects, 3, &batch, NULL));
    for (size_t index = 0; index < 3; index++) assert(!batch->results[index]->error && batch->results[index]->object->size == objects[index].size);
    tenfour_batch_free(batch);

    const tenfour_get_item items[] = {{.key = "open/small"}, {.key = "missing"}, {.key = "open/large"}, {.key = "open/large", .start = 5, .length = 7}};
    OK(tenfour_get_many(client, BUCKET, items, 4, into, sizeof into, &batch, NULL));
    assert(batch->count == 4 && batch->results[1]->error->kind == TENFOUR_NOT_FOUND && !batch->results[1]->object);
    assert(batch->results[2]->object->count == SIZE && !memcmp(into + batch->results[2]->offset, data, SIZE));
    assert(batch->results[3]->object->start == 5 && !memcmp(into + batch->results[3]->offset, data + 5, 7));
    tenfour_batch_free(batch);
    OK(tenfour_get_many(client, BUCKET, items, 4, into, 100, &batch, NULL));
    assert(!batch->results[3]->error && batch->results[2]->error->kind == TENFOUR_BUFFER_TOO_SMALL && batch->results[2]->error->needed == SIZE);
    tenfour_batch_free(batch);

    OK(tenfour_get_many(client, BUCKET, NULL, 0, NULL, 0, &batch, NULL));
    assert(batch->count == 0);
    tenfour_batch_free(batch);
    FAILS(tenfour_get_many(client, BUCKET, items, TENFOUR_BATCH_ITEMS_MAX + 1, into, 100, &batch, NULL), TENFOUR_INVALID_ARGUMENT);
    FAILS(tenfour_get_many(client, BUCKET, NULL, 1, into, 100, &batch, NULL), TENFOUR_INVALID_ARGUMENT);
    FAILS(tenfour_put_many(client, BUCKET, objects, 3, NULL, NULL), TENFOUR_INVALID_ARGUMENT);
    FAILS(tenfour_put_many(client, BUCKET, &(tenfour_put_item){"null", NULL, 1, NULL}, 1, &batch, NULL), TENFOUR_INVALID_ARGUMENT);
}

static void check_appends(tenfour_client *client) {
    tenfour_appender *appender;
    tenfour_object *object;
    uint64_t end;
    size_t count;
    OK(tenfour_delete_object(client, BUCKET, "log", NULL, NULL));
    OK(tenfour_append_object(client, BUCKET, "log", 0, data, 3, NULL, NULL, NULL));
    OK(tenfour_append_object(client, BUCKET, "log", 3, data + 3, 7, NULL, &object, NULL));
    assert(object->size == 10 && object->start == 3 && object->count == 7);
    tenfour_object_free(object);
    FAILS(tenfour_append_object(client, BUCKET, "log", 3, data, 1, NULL, NULL, NULL), TENFOUR_INVALID_WRITE_OFFSET);
    OK(tenfour_read_beyond(client, BUCKET, "log", 10, into, sizeof into, 10, &count, NULL));
    assert(count == 0);

    tenfour_queue *queue = tenfour_queue_new();
    tenfour_call *call = tenfour_call_queued(queue, NULL);
    tenfour_error *error;
    OK(tenfour_read_beyond(client, BUCKET, "log", 10, into, sizeof into, -1, &count, call));
    OK(tenfour_appender_new(client, BUCKET, "log", NULL, &appender, NULL));
    OK(tenfour_appender_append(appender, data + 10, SIZE - 10, &end, NULL));
    OK(tenfour_appender_flush(appender, NULL));
    assert(end == SIZE && tenfour_appender_end_offset(appender) == SIZE && tenfour_appender_durable_offset(appender) == SIZE);
    assert(tenfour_queue_next(queue, -1, NULL, &error) && !error && count == SIZE - 10 && !memcmp(into, data + 10, count));
    OK(tenfour_read_beyond(client, BUCKET, "log", SIZE, into, sizeof into, -1, &count, call));
    assert(!tenfour_queue_next(queue, 20, NULL, &error));
    tenfour_call_cancel(call);
    assert(tenfour_queue_next(queue, -1, NULL, &error));
    FAILS(error, TENFOUR_CANCELLED);
    tenfour_call_free(call);
    tenfour_queue_free(queue);

    FAILS(tenfour_read_beyond(client, BUCKET, "log", 0, into, 0, 0, &count, NULL), TENFOUR_INVALID_ARGUMENT);
    FAILS(tenfour_read_beyond(client, BUCKET, "log", 0, into, 1, 0, NULL, NULL), TENFOUR_INVALID_ARGUMENT);
    FAILS(tenfour_appender_append(appender, NULL, 1, NULL, NULL), TENFOUR_INVALID_ARGUMENT);
    FAILS(tenfour_appender_flush(NULL, NULL), TENFOUR_INVALID_ARGUMENT);
    OK(tenfour_appender_close(appender, NULL));
    FAILS(tenfour_appender_append(appender, data, 1, NULL, NULL), TENFOUR_INVALID_REQUEST);
    tenfour_appender_free(appender);
}

/* Frees the client, to check what outlives it. */
static void check_handles(tenfour_client *client, const char *mode) {
    tenfour_batch *batch;
    const tenfour_open_options options = {.struct_size = sizeof options, .one_sided = true};
    OK(tenfour_open_many(client, BUCKET, (const char *const[]){"missing", "empty"}, 2, NULL, &batch, NULL));
    assert(batch->results[0]->error->kind == TENFOUR_NOT_FOUND && !batch->results[0]->handle && batch->results[1]->object->size == 0);
    tenfour_handle_free(batch->results[1]->handle);
    tenfour_batch_free(batch);
    OK(tenfour_open_prefix(client, BUCKET, "open/", &options, &batch, NULL));
    assert(batch->count == 2);
    tenfour_handle *large = batch->results[0]->handle, *small = batch->results[1]->handle;
    tenfour_batch_free(batch);
    assert(!strcmp(tenfour_handle_key(large, NULL), "open/large") && !strcmp(tenfour_handle_mode(large), mode));

    size_t count;
    OK(tenfour_handle_read(large, 3, into, sizeof into, &count, NULL));
    assert(count == SIZE - 3 && !memcmp(into, data + 3, count));
    OK(tenfour_handle_read(large, UINT64_MAX, into, 10, &count, NULL));
    assert(count == 0);
    FAILS(tenfour_handle_read(NULL, 0, into, 10, &count, NULL), TENFOUR_INVALID_ARGUMENT);
    FAILS(tenfour_handle_load(large, NULL), strcmp(mode, "mapped") ? TENFOUR_INVALID_REQUEST : 0);
    tenfour_queue *queue = tenfour_queue_new();
    tenfour_call *queued = tenfour_call_queued(queue, NULL), *cancelled = tenfour_call_new(NULL, NULL);
    tenfour_error *error;
    OK(tenfour_handle_read(large, 100, into, 10, &count, queued));
    assert(tenfour_queue_next(queue, 60000, NULL, &error) && !error && count == 10 && !memcmp(into, data + 100, 10));
    tenfour_call_cancel(cancelled);
    FAILS(tenfour_handle_read(large, 0, into, 10, NULL, cancelled), TENFOUR_CANCELLED);
    tenfour_call_free(cancelled);
    tenfour_call_free(queued);
    tenfour_queue_free(queue);
    tenfour_view *view;
    OK(tenfour_handle_view(large, 9, SIZE_MAX, &view, NULL));

    OK(tenfour_delete_object(client, BUCKET, "open/small", NULL, NULL));
    FAILS(tenfour_handle_read(small, 0, into, 10, NULL, NULL), strcmp(mode, "unpinned") ? 0 : TENFOUR_PRECONDITION_FAILED);
    OK(tenfour_handle_close(small, NULL));
    FAILS(tenfour_handle_read(small, 0, into, 10, NULL, NULL), TENFOUR_INVALID_REQUEST);
    tenfour_handle_free(small);

    tenfour_client_free(client);
    FAILS(tenfour_handle_read(large, 0, into, 10, NULL, NULL), TENFOUR_CANCELLED);
    tenfour_handle_free(large);
    assert(view->size == SIZE - 9 && !memcmp(view->data, data + 9, view->size));
    tenfour_view_free(view);
}

int main(int count, char **arguments) {
    assert(count == 2);
    tenfour_client_options options = {.struct_size = sizeof options};
    const char *const endpoints[] = {arguments[1], NULL};
    if (strncmp(arguments[1], "http", 4)) options.endpoints = endpoints;
    else options.http = arguments[1];
    tenfour_client *client;
    const char *transport;
    OK(tenfour_client_new(&options, &client));
    OK(tenfour_client_transport(client, &transport, NULL));
    OK(tenfour_create_bucket(client, BUCKET, NULL));
    for (size_t index = 0; index < SIZE; index++) data[index] = (char)rand();
    check_batches(client);
    check_appends(client);
    check_handles(client, options.http ? "unpinned" : strcmp(transport, "shm") ? "request" : "mapped");
    printf("passed over %s\n", transport);
}
