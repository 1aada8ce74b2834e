/*
 * libtenfour with memory of a GPU: `check_sdks.py` runs it against a cluster, with the driver of gpu/tests/driver/cuda.cpp in place of NVIDIA's. That one
 * ends the process when a processor touches memory of the device.
 *
 *     gpu ENDPOINT
 */
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <tenfour.h>

#define BUCKET "gpu-c"
#define SIZE (6u << 20)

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

static void fails(tenfour_error *error, int kind, const char *words) {
    HOLDS(error);
    if (error->kind != kind || !strstr(error->text, words)) fprintf(stderr, "kind %d: %s\n", error->kind, error->text);
    HOLDS(error->kind == kind && strstr(error->text, words));
    tenfour_error_free(error);
}

/* What a program calls of the driver. */
static struct {
    int (*init)(unsigned);
    int (*retain)(void **, int);
    int (*enter)(void *);
    int (*allocate)(char **, size_t);
    int (*free)(char *);
    int (*fill)(char *, const void *, size_t);
    int (*read)(void *, const char *, size_t);
} cuda;

static void *function(void *library, const char *name) {
    void *found = dlsym(library, name);
    HOLDS(found);
    return found;
}

static void load(void) {
    void *library = dlopen("libcuda.so", RTLD_NOW), *context;
    if (!library) fprintf(stderr, "%s\n", dlerror());
    HOLDS(library);
    *(void **)&cuda.init = function(library, "cuInit");
    *(void **)&cuda.retain = function(library, "cuDevicePrimaryCtxRetain");
    *(void **)&cuda.enter = function(library, "cuCtxSetCurrent");
    *(void **)&cuda.allocate = function(library, "cuMemAlloc_v2");
    *(void **)&cuda.free = function(library, "cuMemFree_v2");
    *(void **)&cuda.fill = function(library, "cuMemcpyHtoD_v2");
    *(void **)&cuda.read = function(library, "cuMemcpyDtoH_v2");
    HOLDS(!cuda.init(0) && !cuda.retain(&context, 0) && !cuda.enter(context));
}

int main(int count, char **arguments) {
    HOLDS(count == 2);
    load();
    tenfour_client_options options = {.struct_size = sizeof options};
    const char *const endpoints[] = {arguments[1], NULL};
    if (strncmp(arguments[1], "http", 4) == 0) options.http = arguments[1];
    else options.endpoints = endpoints;
    tenfour_client *client;
    must(tenfour_client_new(&options, &client));
    must(tenfour_create_bucket(client, BUCKET, NULL));

    char *host = malloc(SIZE), *device;
    for (size_t i = 0; i < SIZE; i++) host[i] = (char)(i * 31 >> 3);
    HOLDS(!cuda.allocate(&device, SIZE) && !cuda.fill(device, host, SIZE));
    tenfour_buffer *buffer, *other;
    fails(tenfour_buffer_of_device(client, host, SIZE, &other), TENFOUR_INVALID_ARGUMENT, "it is host memory");
    fails(tenfour_buffer_of_device(client, device, SIZE + 1, &other), TENFOUR_INVALID_ARGUMENT, "are allocated");
    must(tenfour_buffer_of_device(client, device, SIZE, &buffer));
    HOLDS(tenfour_buffer_data(buffer) == device && tenfour_buffer_size(buffer) == SIZE);

    /* A part of it, by its address; then all of it, as a part of an upload. */
    must(tenfour_put_object(client, BUCKET, "part", device + 1000, 5000, NULL, NULL, NULL));
    char small[5000];
    must(tenfour_get_object(client, BUCKET, "part", small, sizeof small, NULL, NULL, NULL));
    HOLDS(memcmp(small, host + 1000, sizeof small) == 0);
    tenfour_upload *upload;
    must(tenfour_upload_new(client, BUCKET, "all", NULL, &upload, NULL));
    must(tenfour_upload_part(upload, 1, device, SIZE, NULL));
    must(tenfour_upload_complete(upload, NULL, NULL));
    tenfour_upload_free(upload);

    char *back = calloc(1, SIZE);
    HOLDS(!cuda.fill(device, back, SIZE));
    fails(tenfour_get_object(client, BUCKET, "none", device, SIZE, NULL, NULL, NULL), TENFOUR_NOT_FOUND, "");
    fails(tenfour_get_object(client, BUCKET, "all", device, SIZE - 1, NULL, NULL, NULL), TENFOUR_BUFFER_TOO_SMALL, "");
    tenfour_object *object;
    must(tenfour_get_object(client, BUCKET, "all", device, SIZE, NULL, &object, NULL));
    HOLDS(object->count == SIZE);
    tenfour_object_free(object);
    HOLDS(!cuda.read(back, device, SIZE) && memcmp(back, host, SIZE) == 0);

    /* A handle reads into GPU memory even if its object is mapped. Batches reject GPU memory. */
    tenfour_handle *handle;
    must(tenfour_open(client, BUCKET, "part", &(tenfour_open_options){.struct_size = sizeof(tenfour_open_options), .one_sided = true}, &handle, NULL));
    must(tenfour_handle_read(handle, 7, device, 4000, NULL, NULL));
    HOLDS(!cuda.read(back, device, 4000) && memcmp(back, host + 1007, 4000) == 0);
    tenfour_handle_free(handle);
    tenfour_batch *batch;
    fails(tenfour_get_many(client, BUCKET, &(tenfour_get_item){.key = "part"}, 1, device, SIZE, &batch, NULL), TENFOUR_INVALID_ARGUMENT, "host memory");

    tenfour_buffer_free(buffer);
    HOLDS(!cuda.free(device));
    fails(tenfour_buffer_of_device(client, device, SIZE, &buffer), TENFOUR_INVALID_ARGUMENT, "was freed");
    must(tenfour_delete_object(client, BUCKET, "part", NULL, NULL));
    must(tenfour_delete_object(client, BUCKET, "all", NULL, NULL));
    must(tenfour_delete_bucket(client, BUCKET, NULL));
    tenfour_client_free(client);
    free(back);
    free(host);
    printf("all as it should be\n");
    return 0;
}
